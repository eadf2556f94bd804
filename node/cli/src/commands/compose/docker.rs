//! Runs the `docker` command, which reaches the same engine and reads the same files as the user's next command.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::{self, Write},
    path::{Component, Path, PathBuf},
    process::{Command, Output, Stdio},
};

use netnode_api::compose::{PROJECT_LABEL, is_anonymous_volume, shell_word};
use netnode_lifecycle::docker::{COMPOSE_PROJECT, or_default};
use serde::{Deserialize, de::DeserializeOwned};

use super::{model::Project, sources::parse};
use crate::{args::compose::Files, failure::Failure};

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
    let filter = format!("label={COMPOSE_PROJECT}");
    let format = format!(
        "{{{{.Label {COMPOSE_PROJECT:?}}}}}\t{{{{.Label \"{COMPOSE_PROJECT}.working_dir\"}}}}"
    );
    let listed = run(&["ps", "--all", "--filter", &filter, "--format", &format])?;
    let rows = listed.lines().filter_map(|line| line.split_once('\t'));
    Ok(rows.map(|(project, directory)| (project.into(), directory.into())).collect())
}

/// The IDs of a project's containers, with the newest first, and without those of `docker compose run`.
pub(super) fn container_ids(project: &str) -> Result<Vec<String>, Failure> {
    let of_project = format!("label={COMPOSE_PROJECT}={project}");
    let regular = "label=com.docker.compose.oneoff=False";
    let ids = run(&[
        "ps",
        "--all",
        "--quiet",
        "--no-trunc",
        "--filter",
        &of_project,
        "--filter",
        regular,
    ])?;
    Ok(ids.lines().map(String::from).collect())
}

pub(super) fn compose_version() -> Result<String, Failure> {
    run(&["compose", "version", "--short"])
}

pub(super) fn networks() -> Result<Networks, Failure> {
    let format = format!("{{{{.Name}}}}\t{{{{.Label {PROJECT_LABEL:?}}}}}");
    let listed = run(&["network", "ls", "--format", &format])?;
    let rows = listed.lines().filter_map(|line| line.rsplit_once('\t'));
    Ok(rows.map(|(name, project)| (name.to_owned(), !project.is_empty())).collect())
}

pub(super) fn drivers() -> Result<Drivers, Failure> {
    let listed = run(&["network", "ls", "--format", "{{.Name}}\t{{.Driver}}\t{{.Internal}}"])?;
    let rows = listed.lines().filter_map(|line| line.strip_suffix("\tfalse")?.rsplit_once('\t'));
    Ok(rows.map(|(name, driver)| (name.to_owned(), driver.to_owned())).collect())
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
    Ok(inspect::<Volume>("volume", names)?.into_iter().map(|it| (it.name.clone(), it)).collect())
}

/// Describes the containers, images or volumes that exist. Docker fails for a missing object, but prints the others.
pub(super) fn inspect<'a, T: DeserializeOwned>(
    kind: &str,
    names: impl IntoIterator<Item = &'a String>,
) -> Result<Vec<T>, Failure> {
    let names = Vec::from_iter(names);
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let done = Command::new("docker").args([kind, "inspect", "--"]).args(names).output();
    let only_misses = |it: &Output| {
        let said = String::from_utf8_lossy(&it.stderr).to_lowercase();
        it.status.code() == Some(1) && said.contains("no such") && !said.contains("no such file")
    };
    match done {
        Ok(done) if only_misses(&done) => parse(&String::from_utf8_lossy(&done.stdout)),
        done => parse(&stdout_of(&format!("{kind} inspect"), done)?),
    }
}

pub(super) fn storage(project: &Project) -> Result<Storage, Failure> {
    let mut storage = Storage::default();
    let volumes = run(&["volume", "ls", "--format", "{{.Name}}\t{{.Mountpoint}}"])?;
    for (name, path) in volumes.lines().filter_map(|line| line.split_once('\t')) {
        if let Some(volume) = project.volumes.values().find(|it| it.name == name) {
            // A volume with options is mounted only while a container uses it.
            let is_empty = volume.driver_opts.is_empty()
                && fs::read_dir(path).is_ok_and(|mut files| files.next().is_none());
            storage.volumes.insert(name.to_owned());
            storage.empty_volumes.extend(is_empty.then(|| name.to_owned()));
        }
    }
    let filter = format!("label={COMPOSE_PROJECT}={}", project.name);
    let format = "{{.Label \"com.docker.compose.service\"}}\t{{.State}}\t{{.Mounts}}";
    let listed = run(&["ps", "--all", "--no-trunc", "--filter", &filter, "--format", format])?;
    for (service, rest) in listed.lines().filter_map(|line| line.split_once('\t')) {
        storage.services.insert(service.to_owned());
        if let Some((_, mounts)) = rest.split_once('\t').filter(|(state, _)| *state != "created") {
            storage.started.insert(service.to_owned());
            storage
                .with_anonymous_volume
                .extend(mounts.split(',').any(is_anonymous_volume).then(|| service.to_owned()));
        }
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
