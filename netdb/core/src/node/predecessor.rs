//! Finding the old node that a reinstalled host replaces. It is resolved before the join, since a wrong
//! name can't be corrected once the node is a member.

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

use super::{Adopted, JoinRejected, Node};
use crate::records::{self, AdmittedRecord};

/// The most names listed in an error.
const MAX_LISTED: usize = 32;

/// A question sent in place of a join request. A join request begins with the joiner's name; this one's
/// is empty, so members of older releases refuse it as malformed and admit no node.
#[derive(Debug, Serialize, Deserialize)]
struct Question {
    no_name: String,
    old: String,
}

/// A node that may be meant.
#[derive(Clone, Debug)]
struct Candidate {
    node: NodeId,
    names: Vec<Name>,
    is_up: bool,
    generation: Generation,
}

/// Why no predecessor was found. Joiners of older releases decode it: it gets no new variant.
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
        /// The given text.
        old: String,
        /// The number of matching ids.
        count: u32,
    },
}

impl Node {
    /// The question that a joiner sends to find the node it replaces.
    pub fn predecessor_request(old: &str) -> Vec<u8> {
        codec::encode(&Question { no_name: String::new(), old: old.to_string() })
    }

    /// Decodes the answer to that question.
    ///
    /// # Errors
    /// It does not decode.
    pub fn predecessor_answer(
        answer: &[u8],
    ) -> Result<Result<NodeId, NoPredecessor>, JoinRejected> {
        codec::decode(answer).map_err(|_| JoinRejected)
    }

    /// The answer, if `request` is such a question. The asking node is never the answer: it may have
    /// the same name, and be admitted already by a join that was interrupted.
    pub(super) fn answer_predecessor(&self, asker: NodeId, request: &[u8]) -> Option<Vec<u8>> {
        let Question { no_name, old } = codec::decode(request).ok()?;
        let mut candidates = self.candidates();
        candidates.retain(|one| one.node != asker);
        no_name.is_empty().then(|| codec::encode(&find(&candidates, &old)))
    }

    fn candidates(&self) -> Vec<Candidate> {
        let mut all = BTreeMap::new();
        for record in self.record_rows(records::ADMITTED) {
            let record = record.value.as_ref().and_then(|value| records::decode(value).ok());
            let record: Option<AdmittedRecord> = record;
            if let Some(record) = record.filter(|record| record.admitted) {
                let candidate = admitted(&record);
                all.insert(candidate.node, candidate);
            }
        }
        for (node, presence) in self.presences.iter() {
            let (is_up, generation) = (presence.is_up(), presence.member.generation);
            // The current name counts, not the one at the time of joining.
            let name = presence.record.as_ref().map(|(_, record)| record.name.clone());
            let known = all.remove(node).map(|known: Candidate| known.names);
            let names = name.map(|name| Vec::from([name])).or(known).unwrap_or_default();
            all.insert(*node, Candidate { node: *node, names, is_up, generation });
        }
        all.into_values().collect()
    }
}

impl Adopted {
    /// Finds the predecessor among the nodes in the welcome, for members that don't know the question.
    ///
    /// # Errors
    /// See [`NoPredecessor`].
    pub fn predecessor(&self, old: &str) -> Result<NodeId, NoPredecessor> {
        let candidates: Vec<Candidate> = self.admitted.iter().map(admitted).collect();
        find(&candidates, old)
    }
}

fn admitted(record: &AdmittedRecord) -> Candidate {
    let (node, names) = (record.identity.node_id(), Vec::from([record.name.clone()]));
    Candidate { node, names, is_up: false, generation: Generation(0) }
}

/// The node with this id or name, or the only id that begins with the text. Of several with one name,
/// the latest that ran: a host may have been reinstalled more than once. One that is up is never meant, or a mistyped name
/// would wait for the next failure of a host that is well.
fn find(all: &[Candidate], old: &str) -> Result<NodeId, NoPredecessor> {
    let unknown = || NoPredecessor::Unknown { old: old.to_string(), members: listed(all) };
    let down = || all.iter().filter(|one| !one.is_up);
    let id: Option<NodeId> = old.parse().ok();
    let named = |one: &&Candidate| one.names.iter().any(|name| name.as_str() == old);
    // Its failure may not have been noticed yet, and then an older node of the name is not meant either.
    let is_up = all.iter().any(|one| one.is_up && named(&one));
    let last = down().filter(named).filter(|_| !is_up).max_by_key(|one| one.generation);
    if let Some(found) = down().find(|one| Some(one.node) == id).or(last) {
        return Ok(found.node);
    }
    if all.iter().any(|one| named(&one)) {
        return Err(unknown());
    }
    let start = old.to_lowercase();
    let begins = |one: &&Candidate| !old.is_empty() && one.node.to_string().starts_with(&start);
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

fn listed(all: &[Candidate]) -> String {
    let mut is_up = BTreeMap::<&Name, bool>::new();
    for one in all {
        one.names.iter().for_each(|name| *is_up.entry(name).or_default() |= one.is_up);
    }
    let told = |(name, is_up)| alloc::format!("{name}{}", if is_up { " (up)" } else { "" });
    let mut names: Vec<String> = is_up.into_iter().map(told).collect();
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
    fn the_last_that_ran_under_a_name_is_meant() {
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
    fn the_question_is_no_request_to_join() {
        let request = Node::predecessor_request("b");
        assert!(codec::decode::<Name>(&request[..1]).is_err(), "older members refuse it");
    }
}
