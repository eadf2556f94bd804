//! Exchanges WireGuard announcements over TCP between a joining host and a member, before admission.
//!
//! The joiner fetches the members' announcements, checks that it can create the interface, and submits its
//! own announcement. A host that cannot use WireGuard is therefore never admitted, and an admitted host is
//! already a peer when it starts.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use netdb::{Attempts, JoinError, Joiner, JoinerQuestion, JoinerQuestions, NodeId, Rejoiner};
use netnode_kernel::{Uplinks, uplinks};
use netnode_plan::wireguard::{
    Announcement, DEFAULT_PORT, Directory, Keys, Stage, Unencrypted, is_public,
};
use netnode_runtime::tasks::spawn_blocking;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{
    Host, WireGuard,
    store::{PeerName, Row, StoredState, UnderlayInfo},
};
use crate::{
    Failure,
    cluster::{clock::local_time_s, contacts::ResolvedPeer},
    settings::Endpoint,
};

/// Maximum number of announcements in a response, public hosts first. The joiner receives the rest by gossip.
const MAX_ROWS: usize = 256;
/// Maximum number of member host names (as passed to `netnode join`) that this host remembers.
const MAX_NAMES: usize = 16;
/// Timeout for identifying the member behind each join address.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum JoinRequest {
    /// Requests a [`Greeting`].
    Hello,
    /// Submits the joiner's announcement. The response is an error message, or null on success.
    Announce {
        row: Row,
        /// The address at which the joiner has reached the member.
        dialled: IpAddr,
    },
}

#[derive(Serialize, Deserialize)]
struct Greeting {
    node: NodeId,
    /// The members' signed announcements, or `None` if the cluster does not use WireGuard. A missing field is an error.
    #[serde(deserialize_with = "Option::deserialize")]
    rows: Option<Vec<Row>>,
}

/// Serves requests from joining hosts until the node stops.
pub(super) async fn serve(wireguard: WireGuard, joiners: &mut JoinerQuestions) {
    while let Some(request) = joiners.next().await {
        let answer = match serde_json::from_slice(request.body()) {
            Ok(JoinRequest::Hello) => serde_json::to_vec(&greeting(&wireguard)),
            Ok(JoinRequest::Announce { row, dialled }) => {
                wireguard.outside.send_modify(|outside| {
                    outside.address = outside.address.or(Some(dialled));
                    if is_public(dialled) {
                        outside.record_dialled(&wireguard.status().own.local);
                    }
                });
                serde_json::to_vec(&store_announcement(&wireguard, &request, &row).await.err())
            }
            Err(error) => Err(error),
        };
        request.answer(answer.unwrap_or_default());
    }
}

fn greeting(wireguard: &WireGuard) -> Greeting {
    let view = wireguard.view();
    let mut hosts: Vec<_> =
        view.directory.iter().filter(|(node, _)| view.members.contains_key(node)).collect();
    hosts.sort_by_key(|(node, host)| (*node != wireguard.db.id(), !host.is_public, host.since));
    let rows = hosts.iter().filter_map(|(node, _)| view.directory.row(*node).cloned().map(Row));
    // An empty list makes the joiner try again. Until the cluster has decided and this host has followed, any other
    // answer could admit a host that uses clear text, or that this host can't reach.
    let is_inside = wireguard.status().own.stage >= Stage::Both;
    let rows = match wireguard.why_off() {
        None if is_inside => Some(rows.take(MAX_ROWS).collect()),
        None => Some(Vec::new()),
        Some(Unencrypted::Undecided) if !wireguard.is_on_loopback() => Some(Vec::new()),
        Some(_) => None,
    };
    Greeting { node: wireguard.db.id(), rows }
}

