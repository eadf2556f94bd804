//! Tests that this host's Compose applies an override file correctly, without writing that file.
//!
//! Most runs change nothing, so the existing file is tested while Compose still reads the project. That result counts
//! only if the file then turns out to be the right one.

use std::collections::BTreeSet;

use super::{
    assignment,
    docker::{self, Background},
    model::Project,
    override_file::{self, Addresses, Owner},
    pins,
    plan::Facts,
    sources::Sources,
};
use crate::failure::Failure;

/// The runs of Compose that have been started in advance.
pub(super) struct Trial {
    version: Option<Background<String>>,
    /// The text of the existing override file, and the project with that file.
    existing: Option<(String, Background<Project>)>,
}

impl Trial {
    /// `is_placing` tells whether the user has run `place`, which usually changes the file.
    pub(super) fn start(sources: &Sources, is_placing: bool) -> Self {
        let existing = sources.override_text().filter(|_| !is_placing);
        Self {
            version: is_placing.then(|| Background::start(docker::compose_version)),
            existing: existing.map(|text| (text.clone(), read_with(sources, text))),
        }
    }

    /// Returns the project as Compose reads it with an override file for `services`. Fails if Compose is too old.
    pub(super) fn finish(
        self,
        (facts, sources): (&Facts, &Sources),
        services: &BTreeSet<String>,
        owner: &Owner,
    ) -> Result<Background<Project>, Failure> {
        let render = |addresses| override_file::render(&facts.project, services, owner, addresses);
        let (pinned, unpinned) = (pins::current_addresses(facts), Addresses::new());
        if let Some((_, merged)) = self.existing.filter(|it| it.0 == render(&pinned))
            && let Ok(merged) = merged.wait()
            && assignment::check_result(&facts.project, services, &merged).is_ok()
        {
            // The file stays as it is, and this release of Compose has just applied it correctly.
            return Ok(Background::start(|| Ok(merged)));
        }
        let merged = read_with(sources, render(&unpinned));
        let version = self.version.map_or_else(docker::compose_version, Background::wait)?;
        assignment::check_version(&version).map_err(Failure::Failed)?;
        Ok(merged)
    }
}

fn read_with(sources: &Sources, text: String) -> Background<Project> {
    let sources = sources.clone();
    Background::start(move || Ok(sources.read_profiles(Some(&text))?.0))
}
