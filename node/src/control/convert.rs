//! Converts `netdb` types to API types.

use std::time::Duration;

use netdb::{
    CLUSTER_NETWORK, DeleteReason, Entry, Event, EventKind, KeysInfo, Lifetime, MemberInfo,
    MemberState, NetworkInfo, NodeId, Operation, OwnerState, RotationStep,
};
use netnode_api::{Payload, keys, node, rows};

use super::{Control, describe, names::Names};
use crate::observe::journal::is_docker_request;

/// The table of join tokens. Its values are secret, so API responses omit them.
const SECRET_TABLE: &str = "_tokens";

/// The context needed to convert rows and row events to API types.
pub(super) struct RowConverter<'a> {
    pub(super) control: &'a Control,
    pub(super) names: &'a Names,
    /// Cluster time, in microseconds since the Unix epoch.
    pub(super) now_us: u64,
}

impl RowConverter<'_> {
    pub(super) fn row(&self, network: &str, entry: &Entry, state: OwnerState) -> rows::Row {
        let owner = (entry.row.lifetime == Lifetime::Owner).then_some(entry.row.owner);
        let describe = || describe::fields(self.control, self.names, network, entry);
        rows::Row {
            network: network.to_owned(),
            table: entry.row.table.to_string(),
            lifetime: lifetime_to_api(entry.row.lifetime),
            key: Payload::from(&*entry.row.key),
            value: value_to_api(network, entry),
            // The Docker plugin decodes the values itself.
            decoded: if is_docker_request() { None } else { describe() },
            owner: owner.map(|owner| owner.to_string()),
            owner_name: owner.and_then(|owner| self.names.of(owner).map(ToOwned::to_owned)),
            dot: dot_to_api(entry.dot),
            stamp_us: entry.at,
            age_ms: self.now_us.saturating_sub(entry.at) / 1000,
            state: row_state(state),
        }
    }

    pub(super) fn event(&self, event: &Event) -> rows::WatchEvent {
        let row =
            |entry: &Entry| Box::new(self.row(event.network.as_str(), entry, event.owner_state));
        match &event.kind {
            EventKind::Created { new } => rows::WatchEvent::Created { row: row(new) },
            EventKind::Updated { old, new } => {
                let value = value_to_api(event.network.as_str(), old);
                let old = rows::Old { value, dot: dot_to_api(old.dot), stamp_us: old.at };
                rows::WatchEvent::Updated { row: row(new), old }
            }
            EventKind::Deleted { old, reason } => {
                rows::WatchEvent::Deleted { row: row(old), reason: delete_reason(*reason) }
            }
            EventKind::SnapshotEnd => rows::WatchEvent::Snapshot,
        }
    }
}

fn value_to_api(network: &str, entry: &Entry) -> Payload {
    let secret = network == CLUSTER_NETWORK && &*entry.row.table == SECRET_TABLE;
    let bytes = entry.value.as_deref().filter(|_| !secret);
    Payload::from(bytes.unwrap_or_default())
}

pub(super) fn dot_to_api(dot: netdb::Dot) -> rows::Dot {
    rows::Dot {
        node: dot.writer.node.to_string(),
        generation: dot.writer.generation.0,
        attachment: dot.writer.attachment,
        sequence: dot.sequence,
    }
}

pub(super) fn lifetime_to_api(lifetime: Lifetime) -> rows::Lifetime {
    match lifetime {
        Lifetime::Owner => rows::Lifetime::Owner,
        Lifetime::Cluster => rows::Lifetime::Cluster,
    }
}

pub(super) fn operation_from_api(operation: rows::Operation) -> Operation {
    match operation {
        rows::Operation::Create => Operation::Create,
        rows::Operation::Update => Operation::Update,
        rows::Operation::Upsert => Operation::Upsert,
        rows::Operation::Delete => Operation::Delete,
    }
}

pub(super) fn lifetime_from_api(lifetime: rows::Lifetime) -> Lifetime {
    match lifetime {
        rows::Lifetime::Owner => Lifetime::Owner,
        rows::Lifetime::Cluster => Lifetime::Cluster,
    }
}

pub(super) fn row_state(state: OwnerState) -> rows::RowState {
    match state {
        OwnerState::Alive => rows::RowState::Alive,
        OwnerState::Suspect => rows::RowState::Suspect,
        OwnerState::Restarting => rows::RowState::Restarting,
        OwnerState::Failed => rows::RowState::Failed,
    }
}

fn delete_reason(reason: DeleteReason) -> rows::DeleteReason {
    match reason {
        DeleteReason::Deleted => rows::DeleteReason::Deleted,
        DeleteReason::OwnerFailed => rows::DeleteReason::OwnerFailed,
        DeleteReason::OwnerLeft => rows::DeleteReason::OwnerLeft,
        DeleteReason::Detached => rows::DeleteReason::Detached,
    }
}

pub(super) fn member_state(state: MemberState) -> node::MemberState {
    match state {
        MemberState::Alive => node::MemberState::Alive,
        MemberState::Suspect => node::MemberState::Suspect,
        MemberState::Restarting => node::MemberState::Restarting,
        MemberState::Failed => node::MemberState::Failed,
        MemberState::Left => node::MemberState::Left,
    }
}

pub(super) fn member(info: &MemberInfo, this: NodeId) -> node::Member {
    node::Member {
        id: info.member.id.to_string(),
        name: info.name.as_ref().map(ToString::to_string),
        address: info.member.addr.to_string(),
        route: None,
        way: None,
        state: member_state(info.state),
        generation: info.member.generation.0,
        rtt_us: info.rtt.map(micros),
        conflict: info.conflict,
        is_self: info.member.id == this,
        shut_down_us: None,
    }
}

pub(super) fn scope(info: &NetworkInfo) -> node::Scope {
    node::Scope {
        name: info.name.to_string(),
        synced: info.synced && info.aside == 0,
        entries: info.entries,
        bytes: info.bytes,
        tombstones: info.tombstones,
        aside: info.aside,
        hash: format!("{:016x}", info.hash),
        peers: info.peers,
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

pub(super) fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn keys(info: &KeysInfo) -> keys::Keys {
    let mut keys: Vec<_> = info
        .keys
        .iter()
        .map(|key| keys::Key {
            id: key.id.to_string(),
            epoch: key.epoch,
            primary: key.primary,
            held_by: key.held_by,
        })
        .collect();
    keys.sort_by_key(|key| (!key.primary, std::cmp::Reverse(key.epoch)));
    keys::Keys {
        keys,
        rotation: rotation_to_api(&info.rotation),
        live: info.live,
        stragglers: Vec::new(),
    }
}

fn rotation_to_api(step: &RotationStep) -> keys::Rotation {
    let to_api = |key: &dyn ToString, waiting_for: &[NodeId]| keys::RotationStep {
        key: key.to_string(),
        waiting_for: waiting_for.iter().map(ToString::to_string).collect(),
    };
    match step {
        RotationStep::Idle => keys::Rotation::Idle,
        RotationStep::Installing { key, waiting_for } => {
            keys::Rotation::Installing(to_api(key, waiting_for))
        }
        RotationStep::Using { key, waiting_for } => keys::Rotation::Using(to_api(key, waiting_for)),
        RotationStep::Removing { key, waiting_for } => {
            keys::Rotation::Removing(to_api(key, waiting_for))
        }
    }
}