async fn store_announcement(
    wireguard: &WireGuard,
    request: &JoinerQuestion,
    Row(row): &Row,
) -> Result<(), String> {
    let host =
        Announcement::open(wireguard.db.cluster(), row).map_err(|error| error.to_string())?;
    let view = wireguard.view();
    let has_same_addresses = |(node, other): (NodeId, &Arc<Announcement>)| {
        node != request.from() && other.addresses() == host.addresses()
    };
    if host.node() != request.from() || view.directory.iter().any(has_same_addresses) {
        return Err("the key's tunnel addresses are already in use by another host; run `netnode join` again".to_owned());
    }
    let written = wireguard.table.upsert(request.from().0, row.to_vec()).await;
    written.map(drop).map_err(|error| error.to_string())
}

/// Prepares a join. Returns the addresses to try, and the state to store if the cluster uses WireGuard.
pub(crate) async fn prepare(
    joiner: &Joiner,
    host: Host,
    given: &[ResolvedPeer],
) -> Result<(Vec<SocketAddr>, Option<StoredState>), Failure> {
    let mut addresses: Vec<SocketAddr> = given.iter().flat_map(|(_, of)| of).copied().collect();
    let (index, greeting) = first_greeting(joiner, &addresses).await?;
    // Move the addresses that did not respond to the end.
    addresses.rotate_left(index);
    let Some(member) = addresses.first().copied() else { return Err(JoinError::NoPeers.into()) };
    let is_starting = || {
        Failure::new(format!("the host at {member} can't say yet how to encrypt traffic"))
            .with_hint("try again in a moment, and otherwise run `netdbctl doctor` on that host")
            .transient(true)
    };
    let Some(rows) = greeting.ok_or_else(is_starting)?.rows else { return Ok((addresses, None)) };
    let towards = |seen: Uplinks| seen.underlays.into_values().next().map(|route| route.from);
    let look = move || {
        let outside = UnderlayInfo {
            address: uplinks(&[member.ip()]).ok().and_then(towards),
            ..UnderlayInfo::default()
        };
        host.check().map(|()| (host.uplink(outside), outside, host))
    };
    let (uplink, outside, host) =
        spawn_blocking(look).await.map_err(Failure::new)?.map_err(|obstacle| {
            Failure::new(format!(
                "the cluster uses WireGuard, which cannot be enabled on this host: {obstacle}"
            ))
            .with_hint("to send container traffic in clear text instead, run `netdbctl wireguard off` on a member")
        })?;
    let mut directory = Directory::new(joiner.cluster());
    let rows: Vec<Row> =
        rows.into_iter().take(MAX_ROWS).filter(|row| directory.insert(&row.0).is_ok()).collect();
    if rows.is_empty() {
        return Err(is_starting());
    }
    let newest = directory.iter().map(|(_, other)| other.since).max().unwrap_or_default();
    let keys = Keys::new(joiner.cluster(), joiner.identity());
    let mut own = keys.announcement(
        local_time_s().max(newest.saturating_add(1)),
        host.port.unwrap_or(DEFAULT_PORT),
    );
    (own.stage, own.serial) = (Stage::On, local_time_s());
    host.fill_announcement(&uplink, &mut own);
    let node = own.node();
    let is_free = |addresses| {
        directory.iter().all(|(of, other)| of == node || other.addresses() != addresses)
    };
    if !is_free(own.addresses()) {
        own.redraw(is_free);
    }
    let request = JoinRequest::Announce { row: Row(keys.sign(&own).into()), dialled: member.ip() };
    let refusal: Option<Option<String>> = send_request(joiner, member, &request).await?;
    if let Some(why) = refusal.unwrap_or_else(|| Some("invalid response".to_owned())) {
        return Err(Failure::new(format!(
            "the host at {member} did not accept this host's WireGuard key: {why}"
        )));
    }
    let names = join_all(given.iter().map(|given| identify_peer(joiner, given)))
        .await
        .into_iter()
        .flatten()
        .collect();
    let Announcement { serial, since, draw, .. } = own;
    let stored =
        StoredState { serial, since, draw, outside, names, rows, ..StoredState::encrypted() };
    Ok((addresses, Some(stored)))
}

