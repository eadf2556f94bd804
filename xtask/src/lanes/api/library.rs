//! Reads a library's public items from rustdoc's JSON, including the members of the types that it re-exports.
//!
//! Items get the paths under which programs import them, because moving an item between private modules or inner crates
//! must not count as a change. The JSON format is unstable, so a new compiler may need another version of `public-api`.

mod rustdoc;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use anyhow::Result;

use self::rustdoc::{Crate, Declaration};
use super::surface::Surface;

/// A library, and how much of it is promised. Items with `#[doc(hidden)]` never are.
pub(super) struct Library {
    /// The crates that programs use.
    pub(super) crates: &'static [&'static str],
    /// The crates of which only the re-exported items count.
    pub(super) inner_crates: &'static [&'static str],
    /// Whether a type without `#[non_exhaustive]` may gain fields and variants.
    pub(super) may_gain_members: bool,
}

impl Library {
    /// Adds the items that the JSON files in `docs` describe.
    pub(super) fn add_to(&self, surface: &mut Surface, docs: &Path) -> Result<()> {
        for Declaration { path, text, members, .. } in self.read(docs)? {
            let parent = path.rsplit_once("::").unwrap_or_default().0;
            surface.add(parent, &path, [text.replace("#[non_exhaustive] ", "")]);
            if let Some(members) = members.filter(|_| !self.may_gain_members) {
                surface.add(parent, &path, ["exhaustive, without private members".to_owned()]);
                surface.require(&path, members.iter().map(|member| format!("{path}::{member}")));
            }
        }
        Ok(())
    }

    /// One line of Rust for each item.
    pub(super) fn declarations(&self, docs: &Path) -> Result<Vec<String>> {
        Ok(self.read(docs)?.into_iter().map(|it| it.text).collect())
    }

    fn read(&self, docs: &Path) -> Result<Vec<Declaration>> {
        let read = |names: &[&str]| -> Result<Vec<Declaration>> {
            let mut all = Vec::new();
            for name in names {
                all.extend(Crate::read(docs, name)?.declarations());
            }
            all.retain(|it| !it.is_hidden);
            Ok(all)
        };
        let (mut items, mut inner) = (read(self.crates)?, read(self.inner_crates)?);
        let mut paths = shortest_paths(&items);
        inner.retain(|it| !it.is_reexport && paths.contains_key(&it.owner));
        // An inner crate's declarations use its own public paths.
        for it in inner.iter().filter(|it| it.is_top_level) {
            paths.extend(paths.get(&it.owner).cloned().map(|path| (it.path.clone(), path)));
        }
        // The declaration of a re-exported item takes the place of its `pub use`.
        items.retain(|it| {
            paths.get(&it.owner) != Some(&it.path) || !inner.iter().any(|of| of.owner == it.owner)
        });
        items.extend(inner);
        for it in &mut items {
            (it.path, it.text) = (rename(&it.path, &paths), rename(&it.text, &paths));
        }
        // A stable sort keeps the members of a type in rustdoc's order.
        items.sort_by_cached_key(|it| {
            if it.is_top_level { it.path.clone() } else { rename(&it.owner, &paths) }
        });
        // An inner crate may export an item under several paths.
        let mut seen = BTreeSet::new();
        items.retain(|it| seen.insert(it.text.clone()));
        Ok(items)
    }
}

/// For the definition of each top-level item, the shortest path under which programs can import it.
fn shortest_paths(items: &[Declaration]) -> BTreeMap<String, String> {
    let mut paths = BTreeMap::new();
    for it in items.iter().filter(|it| it.is_top_level && !it.owner.is_empty()) {
        let path = paths.entry(it.owner.clone()).or_insert_with(|| it.path.clone());
        if it.path.len() < path.len() {
            path.clone_from(&it.path);
        }
    }
    paths
}

/// Replaces each path in `text` that starts with a key of `paths`.
fn rename(text: &str, paths: &BTreeMap<String, String>) -> String {
    let ends_name = |c: char| !c.is_alphanumeric() && c != '_';
    let rename_word = |word: &str| {
        let mut ends = word.match_indices(ends_name).map(|(end, _)| end).chain([word.len()]);
        let renamed = ends.find_map(|end| {
            let (start, rest) = word.split_at(end);
            Some(format!("{}{rest}", paths.get(start)?))
        });
        renamed.unwrap_or_else(|| word.to_owned())
    };
    text.split_inclusive(|c| ends_name(c) && c != ':').map(rename_word).collect()
}
