//! Describes what an interface promises, and finds the promises of a release that are broken. It must know nothing
//! about Rust, HTTP or command lines.

use std::collections::{BTreeMap, BTreeSet};

/// The reasons for each break, by the name of the broken item.
pub(super) type Breaks = BTreeMap<String, Vec<String>>;

/// The items of an interface, by the names that the changelog uses for them.
#[derive(Default)]
pub(super) struct Surface {
    items: BTreeMap<String, Item>,
    /// For each exhaustive type, request or command, the members that a program must supply or match.
    required: BTreeMap<String, BTreeSet<String>>,
}

#[derive(Default)]
struct Item {
    parent: String,
    /// What programs can rely on, such as a signature or a type.
    facts: BTreeSet<String>,
}

impl Surface {
    /// Adds an item, or more facts about it. `parent` is empty at the top level.
    pub(super) fn add(
        &mut self,
        parent: &str,
        name: &str,
        facts: impl IntoIterator<Item = String>,
    ) {
        let item = self.items.entry(name.to_owned()).or_default();
        parent.clone_into(&mut item.parent);
        item.facts.extend(facts);
    }

    /// Records all required members of an item, so that one more is a break.
    pub(super) fn require(&mut self, name: &str, members: impl IntoIterator<Item = String>) {
        self.required.entry(name.to_owned()).or_default().extend(members);
    }

    /// What `current` breaks of this interface. A removed item stands for all of its members.
    pub(super) fn breaks(&self, current: &Self) -> Breaks {
        let mut breaks = Breaks::new();
        let mut report =
            |name: &str, reason| breaks.entry(name.to_owned()).or_default().push(reason);
        let is_removed = |name| self.items.contains_key(name) && !current.items.contains_key(name);
        for (name, item) in &self.items {
            match current.items.get(name) {
                Some(now) => {
                    item.facts
                        .difference(&now.facts)
                        .for_each(|it| report(name, format!("was: {it}")));
                }
                None if is_removed(&item.parent) => {}
                None => report(name, "removed".to_owned()),
            }
        }
        for (name, before) in &self.required {
            for member in
                current.required.get(name).into_iter().flat_map(|it| it.difference(before))
            {
                report(member, format!("programs that use `{name}` must now supply or match it"));
            }
        }
        breaks
    }
}

/// Describes the breaks whose names aren't in backticks in an unreleased section of the changelog. That is a section
/// whose heading the `released` changelog lacks, so it may already have the next version's number.
pub(super) fn unannounced(breaks: &Breaks, changelog: &str, released: &str) -> Vec<String> {
    let is_released =
        |heading| released.lines().any(|line| line.strip_prefix("## ") == Some(heading));
    let sections = changelog.split("\n## ").skip(1);
    let unreleased = sections.take_while(|it| !it.lines().next().is_some_and(is_released));
    // A name may be wrapped.
    let section = unreleased.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
    let missing = breaks.iter().filter(|(name, _)| !section.contains(&format!("`{name}`")));
    missing.map(|(name, reasons)| format!("`{name}`: {}", reasons.join("; "))).collect()
}

/// Applies each replacement to the `released` text, and checks the names of the resulting breaks.
#[cfg(test)]
pub(super) fn assert_breaks(
    released: &str,
    read: impl Fn(&mut Surface, &str),
    cases: &[(&str, &str, &[&str])],
) {
    let surface = |text: &str| {
        let mut surface = Surface::default();
        read(&mut surface, text);
        surface
    };
    let before = surface(released);
    for (old, new, expected) in cases {
        assert!(released.contains(old), "{old}");
        let breaks = before.breaks(&surface(&released.replace(old, new)));
        assert_eq!(breaks.keys().collect::<Vec<_>>(), *expected, "{old} -> {new}: {breaks:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_name_in_the_unreleased_section_announces_a_break() {
        let breaks = Breaks::from([("tool init --old".to_owned(), vec!["removed".to_owned()])]);
        for (sections, is_announced) in [
            ("## Unreleased\n\n### Upgrade\n\n- Omit `tool init --old`.\n\n## 1.0\n", true),
            ("## Unreleased\n\n- Omit `tool init\n  --old`.\n", true),
            ("## 1.1\n\n- Omit `tool init --old`.\n\n## 1.0\n", true),
            ("## Unreleased\n\n- Omit `tool init --older` from `tool init`.\n", false),
            ("## Unreleased\n\n## 1.0\n\n- Added `tool init --old`.\n", false),
            ("## 1.0\n\n- Added `tool init --old`.\n", false),
        ] {
            let expected = (!is_announced).then_some("`tool init --old`: removed");
            let found = unannounced(
                &breaks,
                &format!("# Changelog\n\n{sections}"),
                "# Changelog\n\n## 1.0\n",
            );
            assert_eq!(found, expected.as_slice(), "{sections}");
        }
    }
}