impl WireGuard {
    /// Exchanges announcements with members that this host has lost contact with, and uses the specified
    /// addresses as their endpoints. Does nothing in a cluster without WireGuard.
    pub(crate) async fn rejoin(&self, rejoiner: &Rejoiner, given: &[ResolvedPeer]) {
        for (text, addresses) in given {
            let Some((host, _)) = Endpoint::split(text) else { continue };
            for address in addresses {
                let exchanged =
                    timeout(GREETING_TIMEOUT * 2, self.exchange_announcements(rejoiner, *address))
                        .await;
                let Ok(Some(node)) = exchanged else { continue };
                self.names.send_modify(|names| {
                    names.retain(|old| old.host != host);
                    names.insert(0, PeerName { host: host.to_owned(), node: Some(node) });
                    names.truncate(MAX_NAMES);
                });
                break;
            }
        }
    }

    /// Exchanges announcements with the member at an address. Returns its ID if it uses WireGuard.
    async fn exchange_announcements(
        &self,
        rejoiner: &Rejoiner,
        member: SocketAddr,
    ) -> Option<NodeId> {
        let ask = async |request: JoinRequest| {
            rejoiner.ask(member, &serde_json::to_vec(&request).ok()?).await.ok().flatten()
        };
        let Greeting { node, rows } =
            serde_json::from_slice(&ask(JoinRequest::Hello).await?).ok()?;
        let view = self.view();
        for Row(row) in rows.filter(|rows| !rows.is_empty())?.into_iter().take(MAX_ROWS) {
            let Ok(host) = Announcement::open(self.db.cluster(), &row) else { continue };
            if view.directory.get(host.node()).is_none_or(|old| old.serial < host.serial) {
                // Ignore errors, because the write takes effect even if the disk is full. If this copy of the
                // announcement is out of date, the host that it describes replaces it.
                let _ = self.table.upsert(host.node().0, row.to_vec()).await;
            }
        }
        if let Some(row) = view.own_row.clone() {
            // Send this host's announcement, in case the member's state is out of date. Ignore errors, because the
            // member normally has it already.
            let _ = ask(JoinRequest::Announce { row: Row(row), dialled: member.ip() }).await;
        }
        Some(node)
    }
}

/// Returns the index of the first address that responds, and the greeting unless that member is not ready.
async fn first_greeting(
    joiner: &Joiner,
    addresses: &[SocketAddr],
) -> Result<(usize, Option<Greeting>), JoinError> {
    let mut attempts = Vec::new();
    for (index, address) in addresses.iter().enumerate() {
        match send_request(joiner, *address, &JoinRequest::Hello).await {
            Ok(greeting) => return Ok((index, greeting)),
            Err(JoinError::NotAdmitted(Attempts(failed))) => attempts.extend(failed),
            Err(error) => return Err(error),
        }
    }
    Err(if attempts.is_empty() {
        JoinError::NoPeers
    } else {
        JoinError::NotAdmitted(Attempts(attempts))
    })
}

async fn identify_peer(joiner: &Joiner, (text, addresses): &ResolvedPeer) -> Option<PeerName> {
    let greeting = timeout(GREETING_TIMEOUT, first_greeting(joiner, addresses))
        .await
        .ok()
        .and_then(Result::ok);
    let node = greeting.and_then(|(_, greeting)| greeting).map(|greeting| greeting.node);
    Some(PeerName { host: Endpoint::split(text)?.0.to_owned(), node })
}

async fn send_request<T: serde::de::DeserializeOwned>(
    joiner: &Joiner,
    member: SocketAddr,
    request: &JoinRequest,
) -> Result<Option<T>, JoinError> {
    let answer = joiner.ask(member, &serde_json::to_vec(request).unwrap_or_default()).await?;
    Ok(answer.and_then(|answer| serde_json::from_slice(&answer).ok()))
}
