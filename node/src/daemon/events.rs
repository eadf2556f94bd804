//! Logs the events of the node and its cluster.

use std::collections::BTreeMap;

use netdb::{EventsError, KeyInfo, MemberState, Name, NetDb, NodeEvent, NodeId};

/// Logs events until the node stops.
pub(super) async fn log(db: NetDb) {
    let Ok(mut events) = db.events().await else { return };
    let mut names = BTreeMap::new();
    let mut key = primary_key(&db).await;
    loop {
        match events.next().await {
            // This event occurs at every step of a cluster key rotation. Log only the step that makes the new key the
            // primary key.
            Ok(NodeEvent::Keys) => {
                if let Some(new) = primary_key(&db).await
                    && key.as_ref().is_none_or(|old| old.id != new.id)
                {
                    tracing::info!(epoch = new.epoch, "cluster keys changed");
                    key = Some(new);
                }
            }
            Ok(event) => {
                if let NodeEvent::Member { node, .. } = &event
                    && !names.contains_key(node)
                    && let Ok(members) = db.members().await
                {
                    let members = members.into_iter();
                    names = members.filter_map(|m| Some((m.member.id, m.name?))).collect();
                }
                log_event(&event, &names);
            }
            Err(EventsError::Missed(missed)) => {
                tracing::debug!(
                    missed,
                    "some events were not logged because they arrived too quickly"
                );
            }
            Err(EventsError::Stopped(_)) => return,
        }
    }
}

async fn primary_key(db: &NetDb) -> Option<KeyInfo> {
    db.keys().await.ok()?.keys.into_iter().find(|key| key.primary)
}

fn log_event(event: &NodeEvent, names: &BTreeMap<NodeId, Name>) {
    let called = |node| names.get(node).map(ToString::to_string);
    match event {
        NodeEvent::Member { node, state: MemberState::Failed } => {
            tracing::warn!(name = called(node), %node, "host is down");
        }
        NodeEvent::Member { node, state } => {
            tracing::info!(name = called(node), %node, ?state, "host state changed");
        }
        NodeEvent::Synced(network) => tracing::info!(%network, "network synchronised"),
        // Both sides have the same node ID, so this node has been cloned. The `duplicates` module logs that, with
        // advice.
        NodeEvent::Conflict { nodes: [one, other], .. } if one == other => {}
        NodeEvent::Conflict { claimed, nodes: [one, other] } => {
            tracing::warn!(%one, %other, "two hosts are both using {claimed}; reconfigure one of them");
        }
        NodeEvent::Reborn(generation) => tracing::warn!(
            generation = generation.0,
            "the state directory was restored from an older copy; continuing with a new generation number"
        ),
        NodeEvent::Keys | NodeEvent::WatchReady(_) => {}
    }
}
