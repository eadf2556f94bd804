//! Moves this host through the stages of enabling or disabling WireGuard, and advertises the addresses for
//! each stage.

use std::{
    collections::BTreeSet,
    mem,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use netdb::{AdvertiseError, BindError, MemberInfo, MemberState, NetDb, NodeId, Stopped};
use netnode_api::doctor::Cause;
use netnode_plan::wireguard::{Addresses, CLUSTER_RANGE, Other, Stage, TABLE, is_inside};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::WireGuard;
use crate::runtime::fallbacks::Fallback;

const ADVERTISE: Fallback =
    Fallback::note(Cause::WireGuard, "advertise this host's address", "netnode keeps trying");

/// The poll interval while a transition is pending.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// While WireGuard is being enabled or disabled, the minimum time that a host stays in each stage in which it has the
/// interface. This gives the tunnels of all hosts time to adapt.
const MIN_STAGE_DURATION: Duration = Duration::from_secs(3);
/// Interval between attempts to contact members outside the tunnel.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of members contacted in one search.
const MAX_MEMBERS_PER_SEARCH: usize = 4;

/// Why this host's addresses could not be changed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AddressError {
    #[error(transparent)]
    Advertise(#[from] AdvertiseError),
    #[error(transparent)]
    Listen(#[from] BindError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

pub(super) struct Stages {
    wireguard: WireGuard,
    target_stage: watch::Sender<Stage>,
    /// The stage and addresses that are advertised.
    advertised: (Stage, Addresses),
    stage_entered_at: Instant,
    /// The time of the last search, and the round-robin position for the next search.
    last_search: (Instant, usize),
}

impl Stages {
    /// Advertises the addresses for the host's initial stage.
    pub(super) async fn start(
        wireguard: &WireGuard,
        target_stage: watch::Sender<Stage>,
    ) -> Result<Self, AddressError> {
        let (own, now) = (&wireguard.status().own, Instant::now());
        let advertised = (own.stage, own.addresses());
        let mut stages = Self {
            wireguard: wireguard.clone(),
            target_stage,
            advertised,
            stage_entered_at: now,
            last_search: (now, 0),
        };
        stages.advertise(advertised).await?;
        wireguard.publish_policy(advertised);
        Ok(stages)
    }

    /// Runs until the node stops.
    pub(super) async fn run(&mut self) -> Option<()> {
        let WireGuard { clear, settings, upgrade, pairs, .. } = &self.wireguard;
        let (mut saves, mut settings) = (clear.saves(), settings.subscribe());
        let (mut upgrade, mut pairs) = (upgrade.subscribe(), pairs.subscribe());
        loop {
            let own = self.wireguard.status.borrow_and_update().own.clone();
            if (own.stage, own.addresses()) != self.advertised
                && ADVERTISE.check(self.advertise((own.stage, own.addresses())).await).is_some()
            {
                tracing::info!(stage = ?own.stage, "WireGuard state changed on this host");
            }
            let is_on = self.wireguard.is_on();
            self.update_clear_peers(own.stage, is_on).await.ok()?;
            self.wireguard.publish_policy(self.advertised);
            let next = own.stage.towards(is_on);
            let may_step = match own.stage {
                Stage::Off => self.wireguard.clear.survives_restart(),
                _ => self.stage_entered_at.elapsed() >= MIN_STAGE_DURATION,
            };
            let wanted = match next {
                Some(next) if may_step && self.wireguard.waits_for().await.ok()?.is_empty() => next,
                _ => own.stage,
            };
            if (own.stage, wanted) == (Stage::Off, Stage::Ready) {
                let used = self.wireguard.db.info().await.ok()?.node.member.addr.ip();
                let used = Some(used).filter(|used| !is_inside(*used));
                self.wireguard
                    .outside
                    .send_if_modified(|outside| mem::replace(&mut outside.address, used) != used);
            }
            self.target_stage.send_if_modified(|stage| mem::replace(stage, wanted) != wanted);
            let is_searching = self.search().await.ok()?;
            let is_busy = next.is_some() || self.advertised.0 != own.stage;
            tokio::select! {
                changed = self.wireguard.status.changed() => changed.ok()?,
                changed = self.wireguard.view.changed() => changed.ok()?,
                changed = saves.changed() => changed.ok()?,
                changed = settings.changed() => changed.ok()?,
                changed = upgrade.changed() => changed.ok()?,
                changed = pairs.changed() => changed.ok()?,
                () = sleep(if is_busy { POLL_INTERVAL } else { SEARCH_INTERVAL }), if is_busy || is_searching => {}
            }
        }
    }

    /// Allows clear text with all members until the switch begins, and from then on only with fewer and fewer.
    async fn update_clear_peers(&self, stage: Stage, is_on: bool) -> Result<(), Stopped> {
        let WireGuard { db, clear, .. } = &self.wireguard;
        match (stage, is_on) {
            (Stage::Off, false) => {}
            (Stage::Off, true) | (_, false) => clear.reset(other_members(db).await?),
            (Stage::On, true) => clear.reset(BTreeSet::new()),
            (Stage::Ready | Stage::Both, true) => {
                let (members, view) = (other_members(db).await?, self.wireguard.view());
                let has_outside_address =
                    |node| view.directory.get(node).is_none_or(|other| other.stage < Stage::On);
                clear.retain(|node| members.contains(&node) && has_outside_address(node));
            }
        }
        Ok(())
    }

    async fn advertise(
        &mut self,
        (stage, addresses): (Stage, Addresses),
    ) -> Result<(), AddressError> {
        let WireGuard { db, host, .. } = &self.wireguard;
        let (inside, port) = (IpAddr::from(addresses.cluster()), db.local_addr().port());
        if stage > Stage::Off {
            db.listen_in_subnet(addresses.cluster(), CLUSTER_RANGE.prefix_len()).await??;
        }
        match (stage, self.advertised.0, host.advertise) {
            (Stage::On, ..) => db.advertise(SocketAddr::new(inside, port)).await?,
            (_, Stage::On, Some(set)) => db.advertise(set).await?,
            (_, Stage::On, None) => {
                db.advertise_towards(self.underlay_addresses()).await?;
            }
            _ => {}
        }
        let further = host.further(stage, addresses).into_iter();
        db.advertise_further(further.map(|at| SocketAddr::new(at, port)).collect()).await?;
        (self.advertised, self.stage_entered_at) = ((stage, addresses), Instant::now());
        Ok(())
    }

    /// Returns the addresses at which the other members may listen outside the tunnel. Prefers an IP version that
    /// all members have, because VXLAN tunnels can't connect hosts that advertise different versions.
    fn underlay_addresses(&self) -> Vec<SocketAddr> {
        let (view, db) = (self.wireguard.view(), &self.wireguard.db);
        let members = || view.directory.iter().filter(|(node, _)| view.members.contains_key(node));
        let is_shared = has_shared_ip_version(members().map(|(_, host)| host.local.as_slice()));
        let others = members().filter(|(node, _)| *node != db.id());
        others
            .filter_map(|(_, other)| {
                let at = other.local.iter().find(|at| is_shared(**at)).or(other.local.first())?;
                Some(SocketAddr::new(*at, other.gossip_port))
            })
            .collect()
    }

    /// Searches for members outside the tunnel while none responds, because WireGuard may have been disabled
    /// while this host was down, or this host may have joined while they were down. Returns whether to keep searching.
    async fn search(&mut self) -> Result<bool, Stopped> {
        let (view, db) = (self.wireguard.view(), &self.wireguard.db);
        let is_other_up = |(node, state): (&NodeId, &MemberState)| {
            *node != db.id() && *state != MemberState::Failed
        };
        if view.members.len() < 2 || view.members.iter().any(is_other_up) {
            self.last_search.0 = Instant::now();
            return Ok(false);
        }
        if self.last_search.0.elapsed() >= SEARCH_INTERVAL {
            let outside = self.underlay_addresses();
            let turn = outside.iter().cycle().skip(self.last_search.1 % outside.len().max(1));
            for at in turn.take(MAX_MEMBERS_PER_SEARCH.min(outside.len())) {
                db.search_with_row(*at, TABLE).await?;
            }
            self.last_search =
                (Instant::now(), self.last_search.1.wrapping_add(MAX_MEMBERS_PER_SEARCH));
        }
        Ok(true)
    }
}

/// Returns a test for whether all `hosts` have the IP version of an address. Ignores hosts without any address.
fn has_shared_ip_version<'a>(hosts: impl Iterator<Item = &'a [IpAddr]>) -> impl Fn(IpAddr) -> bool {
    let (mut all_have_v4, mut all_have_v6) = (true, true);
    for addresses in hosts.filter(|addresses| !addresses.is_empty()) {
        all_have_v4 &= addresses.iter().any(IpAddr::is_ipv4);
        all_have_v6 &= addresses.iter().any(IpAddr::is_ipv6);
    }
    move |at| if at.is_ipv4() { all_have_v4 } else { all_have_v6 }
}

/// The other members, except for those that have left or expired.
pub(super) async fn other_members(db: &NetDb) -> Result<BTreeSet<NodeId>, Stopped> {
    let all = db.roster().await?.nodes.into_iter();
    let current = all.filter(|(node, it)| *node != db.id() && !it.has_left && !it.is_given_up);
    Ok(current.map(|(node, _)| node).collect())
}

impl WireGuard {
    /// Returns the members that block this host's next stage transition.
    pub(crate) async fn waits_for(&self) -> Result<Vec<MemberInfo>, Stopped> {
        let (view, own, is_on) = (self.view(), self.status().own.stage, self.is_on());
        let (mut others, routes) = (self.db.members().await?, self.db.routes().await?);
        let is_this_host = |info: &MemberInfo| info.member.id == self.db.id();
        let has_ipv6 = others.iter().any(|info| is_this_host(info) && info.member.addr.is_ipv6());
        others.retain(|info| !is_this_host(info) && info.state != MemberState::Left);
        // An isolated host has tested nothing, so it must not move all of its pairs together.
        let is_ipv6 = has_ipv6 && others.iter().any(|info| info.state != MemberState::Failed);
        others.retain(|info| {
            let announced = view.directory.get(info.member.id);
            let at = routes.get(&info.member.id).unwrap_or(&info.member.addr).ip();
            let other = Other {
                stage: announced.map_or(Stage::Off, |other| other.stage),
                is_live: info.state != MemberState::Failed,
                answers_inside: announced.is_some_and(|other| at == other.addresses().cluster()),
                pair: self.pair_state(info.member.id),
            };
            own.waits_for(is_on, is_ipv6, other)
        });
        Ok(others)
    }
}
