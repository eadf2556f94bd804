//! Reads the project that a command sends to other hosts.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use super::{
    super::{
        docker::{linked, resolve},
        model::Project,
        references::References,
        sources::Sources,
    },
    definition::Definition,
    messages::Unplaced,
    variables,
};
use crate::{args::compose::Files, failure::Failure};

pub(super) struct Stack {
    /// The services of all profiles, and of all hosts. Their images have no tags.
    pub(super) project: Project,
    pub(super) directory: PathBuf,
    /// The word `compose`, and the user's options relative to `directory`, so that they work in every copy.
    pub(super) compose: Vec<String>,
    pub(super) unplaced: Unplaced,
    /// The name of the override file, if that is in `directory`.
    pub(super) override_name: Option<PathBuf>,
    pub(super) definition: Definition,
    /// The files that Compose looks for in `directory`, and doesn't find.
    pub(super) absent: Vec<PathBuf>,
    /// The enabled profiles, or `None` if the project has none.
    pub(super) profiles: Option<BTreeSet<String>>,
}

impl Stack {
    pub(super) fn read(options: &Files, sources: &Sources) -> Result<Self, Failure> {
        let (mut project, unread) = sources.read()?;
        if let Some(profile) = unread.first() {
            return Err(Failure::Failed(format!(
                "Compose can't read profile {profile}, so it is unknown which paths its services write to. Nothing was \
                 changed. Run `docker {} --profile '*' config`, and correct the error",
                options.command()
            )));
        }
        project.forget_tags();
        let directory = sources.directory().to_owned();
        let inputs: Vec<_> = sources.inputs().iter().map(|it| linked(it)).collect();
        let relative = |it: &String| {
            let path = linked(it.as_ref());
            path.strip_prefix(&directory).unwrap_or(&path).display().to_string()
        };
        if inputs.iter().any(|it| !it.is_file()) {
            return Err(Failure::Usage("only a Compose file on disk can be sent".into()));
        }
        let rebased = Files {
            file: options.file.iter().map(relative).collect(),
            env_file: options.env_file.iter().map(relative).collect(),
            project_directory: options.project_directory.as_ref().map(|_| ".".into()),
            project_name: options.project_name.clone(),
        };
        let compose: Vec<_> = rebased.arguments().into_iter().map(String::from).collect();
        let (own, variables) = rebased
            .selecting(inputs.iter().map(|it| relative(&it.display().to_string())).collect());
        let unplaced =
            Unplaced { words: own.arguments().into_iter().map(String::from).collect(), variables };
        let base = sources.base(&inputs);
        let interpolate = |text: &str| variables::interpolate(&directory, &compose, text);
        let mut references = References::of(&inputs, base, &interpolate)?;
        let named = options.env_file.iter().map(|it| linked(it.as_ref()));
        let default = [&directory, base].map(|it| it.join(".env")).into_iter();
        let env_files = named.chain(default.filter(|_| options.env_file.is_empty()));
        references.env_files.extend(env_files.filter(|it| it.is_file()));

        let file = inputs.iter().map(|it| it.display().to_string()).collect();
        let project_directory = Some(base.display().to_string());
        let whole = Files { file, project_directory, ..rebased };
        let config = [whole.arguments(), vec!["--profile", "*", "config", "--no-consistency"]];
        let config: Vec<_> = config.concat().into_iter().map(String::from).collect();
        let read = references.compose_files.iter().chain(&references.env_files);
        variables::check_shell(&directory, &config, read)?;

        let generated = sources.candidates(&project.name);
        let definition = Definition::of(&directory, (&project, &references), &generated);
        let has_profiles = project.services.values().any(|it| !it.profiles.is_empty());
        let profiles =
            has_profiles.then(|| variables::profiles(&directory, &compose)).transpose()?;
        let env_file = options.env_file.is_empty().then_some(".env");
        let absent = sources.default_names().chain(env_file).map(PathBuf::from);
        let absent = absent.filter(|it| !directory.join(it).exists()).collect();
        let target = sources.target(&project.name).path;
        let is_here = target.parent().is_some_and(|it| resolve(it) == resolve(&directory));
        let override_name = target.file_name().filter(|_| is_here).map(PathBuf::from);
        Ok(Self {
            project,
            directory,
            compose,
            unplaced,
            override_name,
            definition,
            absent,
            profiles,
        })
    }

    /// A path as seen from the project's directory, which is how it is found in a copy elsewhere.
    pub(super) fn relative(&self, path: &Path) -> PathBuf {
        let mut above = self.directory.ancestors().enumerate();
        let found = above.find_map(|(steps, it)| Some((steps, path.strip_prefix(it).ok()?)));
        found.map_or(path.to_owned(), |(steps, rest)| PathBuf::from("../".repeat(steps)).join(rest))
    }

    /// The services that `docker compose up` would start.
    pub(super) fn enabled(&self) -> impl Iterator<Item = &String> {
        let is_on = |name: &String| {
            self.profiles.as_ref().is_some_and(|it| it.contains(name) || it.contains("*"))
        };
        let services = self.project.services.iter();
        let enabled =
            services.filter(move |(_, it)| it.profiles.is_empty() || it.profiles.iter().any(is_on));
        enabled.map(|(name, _)| name)
    }
}
