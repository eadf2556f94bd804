//! Logs the events of the node and its cluster.

use std::collections::BTreeMap;

use netdb::{EventsError, MemberState, Name, NetDb, NodeEvent, NodeId};

/// Logs events until the node stops.
pub(super) async fn log(db: NetDb) {
    let Ok(mut events) = db.events().await else { return };
    let mut names = BTreeMap::new();
    loop {
        match events.next().await {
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
        NodeEvent::Keys => tracing::info!("cluster keys changed"),
        // This is a duplicate of this node, which the `duplicates` module logs with advice.
        NodeEvent::Conflict { nodes: [one, other], .. } if one == other => {}
        NodeEvent::Conflict { claimed, nodes: [one, other] } => {
            tracing::warn!(%one, %other, "two hosts are both using {claimed}; reconfigure one of them");
        }
        NodeEvent::Reborn(generation) => tracing::warn!(
            generation = generation.0,
            "the state directory was restored from an older copy; continuing with a new generation number"
        ),
        NodeEvent::WatchReady(_) => {}
    }
}
