//! Finds the files that Compose reads for a project. `docker compose config` lists neither includes nor `env_file`s.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use libyaml_safer::{Document, NodeData, Parser};
use netnode_api::text_input;

use super::docker::linked;
use crate::failure::Failure;

/// Replaces the variables in a value of a Compose file.
pub(super) type Interpolate<'a> = &'a dyn Fn(&str) -> Result<String, Failure>;

/// The files that exist, as absolute paths.
#[derive(Debug, Default)]
pub(super) struct References {
    pub(super) compose_files: BTreeSet<PathBuf>,
    /// The files with variables or labels.
    pub(super) env_files: BTreeSet<PathBuf>,
}

impl References {
    /// Follows the references in `files`, whose paths are relative to `base`.
    pub(super) fn of(
        files: &[PathBuf],
        base: &Path,
        interpolate: Interpolate<'_>,
    ) -> Result<Self, Failure> {
        Search::new(interpolate, true).run(files, base)
    }

    /// Like [`Self::of`], but finds only the Compose files, which needs fewer variables.
    pub(super) fn compose_files(
        files: &[PathBuf],
        base: &Path,
        interpolate: Interpolate<'_>,
    ) -> Result<BTreeSet<PathBuf>, Failure> {
        Ok(Search::new(interpolate, false).run(files, base)?.compose_files)
    }
}

struct Search<'a> {
    found: References,
    seen: BTreeSet<(PathBuf, PathBuf, Option<String>)>,
    interpolate: Interpolate<'a>,
    wants_env_files: bool,
}

impl<'a> Search<'a> {
    fn new(interpolate: Interpolate<'a>, wants_env_files: bool) -> Self {
        Self { found: References::default(), seen: BTreeSet::new(), interpolate, wants_env_files }
    }

    fn run(mut self, files: &[PathBuf], base: &Path) -> Result<References, Failure> {
        files.iter().try_for_each(|file| self.file(file, base, None))?;
        Ok(self.found)
    }

    /// Reads a whole file, or `only` the service that another one extends.
    fn file(&mut self, path: &Path, base: &Path, only: Option<&str>) -> Result<(), Failure> {
        // An include may also be a URL, which each host fetches.
        if !path.is_file() || !self.seen.insert((path.into(), base.into(), only.map(Into::into))) {
            return Ok(());
        }
        self.found.compose_files.insert(path.to_owned());
        let unreadable = |why: &dyn std::fmt::Display| {
            Failure::Failed(format!("failed to read {}: {why}", path.display()))
        };
        let text = fs::read(path).and_then(|it| text_input::decode(&it));
        let text = text.map_err(|it| unreadable(&it))?;
        let (mut parser, mut input) = (Parser::new(), text.as_bytes());
        parser.set_input_string(&mut input);
        loop {
            let document = Document::load(&mut parser).map_err(|it| unreadable(&it))?;
            if document.nodes.is_empty() {
                return Ok(());
            }
            let root = Node { document: &document, id: 1 };
            for include in root.get("include").filter(|_| only.is_none()).items() {
                self.include(include, base)?;
            }
            for (name, service) in root.get("services").map_or_default(Node::entries) {
                if only.is_none_or(|it| it == name) {
                    self.service(service, (path, base))?;
                }
            }
        }
    }

    fn include(&mut self, include: Node<'_>, base: &Path) -> Result<(), Failure> {
        let files = self.paths(include.get("path").or(Some(include)), base)?;
        let directory = self.paths(include.get("project_directory"), base)?.pop();
        let Some(directory) = directory.or_else(|| Some(files.first()?.parent()?.to_owned()))
        else {
            return Ok(());
        };
        let named = self.paths(include.get("env_file").filter(|_| self.wants_env_files), base)?;
        self.add_env_files(if named.is_empty() { vec![directory.join(".env")] } else { named });
        files.iter().try_for_each(|file| self.file(file, &directory, None))
    }

    fn service(&mut self, service: Node<'_>, (path, base): (&Path, &Path)) -> Result<(), Failure> {
        let keys = if self.wants_env_files { &["env_file", "label_file"][..] } else { &[] };
        for entry in keys.iter().flat_map(|it| service.get(it).items()) {
            let files = self.paths(entry.get("path").or(Some(entry)), base)?;
            self.add_env_files(files);
        }
        let Some(extends) = service.get("extends") else { return Ok(()) };
        let name = extends.get("service").unwrap_or(extends).text();
        let name = name.map(|it| self.resolved(it)).transpose()?;
        match self.paths(extends.get("file"), base)?.pop() {
            Some(file) => self.file(&file, file.parent().unwrap_or(base), name.as_deref()),
            None => self.file(path, base, name.as_deref()),
        }
    }

    fn add_env_files(&mut self, files: Vec<PathBuf>) {
        self.found.env_files.extend(files.into_iter().filter(|it| it.is_file()));
    }

    /// The paths in a string or in a list of strings.
    fn paths(&self, node: Option<Node<'_>>, base: &Path) -> Result<Vec<PathBuf>, Failure> {
        let texts = node.items().into_iter().filter_map(Node::text);
        texts.map(|it| Ok(linked(&base.join(self.resolved(it)?)))).collect()
    }

    fn resolved(&self, text: &str) -> Result<String, Failure> {
        if text.contains('$') { (self.interpolate)(text) } else { Ok(text.to_owned()) }
    }
}

/// A YAML value. The parser has already resolved the aliases.
#[derive(Clone, Copy)]
struct Node<'a> {
    document: &'a Document,
    id: i32,
}

trait Items<'a> {
    /// The items of a list, or else the value itself.
    fn items(self) -> Vec<Node<'a>>;
}

impl<'a> Items<'a> for Option<Node<'a>> {
    fn items(self) -> Vec<Node<'a>> {
        match self.and_then(|it| Some((it, it.data()?))) {
            Some((node, NodeData::Sequence { items, .. })) => {
                items.iter().map(|id| Node { id: *id, ..node }).collect()
            }
            _ => Vec::from_iter(self),
        }
    }
}

impl<'a> Node<'a> {
    fn data(self) -> Option<&'a NodeData> {
        Some(&self.document.get_node(self.id)?.data)
    }

    fn text(self) -> Option<&'a str> {
        if let NodeData::Scalar { value, .. } = self.data()? { Some(value) } else { None }
    }

    fn get(self, key: &str) -> Option<Self> {
        self.entries().into_iter().find(|it| it.0 == key).map(|it| it.1)
    }

    /// The entries of a mapping, followed by those that it merges with `<<`.
    fn entries(self) -> Vec<(&'a str, Self)> {
        let (mut entries, mut open, mut seen) = (Vec::new(), vec![self], BTreeSet::new());
        while let Some(node) = open.pop() {
            let Some(NodeData::Mapping { pairs, .. }) =
                node.data().filter(|_| seen.insert(node.id))
            else {
                continue;
            };
            for pair in pairs {
                let value = Self { id: pair.value, ..self };
                match (Self { id: pair.key, ..self }).text() {
                    Some("<<") => open.extend(Some(value).items().into_iter().rev()),
                    key => entries.extend(key.map(|it| (it, value))),
                }
            }
        }
        entries
    }
}
