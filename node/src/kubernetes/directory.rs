//! The directory in which nodes find their cluster: a Secret with one entry per node. This module makes the
//! decisions, and performs no I/O.
//!
//! A node may create a cluster only if no other node can have one. Timeouts must never decide this, because a
//! node can be switched off for any length of time. An entry counts until its own node replaces it, or the
//! node is deleted from Kubernetes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Default)]
pub(super) struct Directory {
    /// The Secret's resource version, for conditional writes.
    pub(super) version: String,
    pub(super) entries: BTreeMap<String, Entry>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub(super) enum Entry {
    /// The node has claimed the right to create the cluster, and may have done so.
    Creating,
    /// Other nodes can join through this node.
    Member(Member),
    /// The node has lost its state directory, or its Node object was deleted. `host` is its former netnode ID, whose
    /// address ranges it takes over when it joins `cluster` again.
    Reinstalled { cluster: String, host: String },
    /// The entry is damaged or from a newer release, so the node may have a cluster.
    #[serde(other)]
    Unknown,
}

/// The details that other nodes need to join the cluster through one member. Each member publishes its own join token,
/// so an outdated token affects only joins through that member.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) cluster: String,
    pub(super) host: String,
    pub(super) address: String,
    pub(super) token: String,
}

/// The next step of a node that belongs to no cluster.
#[derive(PartialEq, Eq)]
pub(super) enum Step<'a> {
    /// Replace this node's entry in the Secret, which says that it has or is creating a cluster, so that other nodes
    /// stop waiting for it.
    Retract(Option<Entry>),
    /// Write [`Entry::Creating`] if the directory is unchanged, and then create the cluster.
    Create,
    /// Join through this node, or wait for it if it is not a member yet.
    Contact(&'a str, Option<&'a Member>),
}

impl Directory {
    /// Decides what `node` does next. Successive attempts contact different nodes.
    pub(super) fn next_step(&self, node: &str, attempt: usize) -> Step<'_> {
        let others: Vec<_> = self.others(node).collect();
        let contact = attempt.checked_rem(others.len()).and_then(|index| others.get(index));
        match (self.entries.get(node).cloned(), contact) {
            (_, None) => Step::Create,
            (Some(own @ (Entry::Member(_) | Entry::Creating | Entry::Unknown)), _) => {
                Step::Retract(own.retracted())
            }
            (_, Some((other, entry))) => Step::Contact(other, entry.member()),
        }
    }

    /// Returns the netnode host ID that the Kubernetes node `node` had in `cluster` before it lost its state.
    pub(super) fn predecessor(&self, node: &str, cluster: &str) -> Option<&str> {
        match self.entries.get(node)? {
            Entry::Reinstalled { cluster: former, host } if former == cluster => Some(host),
            _ => None,
        }
    }

    /// Returns a member of another cluster, if fewer than half of the listed members belong to `cluster`. One stray
    /// entry must not put all other nodes at fault.
    pub(super) fn outnumbering_node(&self, node: &str, cluster: &str) -> Option<&str> {
        let members = self.entries.values().filter_map(Entry::member);
        let own = members.filter(|it| it.cluster == cluster).count();
        let mut foreign = self.other_members(node).filter(|(_, it)| it.cluster != cluster);
        foreign.nth(own).map(|(other, _)| other)
    }

    /// Returns the members other than `node`.
    pub(super) fn other_members(&self, node: &str) -> impl Iterator<Item = (&str, &Member)> {
        self.others(node).filter_map(|(other, entry)| Some((other, entry.member()?)))
    }

    /// Returns the nodes other than `node` that may have a cluster.
    fn others<'a>(&'a self, node: &str) -> impl Iterator<Item = (&'a str, &'a Entry)> {
        let all = self.entries.iter().map(|(other, entry)| (other.as_str(), entry));
        all.filter(move |(other, entry)| {
            *other != node && !matches!(entry, Entry::Reinstalled { .. })
        })
    }
}

impl Entry {
    /// The IDs of the netnode cluster and host that the entry refers to, even if they predate a reinstallation.
    pub(super) fn host(&self) -> Option<(&str, &str)> {
        match self {
            Self::Member(Member { cluster, host, .. }) | Self::Reinstalled { cluster, host } => {
                Some((cluster, host))
            }
            Self::Creating | Self::Unknown => None,
        }
    }

    /// Returns the entry that a node writes in place of this entry after it has lost its state directory. The new entry
    /// doesn't make other nodes wait for the node, but still records its former host ID.
    pub(super) fn retracted(&self) -> Option<Self> {
        self.host().map(|(cluster, host)| Self::Reinstalled {
            cluster: cluster.to_owned(),
            host: host.to_owned(),
        })
    }

    pub(super) fn member(&self) -> Option<&Member> {
        if let Self::Member(member) = self { Some(member) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(host: &str) -> Entry {
        let (cluster, host) = ("blue".to_owned(), host.to_owned());
        Entry::Member(Member { cluster, host, address: String::new(), token: String::new() })
    }

    fn directory<const N: usize>(entries: [(&str, Entry); N]) -> Directory {
        let entries = entries.map(|(node, entry)| (node.to_owned(), entry)).into();
        Directory { entries, ..Directory::default() }
    }

    #[test]
    fn interrupted_cluster_creation_is_resumed_only_by_the_node_that_started_it() {
        assert!(directory([]).next_step("a", 0) == Step::Create);
        let claimed = directory([("a", Entry::Creating)]);
        assert!(claimed.next_step("a", 0) == Step::Create);
        assert!(claimed.next_step("b", 0) == Step::Contact("a", None));
    }

    #[test]
    fn a_node_withdraws_its_claim_to_create_a_cluster_if_one_already_exists() {
        let both = directory([("a", Entry::Creating), ("b", member("2"))]);
        assert!(both.next_step("a", 0) == Step::Retract(None));
    }

    #[test]
    fn successive_join_attempts_contact_different_members() {
        let both = directory([("a", member("1")), ("b", member("2"))]);
        for (attempt, node) in ["a", "b", "a"].into_iter().enumerate() {
            assert!(
                both.next_step("c", attempt) == Step::Contact(node, both.entries[node].member())
            );
        }
    }

    #[test]
    fn a_new_cluster_is_created_only_after_every_member_has_lost_its_state() {
        let mut both = directory([("a", member("1")), ("b", member("2"))]);
        let Step::Retract(Some(entry)) = both.next_step("a", 0) else {
            panic!("a is still listed")
        };
        both.entries.insert("a".to_owned(), entry);
        assert!(matches!(both.next_step("a", 0), Step::Contact("b", Some(_))));
        assert!(both.next_step("b", 0) == Step::Create);
        assert_eq!(both.predecessor("a", "blue"), Some("1"));
        assert_eq!(both.predecessor("a", "green"), None);
    }

    #[test]
    fn an_unreadable_entry_from_a_newer_release_prevents_creating_a_second_cluster() {
        let entry = serde_json::from_str(r#"{"state":"moving","to":"b"}"#).unwrap();
        assert!(directory([("a", entry)]).next_step("b", 0) == Step::Contact("a", None));
    }
}
