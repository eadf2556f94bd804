//! Asks Compose about a project's variables, because only Compose knows exactly how it reads them.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
};

use super::super::{docker::stdout_of, sources};
use crate::{args::compose::Files, failure::Failure};

/// The variables that every host sets for itself.
const HOST_VARIABLES: [&str; 6] = ["HOME", "HOSTNAME", "LOGNAME", "PATH", "PWD", "USER"];
/// The variables that select a project's files and services.
const SELECTING_VARIABLES: [&str; 5] = [
    "COMPOSE_DISABLE_ENV_FILE",
    "COMPOSE_ENV_FILES",
    "COMPOSE_FILE",
    "COMPOSE_PROFILES",
    "COMPOSE_PROJECT_NAME",
];

/// A command in `directory`. Compose takes the project's name and paths from `PWD`, which may contain symbolic links.
pub(super) fn command_in(directory: &Path, program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(directory).env("PWD", directory).stdin(Stdio::null());
    command
}

/// The environment files among the options of `compose`.
pub(super) fn env_files(compose: &[String]) -> impl Iterator<Item = &String> {
    let options = compose.get(1..).unwrap_or_default().as_chunks().0.iter();
    options.filter(|[flag, _]| flag == "--env-file").map(|[_, file]| file)
}

/// Replaces the variables in `text` with their values in the project.
pub(super) fn interpolate(
    directory: &Path,
    compose: &[String],
    text: &str,
) -> Result<String, Failure> {
    let in_directory = |it: &String| directory.join(it).display().to_string();
    let env_file = env_files(compose).map(in_directory).collect();
    let project_directory = Some(directory.display().to_string());
    sources::interpolate(&Files { env_file, project_directory, ..Files::default() }, text)
}

/// The profiles that the project's environment enables.
pub(super) fn profiles(directory: &Path, compose: &[String]) -> Result<BTreeSet<String>, Failure> {
    let list = interpolate(directory, compose, "${COMPOSE_PROFILES:-}")?;
    Ok(list.split(',').map(str::trim).filter(|it| !it.is_empty()).map(Into::into).collect())
}

/// Refuses a project that depends on a variable of this shell. The other hosts wouldn't have it, and a plain
/// `docker compose up` would undo its effect. `config` are the words that print the whole project, which `files` define.
pub(super) fn check_shell<'a>(
    directory: &Path,
    config: &[String],
    files: impl Iterator<Item = &'a PathBuf>,
) -> Result<(), Failure> {
    let texts: Vec<_> = files.filter_map(|it| fs::read(it).ok()).collect();
    let is_separator = |it: &u8| !it.is_ascii_alphanumeric() && *it != b'_';
    let words: BTreeSet<_> = texts.iter().flat_map(|it| it.split(is_separator)).collect();
    let set = env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let (mut decisive, mut named): (Vec<_>, Vec<_>) =
        set.partition(|it| SELECTING_VARIABLES.contains(&it.as_str()));
    named.retain(|it| words.contains(it.as_bytes()) && !HOST_VARIABLES.contains(&it.as_str()));
    named.retain(|it| it != "_");
    if decisive.is_empty() && !named.is_empty() {
        let without = |names: &[String]| {
            let mut command = command_in(directory, "docker");
            for name in names {
                command.env_remove(name);
            }
            stdout_of("compose config", command.args(config).output()).ok()
        };
        let (with_all, with_none) = thread::scope(|scope| {
            let with_all = scope.spawn(|| without(&[]));
            let with_none = without(&named);
            (with_all.join().ok().flatten(), with_none)
        });
        if with_none != with_all {
            decisive = named;
            let single = decisive.chunks(1).find(|it| without(it) != with_all).map(<[_]>::to_vec);
            decisive = single.unwrap_or(decisive);
        }
    }
    if decisive.is_empty() {
        return Ok(());
    }
    Err(Failure::Failed(format!(
        "the project gets {0} from this shell, which the other hosts and a later `docker compose up` don't see. Nothing \
         was changed. Put the value into the project's .env file, and run `unset {0}`",
        decisive.join(" ")
    )))
}
