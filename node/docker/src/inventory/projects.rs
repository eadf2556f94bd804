//! An index of the local Compose containers by project and DNS name, including stopped containers.

use std::collections::{BTreeMap, BTreeSet};

use super::LocalContainer;

/// Container IDs by project, and then by name.
#[derive(Debug, Default)]
pub(super) struct ProjectIndex(BTreeMap<String, BTreeMap<String, BTreeSet<String>>>);

impl ProjectIndex {
    pub(super) fn replace(
        &mut self,
        id: &str,
        before: Option<&LocalContainer>,
        after: Option<&LocalContainer>,
    ) {
        for (project, name) in keys(before) {
            let Some(names) = self.0.get_mut(project) else { continue };
            if names.get_mut(name).is_some_and(|ids| ids.remove(id) && ids.is_empty()) {
                names.remove(name);
            }
            if names.is_empty() {
                self.0.remove(project);
            }
        }
        for (project, name) in keys(after) {
            let names = self.0.entry(project.clone()).or_default();
            names.entry(name.clone()).or_default().insert(id.to_owned());
        }
    }

    /// The IDs of a project's containers that have a name.
    pub(super) fn named(&self, project: &str, name: &str) -> impl Iterator<Item = &String> {
        self.0.get(project).and_then(|names| names.get(name)).into_iter().flatten()
    }

    pub(super) fn in_any_project(&self, name: &str) -> impl Iterator<Item = &String> {
        self.0.values().filter_map(move |names| names.get(name)).flatten()
    }

    pub(super) fn names(&self, project: &str) -> impl Iterator<Item = &str> {
        self.0.get(project).into_iter().flat_map(BTreeMap::keys).map(String::as_str)
    }
}

fn keys(container: Option<&LocalContainer>) -> impl Iterator<Item = (&String, &String)> {
    let all = container.and_then(|it| Some((it.project.as_ref()?, &it.project_names)));
    all.into_iter().flat_map(|(project, names)| names.keys().map(move |name| (project, name)))
}
