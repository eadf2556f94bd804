//! Runs the `docker` command, which reaches the same engine and reads the same files as the user's next command.

use std::{collections::BTreeMap, path::Path, process::Command};

use netnode_api::compose::{PROJECT_LABEL, shell_word};

use super::model::Project;
use crate::{args::compose::Files, failure::Failure};

/// Docker's networks by name, each with whether it is a network of `netdbctl compose`.
pub(super) type Networks = BTreeMap<String, bool>;

impl Files {
    fn arguments(&self) -> Vec<&str> {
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

    /// The word `compose` and the options, for a `docker` or `netdbctl` command that the user can paste.
    pub(super) fn command(&self) -> String {
        self.arguments().into_iter().map(shell_word).collect::<Vec<_>>().join(" ")
    }

    pub(super) fn directory(&self) -> String {
        let of_file = || Path::new(self.file.first()?).parent();
        let given = self.project_directory.as_deref().map(Path::new).or_else(of_file);
        let path = Path::new(".").join(given.unwrap_or(Path::new("")));
        path.canonicalize().unwrap_or(path).display().to_string()
    }

    /// Reads the project with the services of all profiles, because other hosts may enable them. If an unused profile
    /// is incomplete, reads only the enabled services, and returns `false` as well.
    pub(super) fn read(&self) -> Result<(Project, bool), Failure> {
        let config = |profiles: &[&str]| {
            run(&[&self.arguments(), profiles, &["config", "--format", "json"]].concat())
        };
        let all = config(&["--profile", "*"]);
        let is_complete = all.is_ok();
        let project = serde_json::from_str(&all.or_else(|_| config(&[]))?).map_err(|error| {
            Failure::Failed(format!(
                "failed to read the output of `docker {} config --format json`: {error}",
                self.command()
            ))
        })?;
        Ok((project, is_complete))
    }
}

pub(super) fn networks() -> Result<Networks, Failure> {
    let format = format!("{{{{.Name}}}}\t{{{{.Label {PROJECT_LABEL:?}}}}}");
    let listed = run(&["network", "ls", "--format", &format])?;
    let rows = listed.lines().filter_map(|line| line.rsplit_once('\t'));
    Ok(rows.map(|(name, project)| (name.to_owned(), !project.is_empty())).collect())
}

/// Returns the command's standard output.
pub(super) fn run(arguments: &[&str]) -> Result<String, Failure> {
    let why = match Command::new("docker").args(arguments).output() {
        Ok(done) if done.status.success() => {
            return Ok(String::from_utf8_lossy(&done.stdout).into());
        }
        Ok(done) => String::from_utf8_lossy(&done.stderr).trim().to_owned(),
        Err(error) => format!("{error}. Install Docker with Compose 2.20 or later"),
    };
    Err(Failure::Failed(format!("`docker {}` failed: {why}", arguments.join(" "))))
}
