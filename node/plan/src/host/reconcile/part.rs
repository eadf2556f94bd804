//! The part of a comparison that a change is about: on a host with hundreds of endpoints, one more costs what it costs
//! on any other.

use alloc::collections::{BTreeMap, BTreeSet};

use super::{Plan, plan};
use crate::{
    host::links::{LOOPBACK, Link, Links, Mark, Netns, Seen, SeenLink, Wanted},
    records::LinkName,
};

/// The links that are wanted otherwise than before, and those that are planned together with them: all of their
/// sandboxes, both ends of each endpoint, and their bridges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    wanted: Wanted,
    names: BTreeMap<Netns, BTreeSet<LinkName>>,
    marks: BTreeSet<Mark>,
}

impl Part {
    /// What a change of the wanted links is about.
    pub fn new(before: &Wanted, now: &Wanted) -> Self {
        let (mut names, mut marks) = changed(before, now);
        let of_sandboxes = now.iter().filter(|(at, links)| {
            matches!(at, Netns::Sandbox(_)) && links.values().any(|link| marks.contains(&link.mark))
        });
        let beside: BTreeSet<Mark> =
            of_sandboxes.flat_map(|(_, links)| links.values().map(|link| link.mark)).collect();
        marks.extend(beside.into_iter().chain([Mark::UNFINISHED]));
        for (at, links) in now {
            for (name, link) in links.iter().filter(|(_, link)| marks.contains(&link.mark)) {
                let bridge = link.port_of.iter().map(|(bridge, _)| bridge);
                let own = names.entry(at.clone()).or_default();
                own.extend(bridge.chain([name]).cloned());
            }
        }
        // Loopback is planned for with the rest of its namespace.
        for names in names.values_mut() {
            names.extend(LinkName::new(LOOPBACK));
        }
        let of = |(at, names): (&Netns, &BTreeSet<LinkName>)| {
            Some((at.clone(), now.get(at)?.filtered(|name, _| names.contains(name))))
        };
        Self { wanted: names.iter().filter_map(of).collect(), names, marks }
    }

    /// The same steps as for all links, if all others are as they are wanted.
    pub fn plan(&self, seen: &Seen) -> Plan {
        let of = |(at, names): (&Netns, &BTreeSet<LinkName>)| {
            let links = seen.get(at)?;
            if !matches!(at, Netns::Sandbox(_)) {
                return Some((at.clone(), some(links, names)));
            }
            // It may have been read anew. What else of ours is there a container runtime has moved.
            let is_of = |link: &SeenLink| link.mark.is_none_or(|mark| self.marks.contains(&mark));
            let links = links.iter().filter(|(_, link)| is_of(link));
            Some((at.clone(), links.map(|(name, link)| (name.clone(), link.clone())).collect()))
        };
        plan(&self.wanted, &self.names.iter().filter_map(of).collect())
    }
}

/// The links that differ and their marks, and the namespaces that come or go.
fn changed(before: &Wanted, now: &Wanted) -> (BTreeMap<Netns, BTreeSet<LinkName>>, BTreeSet<Mark>) {
    let (mut names, mut marks) = (BTreeMap::new(), BTreeSet::new());
    let none = Links::new();
    for (at, was, is) in now.changes_since(before) {
        let differ = is.unwrap_or(&none).differences(was.unwrap_or(&none));
        if differ.is_empty() && was.is_some() == is.is_some() {
            continue;
        }
        let names: &mut BTreeSet<LinkName> = names.entry(at.clone()).or_default();
        for (name, was, is) in differ {
            names.insert(name.clone());
            marks.extend([was, is].into_iter().flatten().map(|link: &Link| link.mark));
        }
    }
    (names, marks)
}

fn some<T: Clone>(
    links: &BTreeMap<LinkName, T>,
    names: &BTreeSet<LinkName>,
) -> BTreeMap<LinkName, T> {
    names.iter().filter_map(|name| Some((name.clone(), links.get(name)?.clone()))).collect()
}
