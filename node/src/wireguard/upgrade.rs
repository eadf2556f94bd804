//! Supplies the evidence for [`why_unencrypted`]: this host's preference, and the progress of the cluster's upgrade.

use std::{mem, net::IpAddr, time::Duration};

use netdb::{CLUSTER_NETWORK, MemberState};
use netnode_kernel::{host_link, host_nets};
use netnode_plan::wireguard::{
    ENCRYPTING_PROTOCOL, Preference, Stage, Unencrypted, Voter, why_unencrypted,
};
use nix::net::if_::if_nametoindex;
use tokio::{sync::watch, time::sleep};

use super::WireGuard;
use crate::runtime::tasks;

/// The poll interval until the cluster has switched its protocol version, which causes no event. It is also the time
/// that a returning host allows for the other hosts' rows to arrive, after it has learnt of that switch.
const PROTOCOL_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The interval for checking whether this host still advertises a VPN's address.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);

impl WireGuard {
    /// Returns why the cluster doesn't use WireGuard, or `None` if it does.
    pub(crate) fn why_off(&self) -> Option<Unencrypted> {
        let (view, status, this) = (self.view(), self.status(), self.db.id());
        let others = view.members.iter().filter(|(node, _)| **node != this).map(|(node, state)| {
            let is_live = !matches!(state, MemberState::Failed | MemberState::Left);
            (*node, is_live, view.directory.get(*node).map(|it| &**it))
        });
        let voters = others.chain([(this, true, Some(&status.own))]).map(|(node, is_live, it)| {
            let (stage, preference) = it.map_or((Stage::Off, None), |it| (it.stage, it.preference));
            Voter { node, is_live, stage, preference }
        });
        // The view lists no members until this host's own announcement has reached it.
        let (protocol, is_synced) = *self.upgrade.borrow();
        let progress = (protocol, is_synced && view.members.contains_key(&this));
        why_unencrypted(view.switch, progress, &voters.collect::<Vec<_>>())
    }

    /// Whether the cluster is configured to use WireGuard.
    pub(crate) fn is_on(&self) -> bool {
        self.view().switch.unwrap_or_else(|| self.why_off().is_none())
    }

    /// Whether only processes of this machine can be members, so that no container traffic leaves it.
    pub(crate) fn is_on_loopback(&self) -> bool {
        self.host.listen.ip().is_loopback()
    }
}

/// Runs until the node stops.
pub(super) async fn run(
    mut wireguard: WireGuard,
    preference: watch::Sender<Option<Preference>>,
) -> Option<()> {
    let (db, mut settings, mut previous_poll) =
        (wireguard.db.clone(), wireguard.settings.subscribe(), false);
    loop {
        // A command has settled the question, and so has a stage other than `Off`.
        wireguard.view.wait_for(|view| view.switch.is_none()).await.ok()?;
        wireguard.status.wait_for(|status| status.own.stage == Stage::Off).await.ok()?;
        let advertised = db.info().await.ok()?.node.member.addr.ip();
        let found = if settings.borrow_and_update().accepts_clear_text {
            Some(Preference::ClearText)
        } else {
            tasks::blocking(move || preference_at(advertised)).await
        };
        // Keep the last preference while the address is missing, as it is until a VPN has started.
        preference.send_if_modified(|last| found.is_some() && mem::replace(last, found) != found);
        let protocol = db.versions().await.ok()?.agreed;
        let scopes = db.networks().await.ok()?;
        let is_synced = scopes.iter().any(|it| it.synced && it.name.as_str() == CLUSTER_NETWORK);
        let has_switched = protocol >= ENCRYPTING_PROTOCOL && is_synced;
        let is_settled = mem::replace(&mut previous_poll, has_switched) && has_switched;
        let progress = (protocol, is_settled);
        wireguard.upgrade.send_if_modified(|last| mem::replace(last, progress) != progress);
        let is_known = found.is_some() || wireguard.is_on_loopback();
        tokio::select! {
            changed = settings.changed() => changed.ok()?,
            () = sleep(if is_settled && is_known { RECHECK_INTERVAL } else { PROTOCOL_POLL_INTERVAL }) => {}
        }
    }
}

/// Returns `None` unless an interface that leads to other machines has the address. Blocks the thread.
fn preference_at(address: IpAddr) -> Option<Preference> {
    let all = (!address.is_loopback()).then(host_nets)?.ok()?.addresses;
    let (name, _) = all.iter().find(|(_, net)| net.addr() == address.to_canonical())?;
    let link = host_link(if_nametoindex(name.as_str()).ok()?)?;
    Some(if link.is_vpn { Preference::Vpn } else { Preference::Encrypt })
}
