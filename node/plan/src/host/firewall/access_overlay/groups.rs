//! Encodes policy groups, and lists of groups, as keys for the nftables `members` sets.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    sync::Arc,
    vec::Vec,
};

use sha2::{Digest, Sha256};

use crate::{
    access::Group,
    host::firewall::{LINK_NAME, render::encode_link_name},
};

/// The client groups (services, endpoints or Compose projects) that an endpoint's ingress rules allow on the same
/// ports. The nftables `members` set pairs the list's key with the address of every member, so checking a client takes
/// one lookup, however many groups the list has.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupList {
    /// The list's key in the nftables `members` sets, derived only from its groups. A list with a single group uses
    /// that group's own key.
    pub(super) key: Vec<u8>,
    groups: Arc<BTreeSet<Vec<u8>>>,
}

/// Lists of policy groups, indexed by their keys in the nftables `members` sets.
pub(super) type Lists<'a> = BTreeMap<&'a [u8], &'a GroupList>;

impl GroupList {
    /// Creates a list. The order of the groups doesn't matter.
    pub fn new<'a>(groups: impl IntoIterator<Item = &'a Group>) -> Self {
        let mut keys = BTreeSet::new();
        keys.extend(groups.into_iter().map(encode_group));
        let key = match keys.first() {
            Some(only) if keys.len() == 1 => only.clone(),
            _ => hashed_key(b'+', &keys.iter().flatten().copied().collect::<Vec<u8>>()),
        };
        Self { key, groups: Arc::new(keys) }
    }

    /// Whether the list has the group with this key.
    pub(super) fn contains(&self, group: &[u8]) -> bool {
        self.groups.contains(group)
    }

    /// Whether the list has several groups, and therefore needs a key of its own.
    pub(super) fn is_union(&self) -> bool {
        self.groups.len() > 1
    }
}

/// Encodes a policy group as a set key in the format of an interface name, because nftables sets have no other string
/// type. A name that doesn't fit is hashed.
pub(super) fn encode_group(group: &Group) -> Vec<u8> {
    let text = match group {
        Group::Name(name) => format!("={name}"),
        Group::Project(project) => format!("@{project}"),
    };
    if text.len() < LINK_NAME && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return encode_link_name(&text);
    }
    hashed_key(b'#', text.as_bytes())
}

/// Builds a printable set key from `prefix` and 84 bits of the SHA-256 hash of `content`.
fn hashed_key(prefix: u8, content: &[u8]) -> Vec<u8> {
    let hash = Sha256::digest(content).into_iter().take(LINK_NAME - 2).map(|byte| b'0' + byte % 64);
    core::iter::once(prefix).chain(hash).chain([0]).collect()
}
