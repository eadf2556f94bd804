//! Finds the files that Compose reads for a project, and reads the project without netnode's override file. All hosts
//! therefore see the same services.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    io::Read,
    path::{Path, PathBuf},
};

use netnode_api::{
    compose::{Placement, shell_word},
    text_input,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    docker,
    model::{Project, unescape},
    override_file::Generated,
    references::References,
};
use crate::{args::compose::Files, failure::Failure};

/// The files that Compose looks for, in its order of preference. It reads one file of each list.
const BASE_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] = [
    DEFAULT_TARGET,
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
/// Compose prefers this name, so an override file that is added later can't disable the placement.
const DEFAULT_TARGET: &str = "compose.override.yml";
/// The start of the file's name if the user has to include it. The project's name follows.
const TARGET_PREFIX: &str = "compose.netnode-";
/// Only this many bytes of a file are read. A generated file that was longer would count as edited.
const MAX_FILE_BYTES: u64 = 4 << 20;
/// The variables that decide which Compose files are read.
const SELECTING_VARIABLES: [&str; 4] =
    ["COMPOSE_DISABLE_ENV_FILE", "COMPOSE_ENV_FILES", "COMPOSE_FILE", "COMPOSE_PATH_SEPARATOR"];
/// Separates two values in one text. No path or separator contains it.
const BETWEEN_VALUES: char = '\u{1f}';

/// The Compose files of a project.
#[derive(Clone)]
pub(super) struct Sources {
    options: Files,
    selection: Selection,
    /// The project's directory, with its symbolic links.
    directory: PathBuf,
    /// The project's own files.
    inputs: Vec<PathBuf>,
    /// The selected files that netnode wrote, or that are missing and have the name of such a file.
    generated: Vec<PathBuf>,
    /// Whether a generated file comes after all inputs, so that no input can restore a service.
    ends_with_generated: bool,
}

/// How the user selects the files.
#[derive(Clone, PartialEq, Eq)]
enum Selection {
    Options,
    /// `COMPOSE_FILE`, with this separator.
    Variable(String),
    DefaultNames,
}

/// The place of this host's override file.
#[derive(Clone, Debug, Default)]
pub(super) struct Target {
    pub(super) path: PathBuf,
    pub(super) content: Content,
    /// If Compose wouldn't read the file, the step that makes it do so.
    pub(super) inclusion: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Content {
    #[default]
    Missing,
    /// netnode didn't write the file, or can't read it.
    Foreign,
    Generated(Generated),
}

impl Content {
    pub(super) fn of(path: &Path) -> Self {
        if path.symlink_metadata().is_err() {
            return Self::Missing;
        }
        // Reading a pipe would take its content from Compose.
        let file = path.is_file().then(|| File::open(path).ok()).flatten();
        let mut bytes = Vec::new();
        let read = file.and_then(|it| it.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok());
        let generated = read.and_then(|_| Generated::parse(&text_input::decode(&bytes).ok()?));
        generated.map_or(Self::Foreign, Self::Generated)
    }

    pub(super) fn generated(&self) -> Option<&Generated> {
        if let Self::Generated(file) = self { Some(file) } else { None }
    }
}

impl Sources {
    pub(super) fn find(options: &Files) -> Result<Self, Failure> {
        let mut directory = options.linked_directory();
        let (selection, listed): (_, Vec<PathBuf>) = if !options.file.is_empty() {
            (Selection::Options, options.file.iter().map(PathBuf::from).collect())
        } else if let Some((files, separator)) = file_variable(options)? {
            let listed = files.split(&separator).map(PathBuf::from).collect();
            (Selection::Variable(separator), listed)
        } else {
            let listed = default_files(&directory);
            directory = listed.first().and_then(|it| it.parent()).map_or(directory, Path::to_owned);
            (Selection::DefaultNames, listed)
        };
        let (mut generated, mut inputs): (Vec<_>, Vec<_>) =
            listed.iter().cloned().partition(|it| is_generated(it));
        if generated.is_empty() && inputs.len() > 1 {
            // A fresh checkout lacks the override file. Only its place in the list tells it from a file of the user.
            generated.extend(
                inputs.pop_if(|it| {
                    it.ends_with(DEFAULT_TARGET) && Content::of(it) == Content::Missing
                }),
            );
        }
        let ends_with_generated = listed.last().is_some_and(|it| generated.contains(it));
        if let Some(only) = generated.first().filter(|_| inputs.is_empty()) {
            return Err(Failure::Failed(format!(
                "{} is a file of `netdbctl compose place`, or contains one. Select the project's own Compose file, \
                 without that text",
                only.display()
            )));
        }
        if selection == Selection::DefaultNames {
            inputs.truncate(2);
        }
        let options = options.clone();
        Ok(Self { options, selection, directory, inputs, generated, ends_with_generated })
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// The names under which Compose looks for the project's own files, if the user hasn't selected any.
    pub(super) fn default_names(&self) -> impl Iterator<Item = &'static str> {
        let names = BASE_FILES.into_iter().chain(OVERRIDE_FILES).filter(|it| *it != DEFAULT_TARGET);
        names.filter(|_| self.selection == Selection::DefaultNames)
    }

    /// The project's own files, in the order in which Compose merges them.
    pub(super) fn inputs(&self) -> &[PathBuf] {
        &self.inputs
    }

    /// The directory after which Compose may have named the project, unless the user has passed a name.
    pub(super) fn naming_directory(&self) -> Option<&Path> {
        self.options.project_name.is_none().then_some(&self.directory)
    }

    /// The absolute paths of the project's own files and of those that they include or extend, with their
    /// modification times.
    pub(super) fn versions(&self) -> BTreeMap<String, i64> {
        let version = |path: &PathBuf| {
            Some((absolute(path).to_str()?.to_owned(), Placement::modified_us(path)?))
        };
        let inputs: Vec<_> = self.inputs.iter().map(|it| docker::linked(it)).collect();
        let base = self.base(&inputs);
        // Compose has read these files, and a file that only this parser refuses must not prevent a placement.
        let referenced =
            References::compose_files(&inputs, base, &|it| interpolate(&self.options, it));
        self.inputs.iter().chain(referenced.iter().flatten()).filter_map(version).collect()
    }

    /// The directory to which the paths in the project's own files are relative. `inputs` are their absolute paths.
    pub(super) fn base<'a>(&'a self, inputs: &'a [PathBuf]) -> &'a Path {
        let first = inputs.first().and_then(|it| it.parent());
        first.filter(|_| self.options.project_directory.is_none()).unwrap_or(&self.directory)
    }

    /// The text of the override file that Compose reads.
    pub(super) fn override_text(&self) -> Option<String> {
        Some(Content::of(self.generated.first()?).generated()?.text.clone())
    }

    /// Like [`Self::read_profiles`], and adds what only Docker knows about the external volumes.
    pub(super) fn read(&self) -> Result<(Project, Vec<String>), Failure> {
        let (mut project, unread) = self.read_profiles(None)?;
        docker::describe_external_volumes(&mut project);
        Ok((project, unread))
    }

    /// Reads the project with the services of all profiles, because other hosts may enable them. Also returns the
    /// profiles that Compose can't read. `addition` is the text of a further override file.
    pub(super) fn read_profiles(
        &self,
        addition: Option<&str>,
    ) -> Result<(Project, Vec<String>), Failure> {
        let config = |profile: &[&str], checks: &[&str]| {
            self.compose(&[profile, &["config", "--format", "json"], checks].concat(), addition)
        };
        if let Ok(all) = config(&["--profile", "*"], &[]) {
            return Ok((parse(&all)?, Vec::new()));
        }
        // Profiles may exclude each other, or be incomplete. A profile may also depend on the services of another.
        let (mut project, mut unread): (Project, _) = (parse(&config(&[], &[])?)?, Vec::new());
        for profile in self.compose(&["config", "--profiles"], addition)?.lines() {
            match config(&["--profile", profile], &["--no-consistency"]) {
                Ok(part) => project.merge(parse(&part)?),
                Err(_) => unread.push(profile.to_owned()),
            }
        }
        Ok((project, unread))
    }

    /// Chooses the override file. A file that the project already has keeps its name.
    pub(super) fn target(&self, project: &str) -> Target {
        let [default, named] = self.usual_paths(project);
        let is_own = |path: &&PathBuf| {
            Content::of(path).generated().is_some_and(|it| it.owner.project == project)
        };
        let has_no_override = self.selection == Selection::DefaultNames && self.inputs.len() == 1;
        let is_free = has_no_override && Content::of(&default) == Content::Missing;
        let existing =
            self.generated.first().or_else(|| [&default, &named].into_iter().find(is_own));
        let path = absolute(existing.unwrap_or(if is_free { &default } else { &named }));
        let is_read = match self.selection {
            Selection::DefaultNames => has_no_override && path != named,
            _ => self.ends_with_generated && self.generated.len() == 1,
        };
        let inclusion = (!is_read).then(|| self.inclusion(&path));
        Target { content: Content::of(&path), path, inclusion }
    }

    /// The places that may have an override file of this project.
    pub(super) fn candidates(&self, project: &str) -> Vec<PathBuf> {
        self.generated.iter().map(|it| absolute(it)).chain(self.usual_paths(project)).collect()
    }

    fn usual_paths(&self, project: &str) -> [PathBuf; 2] {
        [DEFAULT_TARGET.to_owned(), format!("{TARGET_PREFIX}{project}.yml")]
            .map(|name| absolute(&self.directory.join(name)))
    }

    fn inclusion(&self, target: &Path) -> String {
        let input = |path: &PathBuf| match self.selection {
            Selection::DefaultNames => shown(&absolute(path)),
            // Another path to the first file could rename the project.
            _ => path.display().to_string(),
        };
        let files: Vec<_> = self.inputs.iter().map(input).chain([shown(target)]).collect();
        let separator = match &self.selection {
            Selection::Options => {
                let command = Files { file: files, ..self.options.clone() }.command();
                return format!(
                    "Use these options from now on, also for `netdbctl`:\n  docker {command} up -d"
                );
            }
            Selection::Variable(separator) => separator,
            Selection::DefaultNames => ":",
        };
        format!(
            "Set this variable in the project's .env file:\n  COMPOSE_FILE={}",
            shell_word(&files.join(separator))
        )
    }

    /// Runs Compose on the inputs.
    fn compose(&self, words: &[&str], addition: Option<&str>) -> Result<String, Failure> {
        let inputs = self.inputs.iter().map(|it| it.display().to_string());
        let files: Vec<_> = inputs.chain(addition.map(|_| "-".to_owned())).collect();
        let is_default =
            self.selection != Selection::Options && self.generated.is_empty() && addition.is_none();
        let (options, variables) = if is_default {
            (self.options.clone(), Vec::new())
        } else {
            self.options.selecting(files)
        };
        docker::run_with(&[&options.arguments(), words].concat(), &variables, addition)
    }
}

/// The path relative to the working directory, if the file is in that directory.
pub(super) fn shown(path: &Path) -> String {
    let here = env::current_dir().unwrap_or_default();
    let name = path.file_name().filter(|_| path.parent() == Some(&here));
    name.map_or(path, Path::new).display().to_string()
}

/// Resolves the directory, because the file itself may be missing.
fn absolute(path: &Path) -> PathBuf {
    let parent = Path::new(".").join(path.parent().unwrap_or(Path::new(""))).canonicalize().ok();
    parent.zip(path.file_name()).map_or(path.to_owned(), |(parent, name)| parent.join(name))
}

fn is_generated(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    match Content::of(path) {
        Content::Missing => name.starts_with(TARGET_PREFIX),
        content => content.generated().is_some(),
    }
}

/// The Compose file in `start` or the nearest directory above it, followed by all override files beside it.
fn default_files(start: &Path) -> Vec<PathBuf> {
    let existing = |directory: &Path, names: [&str; 4]| {
        names
            .map(|name| directory.join(name))
            .into_iter()
            .filter(|it| it.exists())
            .collect::<Vec<_>>()
    };
    let found = start.ancestors().find_map(|directory| {
        let base = existing(directory, BASE_FILES).into_iter().next()?;
        Some([vec![base], existing(directory, OVERRIDE_FILES)].concat())
    });
    found.unwrap_or_default()
}

/// The value of `COMPOSE_FILE` and its separator, from the environment or an environment file.
fn file_variable(options: &Files) -> Result<Option<(String, String)>, Failure> {
    // Starting Compose takes longer than most commands, so it is asked only if the value isn't evident.
    let defaults = [PathBuf::from(".env"), options.linked_directory().join(".env")];
    let files = options.env_file.iter().map(PathBuf::from).chain(defaults).filter(|it| it.exists());
    // Reading a pipe would take its content from Compose.
    let texts: Option<Vec<_>> =
        files.map(|it| it.is_file().then(|| fs::read_to_string(it).ok()).flatten()).collect();
    let is_unset = |name: &str| env::var_os(name).is_none();
    if let Some(texts) = texts.filter(|_| SELECTING_VARIABLES.into_iter().all(is_unset)) {
        if !texts.iter().any(|text| SELECTING_VARIABLES.iter().any(|it| text.contains(it))) {
            return Ok(None);
        }
        let has_one_file = options.env_file.is_empty() && options.project_directory.is_none();
        if let Some(files) =
            texts.first().filter(|_| has_one_file).and_then(|it| plain_file_list(it))
        {
            return Ok(Some((files.to_owned(), ":".to_owned())));
        }
    }
    let both = format!("${{COMPOSE_FILE:-}}{BETWEEN_VALUES}${{COMPOSE_PATH_SEPARATOR:-:}}");
    let both = interpolate(options, &both)?;
    let values = both.split_once(BETWEEN_VALUES).filter(|it| !it.0.is_empty());
    Ok(values.map(|(files, separator)| (files.to_owned(), separator.to_owned())))
}

/// The value of `COMPOSE_FILE` in an environment file, if it has the form that `place` suggests, and if no other line
/// can change its meaning.
pub(super) fn plain_file_list(text: &str) -> Option<&str> {
    // A value that spans lines could contain the assignment.
    let is_whole = |line: &str| {
        let value = line.split_once('=').map_or(line, |it| it.1);
        let unquoted = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        !unquoted('"').or_else(|| unquoted('\'')).unwrap_or(line).contains(['"', '\'', '\\'])
    };
    let lines = text.lines().filter(|it| !it.starts_with('#'));
    let mut named =
        lines.clone().filter(|line| SELECTING_VARIABLES.iter().any(|it| line.contains(it)));
    let list = named.next()?.strip_prefix("COMPOSE_FILE=")?;
    let is_plain = list.chars().all(|it| it.is_ascii_alphanumeric() || "-_./:".contains(it));
    (is_plain && !list.is_empty() && named.next().is_none() && lines.into_iter().all(is_whole))
        .then_some(list)
}

/// Replaces the variables in `text` with their values in the project. Only Compose knows exactly how it reads `.env`.
pub(super) fn interpolate(options: &Files, text: &str) -> Result<String, Failure> {
    let probe = json!({ "services": { "probe": { "image": "probe", "labels": { "it": text } } } });
    let options =
        Files { file: vec!["-".into()], project_name: Some("probe".into()), ..options.clone() };
    let words = [options.arguments(), vec!["config", "--format", "json"]].concat();
    let config: Value = parse(&docker::run_with(&words, &[], Some(&probe.to_string()))?)?;
    let value = config.pointer("/services/probe/labels/it").and_then(Value::as_str);
    Ok(value.map_or_default(unescape))
}

/// Parses the output of `docker compose config`. An error omits the position, because the user never sees that output.
pub(super) fn parse<T: DeserializeOwned>(json: &str) -> Result<T, Failure> {
    serde_json::from_str(json).map_err(|error| {
        let (why, position) =
            (error.to_string(), format!(" at line {} column {}", error.line(), error.column()));
        let why = why.strip_suffix(&position).unwrap_or(&why);
        Failure::Failed(format!("failed to read the Compose project: {why}"))
    })
}
