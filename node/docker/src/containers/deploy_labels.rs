//! Warns of netnode's labels under `deploy.labels`, where swarm users put them.
//!
//! Compose doesn't pass these labels to the engine, so they are read from the Compose files that a container's labels name.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::Read,
    os::unix::fs::OpenOptionsExt,
    sync::Mutex,
    time::Duration,
};

use libyaml_safer::{EventData, Parser};
use netnode_runtime::{lock, tasks::spawn_blocking};
use nix::fcntl::OFlag;
use tokio::time::timeout;

use crate::{
    labels::names::{KNOWN_LABELS, Labels, compose_service, intended_label},
    notes::Note,
};

/// The label with the paths of a container's Compose files, separated by commas.
const CONFIG_FILES_LABEL: &str = "com.docker.compose.project.config_files";
/// The maximum number of bytes to read per file.
const MAX_BYTES: u64 = 1 << 20;
/// The maximum nesting of collections. The parser slows down with every level.
const MAX_DEPTH: usize = 256;
/// Reading needs a timeout because the files may be on a network file system.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A cache, by container ID, of the netnode labels that a container's Compose files have only under `deploy.labels`.
/// The files are read once per container, and the entry is `None` if reading timed out.
#[derive(Debug, Default)]
pub(crate) struct DeployLabels(Mutex<BTreeMap<String, Option<BTreeSet<&'static str>>>>);

impl DeployLabels {
    /// Returns a note for each netnode label that the container's Compose files have only under `deploy.labels`, where
    /// it has no effect. Policy labels are skipped, because they are reported separately.
    pub(crate) async fn notes(&self, container: &str, labels: &Labels) -> Vec<Note> {
        let note = |label| {
            Note::fault(format!(
                "the label {label} has no effect under `deploy.labels`, which only swarm reads. Move it to the `labels:` of the service"
            ))
        };
        let misplaced = self.misplaced(container, labels).await.into_iter();
        let unread = lock(&self.0).get(container).is_some_and(Option::is_none).then(|| {
            Note::warning("reading the Compose file timed out, so netnode did not check it for labels under `deploy.labels`, which have no effect")
        });
        misplaced.filter(|label| intended_label(label).is_none()).map(note).chain(unread).collect()
    }

    /// Returns the keys of the netnode labels that the container's Compose files have only under `deploy.labels`, which
    /// Compose doesn't pass to Docker.
    pub(crate) async fn misplaced(&self, container: &str, labels: &Labels) -> BTreeSet<String> {
        let Some((service, files)) = compose_service(labels).zip(labels.get(CONFIG_FILES_LABEL))
        else {
            return BTreeSet::new();
        };
        if !lock(&self.0).contains_key(container) {
            let (service, files) = (service.clone(), files.clone());
            let reading = spawn_blocking(move || {
                let texts = files.split(',').filter_map(read);
                texts.flat_map(|text| misplaced_labels(&text, &service)).collect()
            });
            let found = timeout(READ_TIMEOUT, reading).await.ok().and_then(Result::ok);
            lock(&self.0).insert(container.to_owned(), found);
        }
        let found = lock(&self.0).get(container).cloned().flatten().unwrap_or_default();
        found.into_iter().filter(|label| !labels.contains_key(*label)).map(str::to_owned).collect()
    }

    pub(crate) fn forget(&self, container: &str) {
        lock(&self.0).remove(container);
    }
}

/// The text of a regular file. The file is missing if Compose ran on another machine or in a container.
fn read(path: &str) -> Option<String> {
    let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    std::fs::metadata(path).ok().filter(|file| file.is_file() && path.starts_with('/'))?;
    let file = File::options().read(true).custom_flags(flags.bits()).open(path).ok()?;
    let mut bytes = Vec::new();
    netnode_api::text_input::reader(file.take(MAX_BYTES)).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// A YAML mapping or sequence that the parser has entered but not yet left.
struct Collection {
    is_mapping: bool,
    /// The key whose value is being read.
    key: Option<String>,
}

/// Finds netnode's labels under `services.SERVICE.deploy.labels` in a Compose file, whether they are written as a
/// mapping or a list. YAML aliases are not followed.
fn misplaced_labels(text: &str, service: &str) -> BTreeSet<&'static str> {
    let (mut open, mut found) = (Vec::<Collection>::new(), BTreeSet::new());
    let path = ["services", service, "deploy", "labels"].map(Some);
    let (mut parser, mut input) = (Parser::new(), text.as_bytes());
    parser.set_input_string(&mut input);
    for event in parser.map_while(Result::ok) {
        let scalar = match event.data {
            _ if open.len() > MAX_DEPTH => break,
            EventData::MappingStart { .. } | EventData::SequenceStart { .. } => {
                let is_mapping = matches!(event.data, EventData::MappingStart { .. });
                open.push(Collection { is_mapping, key: None });
                continue;
            }
            EventData::MappingEnd | EventData::SequenceEnd => {
                open.pop();
                String::new()
            }
            EventData::Scalar { value, .. } => value,
            EventData::Alias { .. } => String::new(),
            _ => continue,
        };
        let Some((innermost, outer)) = open.split_last_mut() else { continue };
        if innermost.key.take().is_some() {
            continue;
        }
        if outer.iter().map(|collection| collection.key.as_deref()).eq(path) {
            let name = scalar.split('=').next();
            found.extend(KNOWN_LABELS.into_iter().filter(|label| name == Some(label)));
            found.extend(name.and_then(intended_label));
        }
        innermost.key = innermost.is_mapping.then_some(scalar);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deploy_labels_are_found_in_yaml_mappings_and_lists_only_for_the_named_service() {
        let file = "\u{feff}x-base: &base { restart: always }\r
services:\r
  web:\r
    <<: *base\r
    labels: { netnode.service: site }\r
    deploy:\r
      placement: { constraints: [a, b] }\r
      labels:\r
        note: netnode.volumes\r
        netnode.publish: '80:80'\r
  api: { deploy: { labels: [a=b, netnode.service=x, netnode.volumes] } }\r
";
        assert!(misplaced_labels(file, "web").into_iter().eq(["netnode.publish"]));
        assert!(
            misplaced_labels(file, "api").into_iter().eq(["netnode.service", "netnode.volumes"])
        );
        for other in [file, "", "}{", &"[".repeat(100_000), &"- ".repeat(100_000)] {
            assert!(misplaced_labels(other, "db").is_empty());
        }
    }

    #[test]
    fn deploy_labels_are_found_after_loose_indentation_that_compose_accepts() {
        for loose in
            ["command: 'a\n    b'", "command: [\n    a\n    ]", "dns:\n      - 'a\n      b'"]
        {
            let file = format!(
                "services:\n  db:\n    {loose}\n    deploy: {{ labels: [netnode.allow=web] }}\n"
            );
            assert!(misplaced_labels(&file, "db").into_iter().eq(["netnode.allow"]), "{file}");
        }
    }

    #[tokio::test]
    async fn a_compose_file_that_was_not_read_in_time_is_reported() {
        let labels = DeployLabels(Mutex::new([("slow".to_owned(), None)].into()));
        assert!(labels.notes("slow", &Labels::new()).await[0].what.contains("timed out"));
        assert_eq!(labels.notes("other", &Labels::new()).await, []);
    }

    #[test]
    fn compose_file_paths_that_are_not_regular_files_are_not_read() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = folder.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        for path in [pipe.to_str().unwrap(), "/dev/zero", "Cargo.toml", "-"] {
            assert_eq!(read(path), None, "{path}");
        }
    }
}
