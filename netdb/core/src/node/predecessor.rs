//! Finds the old node (the *predecessor*) that a reinstalled host replaces. The lookup happens before the join, because
//! a wrong name can't be corrected once the new node is a member.

use alloc::{
    collections::BTreeMap,
    string::{String, ToString},
    vec::Vec,
};

use netdb_gossip_core::{
    codec,
    identity::{Generation, Name, NodeId},
};
use serde::{Deserialize, Serialize};

use super::{membership::Membership, store::Store};
use crate::records::{self, AdmittedRecord};

/// The maximum number of names listed in an error.
const MAX_LISTED: usize = 32;

/// A request to look up the old node that a reinstalled host replaces, sent in place of a join request. A join request
/// begins with the joining node's name. That field is empty here, so the two requests can't be confused.
#[derive(Debug, Serialize, Deserialize)]
struct PredecessorRequest {
    no_name: String,
    old: String,
}

/// A member that could be the old node that a reinstalled host replaces.
#[derive(Clone, Debug)]
struct Candidate {
    node: NodeId,
    names: Vec<Name>,
    is_up: bool,
    generation: Generation,
}

/// Why no predecessor was found. This type is sent to the joining node, so a new variant needs a protocol version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NoPredecessor {
    /// No member that is down has this name or id.
    #[error("no host named {old} is down; the cluster's hosts are {members}")]
    Unknown {
        /// The given name or id.
        old: String,
        /// Names of members, and which of them are up.
        members: String,
    },
    /// Several ids begin with the given text.
    #[error("{old} matches {count} hosts; specify the full host ID")]
    Ambiguous {
        /// The ambiguous ID prefix.
        old: String,
        /// The number of matching ids.
        count: u32,
    },
}

/// If `request` is a lookup of the old node that a reinstalled host replaces, returns the encoded response. The
/// requester itself never matches, although an interrupted join may already have admitted it under the same name.
pub(crate) fn answer_predecessor(
    members: &Membership,
    store: &Store,
    asker: NodeId,
    request: &[u8],
) -> Option<Vec<u8>> {
    let PredecessorRequest { no_name, old } = codec::decode(request).ok()?;
    let mut candidates = candidates(members, store);
    candidates.retain(|candidate| candidate.node != asker);
    no_name.is_empty().then(|| codec::encode(&find(&candidates, &old)))
}

fn candidates(members: &Membership, store: &Store) -> Vec<Candidate> {
    let mut all = BTreeMap::new();
    for record in store.record_rows(records::ADMITTED) {
        let record = record.value.as_ref().and_then(|value| records::decode(value).ok());
        let record: Option<AdmittedRecord> = record;
        if let Some(record) = record.filter(|record| record.admitted) {
            let candidate = admitted(&record);
            all.insert(candidate.node, candidate);
        }
    }
    for (node, presence) in members.presences().iter() {
        let (is_up, generation) = (presence.is_up(), presence.member.generation);
        // Match on the node's current name if it is known, instead of the name under which the node joined.
        let name = presence.record.as_ref().map(|(_, record)| record.name.clone());
        let known = all.remove(node).map(|known: Candidate| known.names);
        let names = name.map(|name| Vec::from([name])).or(known).unwrap_or_default();
        all.insert(*node, Candidate { node: *node, names, is_up, generation });
    }
    all.into_values().collect()
}

/// Encodes a lookup of the node with the name or ID `old`.
pub(super) fn encode_request(old: &str) -> Vec<u8> {
    codec::encode(&PredecessorRequest { no_name: String::new(), old: old.to_string() })
}

fn admitted(record: &AdmittedRecord) -> Candidate {
    let (node, names) = (record.identity.node_id(), Vec::from([record.name.clone()]));
    Candidate { node, names, is_up: false, generation: Generation(0) }
}

/// Finds a node by ID, name or unique ID prefix. Of several nodes with one name, the latest wins, because a
/// host may have been reinstalled repeatedly. A live node never matches, or a mistyped name would replace a
/// healthy host at its next failure.
fn find(all: &[Candidate], old: &str) -> Result<NodeId, NoPredecessor> {
    let unknown = || NoPredecessor::Unknown { old: old.to_string(), members: format_names(all) };
    let down = || all.iter().filter(|candidate| !candidate.is_up);
    let id: Option<NodeId> = old.parse().ok();
    let named = |candidate: &&Candidate| candidate.names.iter().any(|name| name.as_str() == old);
    // If a node with this name appears to be up, match no node by name. That node may be the one to replace, with its
    // failure not detected yet, so an older node with the same name must not be chosen instead.
    let is_up = all.iter().any(|candidate| candidate.is_up && named(&candidate));
    let last = down().filter(named).filter(|_| !is_up).max_by_key(|candidate| candidate.generation);
    if let Some(found) = down().find(|candidate| Some(candidate.node) == id).or(last) {
        return Ok(found.node);
    }
    if all.iter().any(|candidate| named(&candidate)) {
        return Err(unknown());
    }
    let start = old.to_lowercase();
    let begins =
        |candidate: &&Candidate| !old.is_empty() && candidate.node.to_string().starts_with(&start);
    let found: Vec<&Candidate> = all.iter().filter(begins).collect();
    match found.as_slice() {
        [only] if !only.is_up => Ok(only.node),
        [] | [_] => Err(unknown()),
        several => {
            let count = u32::try_from(several.len()).unwrap_or(u32::MAX);
            Err(NoPredecessor::Ambiguous { old: old.to_string(), count })
        }
    }
}

fn format_names(all: &[Candidate]) -> String {
    let mut is_up = BTreeMap::<&Name, bool>::new();
    for candidate in all {
        candidate.names.iter().for_each(|name| *is_up.entry(name).or_default() |= candidate.is_up);
    }
    let label = |(name, is_up)| alloc::format!("{name}{}", if is_up { " (up)" } else { "" });
    let mut names: Vec<String> = is_up.into_iter().map(label).collect();
    let more = names.len().saturating_sub(MAX_LISTED);
    names.truncate(MAX_LISTED);
    let names = names.join(", ");
    if more > 0 { alloc::format!("{names} and {more} more") } else { names }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(id: u8, name: &str, is_up: bool, generation: u64) -> Candidate {
        let names = Vec::from([Name::new(name).unwrap()]);
        Candidate { node: NodeId([id; 16]), names, is_up, generation: Generation(generation) }
    }

    #[test]
    fn looking_up_a_host_to_replace_finds_the_newest_node_with_that_name_only_if_it_is_down() {
        let all = [
            candidate(0x11, "a", true, 9),
            candidate(0x12, "b", false, 1),
            candidate(0x13, "b", false, 2),
            candidate(0x14, "b", true, 3),
        ];
        assert_eq!(find(&all[..3], "b"), Ok(NodeId([0x13; 16])));
        assert_eq!(find(&all, "12"), Ok(NodeId([0x12; 16])));
        let ambiguous = NoPredecessor::Ambiguous { old: "1".into(), count: 4 };
        assert_eq!(find(&all, "1"), Err(ambiguous));
        for unknown in ["nosuch", "", &"15".repeat(16), "a", "b", "11", &"14".repeat(16)] {
            let error = find(&all, unknown).unwrap_err().to_string();
            assert!(error.ends_with("hosts are a (up), b (up)"), "{error}");
        }
    }

    #[test]
    fn a_lookup_of_the_node_to_replace_cannot_be_mistaken_for_a_join_request() {
        let request = encode_request("b");
        assert!(codec::decode::<Name>(&request[..1]).is_err());
    }
}
