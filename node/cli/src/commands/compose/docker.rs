//! Queries Docker and runs the `docker` command, with the same engine and the same files as the user's next command.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::{self, Write},
    net::IpAddr,
    panic,
    path::{Component, Path, PathBuf},
    process::{Command, Output, Stdio},
    thread::{self, JoinHandle},
};

use netnode_api::compose::{PROJECT_LABEL, is_anonymous_volume, shell_word};
use netnode_lifecycle::docker::{COMPOSE_PROJECT, or_default};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::json;

use super::{
    engine::{Engine, escape},
    model::Project,
};
use crate::{args::compose::Files, failure::Failure};

pub(super) const SERVICE_LABEL: &str = "com.docker.compose.service";
/// Selects the containers that don't belong to `docker compose run`.
const REGULAR_FILTER: &str = "com.docker.compose.oneoff=False";

/// Docker's networks by name, each with whether it is a network of `netdbctl compose`.
pub(super) type Networks = BTreeMap<String, bool>;

/// The drivers of Docker's networks that are not internal, by network name.
pub(super) type Drivers = BTreeMap<String, String>;

/// The volumes and containers on this host that may hold a project's data.
#[derive(Debug, Default)]
pub(super) struct Storage {
    /// The names of the project's volumes that exist.
    pub(super) volumes: BTreeSet<String>,
    /// The volumes that are known to be empty. Docker creates a volume even for a container that it can't start.
    pub(super) empty_volumes: BTreeSet<String>,
    /// The services that have a container, running or not.
    pub(super) services: BTreeSet<String>,
    /// The services with a container that has run.
    pub(super) started: BTreeSet<String>,
    pub(super) with_anonymous_volume: BTreeSet<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Volume {
    name: String,
    pub(super) driver: String,
    pub(super) mountpoint: PathBuf,
    #[serde(deserialize_with = "or_default")]
    pub(super) options: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    pub(super) labels: BTreeMap<String, String>,
}

/// A container in Docker's list.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ListedContainer {
    id: String,
    state: String,
    #[serde(deserialize_with = "or_default")]
    labels: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default")]
    mounts: Vec<Named>,
    #[serde(deserialize_with = "or_default")]
    network_settings: NetworkSettings,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Named {
    name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkSettings {
    #[serde(deserialize_with = "or_default")]
    networks: BTreeMap<String, Attachment>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Attachment {
    #[serde(rename = "IPAddress")]
    ipv4: String,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Network {
    name: String,
    driver: String,
    internal: bool,
    #[serde(deserialize_with = "or_default")]
    labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct VolumeList {
    #[serde(deserialize_with = "or_default")]
    volumes: Vec<Volume>,
}

/// Work that goes on beside the command, such as a run of Compose.
pub(super) struct Background<T>(JoinHandle<Result<T, Failure>>);

impl<T: Send + 'static> Background<T> {
    pub(super) fn start(work: impl FnOnce() -> Result<T, Failure> + Send + 'static) -> Self {
        Self(thread::spawn(work))
    }

    pub(super) fn wait(self) -> Result<T, Failure> {
        self.0.join().unwrap_or_else(|it| panic::resume_unwind(it))
    }
}

impl ListedContainer {
    pub(super) fn service(&self) -> &str {
        self.label(SERVICE_LABEL)
    }

    /// The names of its networks, each with its addresses there. A stopped container has no addresses.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (&String, BTreeSet<IpAddr>)> {
        self.network_settings.networks.iter().map(|(name, Attachment { ipv4, ipv6 })| {
            (name, [ipv4, ipv6].iter().filter_map(|it| it.parse().ok()).collect())
        })
    }

    fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }
}

impl Files {
    pub(super) fn arguments(&self) -> Vec<&str> {
        let options = [
            ("-f", self.file.as_slice()),
            ("-p", self.project_name.as_slice()),
            ("--env-file", self.env_file.as_slice()),
            ("--project-directory", self.project_directory.as_slice()),
        ];
        let pairs =
            options.into_iter().flat_map(|(flag, all)| all.iter().map(move |it| [flag, it]));
        ["compose"].into_iter().chain(pairs.flatten()).collect()
    }

    /// The options and variables that make Compose read other files. Unless the user passed `-f`, they are selected with
    /// `COMPOSE_FILE`, because `-f` changes which `.env` file Compose reads.
    pub(super) fn selecting(&self, file: Vec<String>) -> (Self, Vec<(String, String)>) {
        if !self.file.is_empty() {
            return (Self { file, ..self.clone() }, Vec::new());
        }
        let variables =
            [("COMPOSE_FILE", file.join("\n")), ("COMPOSE_PATH_SEPARATOR", "\n".into())];
        (self.clone(), variables.map(|(name, value)| (name.to_owned(), value)).into())
    }

    /// The word `compose` and the options, for a `docker` or `netdbctl` command that the user can paste.
    pub(super) fn command(&self) -> String {
        self.arguments().into_iter().map(shell_word).collect::<Vec<_>>().join(" ")
    }

    /// The project's directory without symbolic links.
    pub(super) fn directory(&self) -> String {
        let path = self.linked_directory();
        path.canonicalize().unwrap_or(path).display().to_string()
    }

    /// The project's directory as Compose sees it. Compose names a project after a symbolic link, not after its target.
    pub(super) fn linked_directory(&self) -> PathBuf {
        let of_file = || Path::new(self.file.first()?).parent();
        let given = self.project_directory.as_deref().map(Path::new).or_else(of_file);
        linked(given.unwrap_or(Path::new("")))
    }
}

/// Makes a path absolute, and removes `.` and `..` without following symbolic links, as Compose does.
pub(super) fn linked(given: &Path) -> PathBuf {
    let mut path = if given.is_absolute() { PathBuf::new() } else { working_directory() };
    for part in given.components() {
        match part {
            Component::ParentDir => drop(path.pop()),
            Component::CurDir => {}
            part => path.push(part),
        }
    }
    path
}

/// Resolves the symbolic links in the part of a path that exists.
pub(super) fn resolve(path: &Path) -> PathBuf {
    let resolved = |it: &Path| {
        let real = it.canonicalize().ok()?;
        Some(real.components().chain(path.strip_prefix(it).ok()?.components()).collect())
    };
    path.ancestors().find_map(resolved).unwrap_or_else(|| path.to_owned())
}

/// The working directory with the symbolic links through which the shell has entered it.
fn working_directory() -> PathBuf {
    let resolved = env::current_dir().unwrap_or_else(|_| ".".into());
    let linked = env::var_os("PWD").map(PathBuf::from);
    linked
        .filter(|it| it.is_absolute() && it.canonicalize().is_ok_and(|it| it == resolved))
        .unwrap_or(resolved)
}

/// The Compose projects that have containers on this host, each with the directory in which they were started.
pub(super) fn project_directories() -> Result<BTreeSet<(String, PathBuf)>, Failure> {
    let directory = format!("{COMPOSE_PROJECT}.working_dir");
    let all = labelled_containers(&[COMPOSE_PROJECT])?;
    Ok(all
        .iter()
        .map(|it| (it.label(COMPOSE_PROJECT).into(), it.label(&directory).into()))
        .collect())
}

/// A project's containers, with the newest first, and without those of `docker compose run`.
pub(super) fn containers(project: &str) -> Result<Vec<ListedContainer>, Failure> {
    labelled_containers(&[&format!("{COMPOSE_PROJECT}={project}"), REGULAR_FILTER])
}

/// The IDs of [`containers`].
pub(super) fn container_ids(project: &str) -> Result<Vec<String>, Failure> {
    Ok(containers(project)?.into_iter().map(|it| it.id).collect())
}

/// The containers that have all these labels, running or not.
fn labelled_containers(labels: &[&str]) -> Result<Vec<ListedContainer>, Failure> {
    let filters = escape(&json!({ "label": labels }).to_string());
    Engine::connect()?.get(&format!("/containers/json?all=1&filters={filters}"))
}

/// The name of a container that runs on a network, if there is one.
pub(super) fn running_on(network: &str) -> Result<Option<String>, Failure> {
    let filters = escape(&json!({ "network": [network] }).to_string());
    let all: serde_json::Value =
        Engine::connect()?.get(&format!("/containers/json?filters={filters}"))?;
    let names = all.pointer("/0/Names").and_then(|it| it.as_array()).into_iter().flatten();
    // The other names are those of links.
    let mut names = names.filter_map(|it| it.as_str()?.strip_prefix('/'));
    Ok(names.find(|it| !it.contains('/')).map(String::from))
}

pub(super) fn compose_version() -> Result<String, Failure> {
    run(&["compose", "version", "--short"])
}

pub(super) fn networks() -> Result<Networks, Failure> {
    let all: Vec<Network> = Engine::connect()?.get("/networks")?;
    let is_ours = |it: &Network| it.labels.get(PROJECT_LABEL).is_some_and(|it| !it.is_empty());
    Ok(all.iter().map(|it| (it.name.clone(), is_ours(it))).collect())
}

pub(super) fn drivers() -> Result<Drivers, Failure> {
    let all: Vec<Network> = Engine::connect()?.get("/networks")?;
    Ok(all.into_iter().filter(|it| !it.internal).map(|it| (it.name, it.driver)).collect())
}

/// Adds the driver and the options of the external volumes that exist on this host. The Compose file has neither.
pub(super) fn describe_external_volumes(project: &mut Project) {
    let external: Vec<_> = project.volumes.values_mut().filter(|it| it.external).collect();
    // A volume that Docker doesn't describe counts as local.
    let found = volumes(external.iter().map(|it| &it.name)).unwrap_or_default();
    for volume in external {
        if let Some(Volume { driver, options, .. }) = found.get(&volume.name) {
            volume.driver.clone_from(driver);
            volume.driver_opts.clone_from(options);
        }
    }
}

/// The volumes with these names, as far as they exist.
pub(super) fn volumes<'a>(
    names: impl IntoIterator<Item = &'a String>,
) -> Result<BTreeMap<String, Volume>, Failure> {
    inspect(Object::Volume, names)
}

#[derive(Clone, Copy)]
pub(super) enum Object {
    Container,
    Image,
    Volume,
}

/// Describes the objects with these names or IDs, as far as they exist.
pub(super) fn inspect<'a, T: DeserializeOwned>(
    kind: Object,
    names: impl IntoIterator<Item = &'a String>,
) -> Result<BTreeMap<String, T>, Failure> {
    let names: BTreeSet<_> = names.into_iter().filter(|it| !it.is_empty()).collect();
    let mut found = BTreeMap::new();
    if names.is_empty() {
        return Ok(found);
    }
    let mut engine = Engine::connect()?;
    for name in names {
        let path = match kind {
            Object::Container => format!("/containers/{}/json", escape(name)),
            Object::Image => format!("/images/{}/json", escape(name)),
            Object::Volume => format!("/volumes/{}", escape(name)),
        };
        found.extend(engine.find(&path)?.map(|it| (name.clone(), it)));
    }
    Ok(found)
}

