//! Incremental reconciliation. Only the links affected by a change are compared, so adding an endpoint stays
//! cheap on a host with hundreds of endpoints.

use alloc::collections::{BTreeMap, BTreeSet};

use super::{Plan, entries::ChangedEntries, plan};
use crate::{
    host::links::{Kind, LOOPBACK, Links, Mark, Netns, Seen, SeenLink, Wanted},
    records::LinkName,
};

/// The links whose desired state has changed, and the links that must be planned with them: all links in the
/// same sandboxes, both ends of each endpoint, and their bridges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    wanted: Wanted,
    names: BTreeMap<Netns, BTreeSet<LinkName>>,
    marks: BTreeSet<Mark>,
    entries: BTreeMap<(Netns, LinkName), ChangedEntries>,
}

impl Part {
    /// Collects the links affected by the change from `before` to `now`.
    pub fn new(before: &Wanted, now: &Wanted) -> Self {
        let (mut names, mut marks) = changed_links(before, now);
        let sandboxes = names.keys().filter(|at| at.is_sandbox()).filter_map(|at| now.get(at));
        marks.extend(sandboxes.flat_map(|links| links.values().map(|link| link.mark)));
        marks.insert(Mark::UNFINISHED);
        for (at, links) in now {
            if at.is_sandbox() && !names.contains_key(at) {
                continue;
            }
            for (name, link) in links.iter().filter(|(_, link)| marks.contains(&link.mark)) {
                let bridge = link.port_of.iter().map(|(bridge, _)| bridge);
                let own = names.entry(at.clone()).or_default();
                own.extend(bridge.chain([name]).cloned());
            }
        }
        // Include the loopback interface of every affected namespace.
        for names in names.values_mut() {
            names.extend(LinkName::new(LOOPBACK));
        }
        let mut entries = BTreeMap::new();
        let of = |(at, names): (&Netns, &BTreeSet<LinkName>)| {
            let links = now.get(at)?;
            let links = names.iter().filter_map(|name| {
                let mut link = links.get(name)?.clone();
                let was = before.get(at).and_then(|links| links.get(name));
                let changed = was.and_then(|was| ChangedEntries::narrow(at, was, &mut link));
                entries.extend(changed.map(|it| ((at.clone(), name.clone()), it)));
                Some((name.clone(), link))
            });
            Some((at.clone(), links.collect()))
        };
        Self { wanted: names.iter().filter_map(of).collect(), names, marks, entries }
    }

    /// Returns the same actions as a full comparison, provided that all other links are already in the
    /// desired state.
    pub fn plan(&self, seen: &Seen) -> Plan {
        let of = |(at, names): (&Netns, &BTreeSet<LinkName>)| {
            let links = seen.get(at)?;
            if !matches!(at, Netns::Sandbox(_)) {
                let links = names.iter().filter_map(|name| {
                    let (link, changed) =
                        (links.get(name)?, self.entries.get(&(at.clone(), name.clone())));
                    Some((name.clone(), changed.map_or_else(|| link.clone(), |it| it.select(link))))
                });
                return Some((at.clone(), links.collect()));
            }
            // In a sandbox, compare only the links of the affected endpoints and the links that netnode doesn't manage.
            // Skip netnode's other links, which a container runtime may have moved into the sandbox since it was last
            // read.
            let is_of = |link: &SeenLink| link.mark.is_none_or(|mark| self.marks.contains(&mark));
            let links = links.iter().filter(|(_, link)| is_of(link));
            Some((at.clone(), links.map(|(name, link)| (name.clone(), link.clone())).collect()))
        };
        plan(&self.wanted, &self.names.iter().filter_map(of).collect())
    }
}

/// Returns the names of the links that differ between `before` and `now`, by namespace, and the ownership marks of
/// those links. The map also has an entry for each namespace that was added or removed, or that holds the veth peer of
/// a changed link.
fn changed_links(
    before: &Wanted,
    now: &Wanted,
) -> (BTreeMap<Netns, BTreeSet<LinkName>>, BTreeSet<Mark>) {
    let mut names: BTreeMap<Netns, BTreeSet<LinkName>> = BTreeMap::new();
    let mut marks = BTreeSet::new();
    let none = Links::new();
    for (at, was, is) in now.changes_since(before) {
        let differ = is.unwrap_or(&none).differences(was.unwrap_or(&none));
        if differ.is_empty() && was.is_some() == is.is_some() {
            continue;
        }
        names
            .entry(at.clone())
            .or_default()
            .extend(differ.iter().map(|(name, ..)| (*name).clone()));
        for link in differ.into_iter().flat_map(|(_, was, is)| [was, is]).flatten() {
            marks.insert(link.mark);
            if let Kind::Veth { peer_at, .. } = &link.kind {
                names.entry(peer_at.clone()).or_default();
            }
        }
    }
    (names, marks)
}