pub(super) fn storage(project: &Project) -> Result<Storage, Failure> {
    let mut storage = Storage::default();
    let VolumeList { volumes } = Engine::connect()?.get("/volumes")?;
    for Volume { name, mountpoint, .. } in volumes {
        if let Some(volume) = project.volumes.values().find(|it| it.name == name) {
            // A volume with options is mounted only while a container uses it.
            let is_empty = volume.driver_opts.is_empty()
                && fs::read_dir(mountpoint).is_ok_and(|mut files| files.next().is_none());
            storage.empty_volumes.extend(is_empty.then(|| name.clone()));
            storage.volumes.insert(name);
        }
    }
    for container in labelled_containers(&[&format!("{COMPOSE_PROJECT}={}", project.name)])? {
        let service = container.service().to_owned();
        if container.state != "created" {
            let has_anonymous = container.mounts.iter().any(|it| is_anonymous_volume(&it.name));
            storage.with_anonymous_volume.extend(has_anonymous.then(|| service.clone()));
            storage.started.insert(service.clone());
        }
        storage.services.insert(service);
    }
    Ok(storage)
}

/// Returns the command's standard output.
pub(super) fn run(arguments: &[&str]) -> Result<String, Failure> {
    run_with(arguments, &[], None)
}

/// Like [`run`], with additional environment variables and standard input.
pub(super) fn run_with(
    arguments: &[&str],
    variables: &[(String, String)],
    input: Option<&str>,
) -> Result<String, Failure> {
    let mut command = Command::new("docker");
    command.args(arguments).envs(variables.iter().cloned());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let done = command.spawn().and_then(|mut child| {
        if let Some((mut pipe, input)) = child.stdin.take().zip(input) {
            // A command that exits without reading its input explains why.
            let _ = pipe.write_all(input.as_bytes());
        }
        child.wait_with_output()
    });
    stdout_of(&arguments.join(" "), done)
}

/// The standard output of the Docker command `what`, if it has succeeded.
pub(super) fn stdout_of(what: &str, done: io::Result<Output>) -> Result<String, Failure> {
    let why = match done {
        Ok(done) if done.status.success() => {
            return Ok(String::from_utf8_lossy(&done.stdout).into());
        }
        Ok(done) => String::from_utf8_lossy(&done.stderr).trim().to_owned(),
        Err(error) => format!("{error}. Install Docker with its Compose plugin"),
    };
    Err(Failure::Failed(format!("`docker {what}` failed: {why}")))
}
