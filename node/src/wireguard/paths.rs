//! The task that owns the WireGuard interface. It feeds kernel counters and path messages to [`Peers`], and
//! applies the outputs.
//!
//! The interface must not be removed when the node stops, because container traffic continues to use it.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use futures_util::future::OptionFuture;
use netdb::{MemberState, NodeId, Time};
use netnode_api::doctor::Cause;
use netnode_kernel::{HostChanges, LinkSetup};
use netnode_plan::wireguard::{
    Announcement, DEFAULT_PORT, Device, Keys, MAX_MTU, Member, Output, PeerPath, Peers, Preference,
    SENT_PERIOD, Stage, TICK,
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::{sync::watch, time::Instant};

use super::{
    host::{Host, Obstacle, Uplink},
    link::Link,
    names::ResolvedNames,
    probes::Probes,
    rows::ClusterView,
    store::{StoredState, UnderlayInfo},
};
use crate::{
    cluster::machine::Machine,
    runtime::{fallbacks::Fallback, tasks, timers},
};

const REMOVE: Fallback = Fallback::note(
    Cause::WireGuard,
    "remove the WireGuard interface",
    "run `ip link delete nn-wg`",
);
const UPDATE_PEERS: Fallback = Fallback::retried(Cause::WireGuard, "update the WireGuard peers");

/// The interval for rechecking the interface and uplink without a kernel notification, and the retry delay
/// after a failure.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum interval between setups for changes of links and addresses, which every container's start also causes.
const MIN_SETUP_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The status of this host's WireGuard interface and paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LinkStatus {
    /// This host's announcement, without the current serial number.
    pub(crate) own: Announcement,
    pub(crate) paths: BTreeMap<NodeId, PeerPath>,
    /// The reason why the interface could not be set up.
    pub(crate) obstacle: Option<Obstacle>,
    /// Whether the process `netnode-tunnel` serves the link.
    pub(crate) is_userspace: bool,
    /// The MTU of the link, in bytes.
    pub(crate) mtu: u32,
    /// Whether the host's router uses a different source port for each destination.
    pub(crate) has_varying_port: bool,
    /// Whether the host has a direct path to a public host.
    pub(crate) reaches_public: bool,
    pub(super) outside: UnderlayInfo,
    pub(super) relays_mtu: u32,
}

/// The channels that the task watches.
pub(super) struct Inputs {
    pub(super) view: watch::Receiver<Arc<ClusterView>>,
    /// The target stage in this host's transition to or from WireGuard.
    pub(super) wanted: watch::Receiver<Stage>,
    pub(super) named: watch::Receiver<ResolvedNames>,
    pub(super) outside: watch::Receiver<UnderlayInfo>,
    pub(super) preference: watch::Receiver<Option<Preference>>,
}

struct PathTask {
    host: Arc<Host>,
    keys: Arc<Keys>,
    inputs: Inputs,
    /// Set while the host is held on standby. The interface then has no peers, which would roam to this machine.
    held: Option<Machine>,
    link: Link,
    probes: Probes,
    uplink: Uplink,
    /// The smallest MTU among the host's most recent relays.
    relays_mtu: u32,
    peers: Peers,
    /// Whether `peers` has been initialised from the kernel's interface.
    has_link: bool,
    obstacle: Option<Obstacle>,
    has_spare_port: bool,
    /// Whether the spare (fallback) UDP port was in use, in which case it is not tried again.
    spare_port_in_use: bool,
    started_at: Instant,
    last_setup: Instant,
    /// The deadlines for the next interface setup and the next read of the packet counters.
    next_setup: Instant,
    next_counter_read: Instant,
}

/// Spawns the task, after a first attempt to set up the interface if WireGuard is active.
pub(super) async fn start(
    host: &Arc<Host>,
    keys: &Arc<Keys>,
    stored: &StoredState,
    inputs: Inputs,
    machine: &Machine,
) -> watch::Receiver<Arc<LinkStatus>> {
    let now = Instant::now();
    let mut task = PathTask {
        host: Arc::clone(host),
        keys: Arc::clone(keys),
        inputs,
        held: machine.is_held().then(|| machine.clone()),
        link: Link::default(),
        probes: Probes::default(),
        uplink: Uplink::default(),
        relays_mtu: stored.mtu.unwrap_or(MAX_MTU),
        peers: Peers::new(stored.announcement(keys), Device::default(), host.options.clone()),
        has_link: false,
        obstacle: None,
        has_spare_port: stored.has_spare_port,
        spare_port_in_use: false,
        started_at: now,
        last_setup: now,
        next_setup: now,
        next_counter_read: now,
    };
    // Look for a leftover interface even though the saved stage is `Off`. The previous process may have been killed
    // after creating the interface but before saving its stage.
    task.has_link = stored.stage == Stage::Off && task.link.has_key(task.peers.own().key()).await;
    task.update_preference();
    task.apply_target_stage().await;
    let (show, status) = watch::channel(Arc::new(task.status()));
    tasks::restartable("the WireGuard path manager", (task, show), |(it, show)| {
        Box::pin(it.run(show))
    });
    status
}

impl PathTask {
    async fn run(&mut self, sender: &watch::Sender<Arc<LinkStatus>>) -> Option<()> {
        let mut ticks = timers::ticks(TICK);
        let mut notices = None;
        loop {
            let is_wanted = *self.inputs.wanted.borrow() > Stage::Off;
            notices =
                is_wanted.then(|| notices.take().or_else(|| HostChanges::new().ok())).flatten();
            tokio::select! {
                biased;
                changed = self.inputs.wanted.changed() => {
                    changed.ok()?;
                    self.apply_target_stage().await;
                }
                _ = ticks.tick(), if is_wanted => {
                    self.tick().await;
                    self.apply_outputs().await;
                    // Restart the tick interval, so that incoming messages are read before the next tick even if the
                    // kernel calls were slow, as they are while namespaces are being removed.
                    ticks.reset();
                }
                () = self.link.tunnel_exit(), if is_wanted => drop(self.link.read_peers().await),
                changed = self.inputs.view.changed() => {
                    changed.ok()?;
                    let known = self.peers.paths().count();
                    self.update_members();
                    // Dial a new host without delay.
                    if self.peers.paths().count() > known {
                        ticks.reset_immediately();
                    }
                }
                Some(()) = OptionFuture::from(self.held.as_ref().map(Machine::released)) => {
                    self.held = None;
                    self.update_members();
                    ticks.reset_immediately();
                }
                Ok(()) = self.inputs.named.changed() => self.update_members(),
                Ok(()) = self.inputs.outside.changed() => self.next_setup = Instant::now(),
                Ok(()) = self.inputs.preference.changed() => self.update_preference(),
                () = HostChanges::next_if_available(notices.as_ref()) => {
                    self.next_setup = self.next_setup.min(self.last_setup + MIN_SETUP_INTERVAL);
                }
                (from, message) = self.link.receive() => {
                    self.peers.handle_message(self.now(), from, &message);
                    // Unless this host's announcement has changed, postpone the status update to the next tick, because
                    // a relay receives many messages.
                    if *self.peers.own() == sender.borrow().own {
                        self.apply_outputs().await;
                        continue;
                    }
                }
            }
            self.apply_outputs().await;
            let status = self.status();
            if **sender.borrow() != status {
                sender.send_replace(Arc::new(status));
            }
        }
    }

    fn now(&self) -> Time {
        Time(0) + self.started_at.elapsed()
    }

    fn update_preference(&mut self) {
        let preference = *self.inputs.preference.borrow_and_update();
        self.peers.update_own(self.now(), |own| own.preference = preference);
    }

    async fn apply_target_stage(&mut self) {
        if *self.inputs.wanted.borrow_and_update() > Stage::Off {
            return self.set_up().await;
        }
        // Remove the interface after a failed setup too, because the failed attempt may have created it.
        if mem::take(&mut self.has_link) | self.obstacle.take().is_some() {
            REMOVE.check(self.link.remove().await);
        }
        let mut own = self.peers.own().clone();
        (own.stage, own.relays, own.more_relays) = (Stage::Off, Vec::new(), Vec::new());
        self.peers = Peers::new(own, Device::default(), self.host.options.clone());
    }

    /// Reads the uplink, and creates or repairs the interface.
    async fn set_up(&mut self) {
        let (host, outside) = (Arc::clone(&self.host), *self.inputs.outside.borrow_and_update());
        self.uplink = spawn_blocking(move || host.uplink(outside)).await.unwrap_or_default();
        let mut result = self.link.set_up(self.link_config()).await;
        if matches!(result, Err(Obstacle::Port(_))) && mem::take(&mut self.has_spare_port) {
            self.spare_port_in_use = true;
            result = self.link.set_up(self.link_config()).await;
        }
        let uplink = self.uplink.clone();
        self.uplink = spawn_blocking(|| uplink.with_relay_tested()).await.unwrap_or_default();
        let obstacle = self.host.check_listen().and(result).err();
        if let Some(obstacle) = obstacle.filter(|_| obstacle != self.obstacle) {
            tracing::error!("the WireGuard interface is unavailable on this host: {obstacle}");
        }
        self.obstacle = obstacle;
        self.last_setup = Instant::now();
        self.next_setup =
            self.last_setup + if obstacle.is_some() { RETRY_DELAY } else { RECHECK_INTERVAL };
        let wanted = *self.inputs.wanted.borrow();
        let (now, port) = (self.now(), self.link_config().port);
        self.peers.update_own(now, |own| {
            self.host.fill_announcement(&self.uplink, own);
            own.port = port;
            // If the interface could not be set up, this host must not advance to a later stage of enabling WireGuard.
            own.stage = if obstacle.is_some() { wanted.min(own.stage) } else { wanted };
        });
        if !self.has_link
            && obstacle.is_none()
            && let Ok(Some(device)) = self.link.read_peers().await
        {
            self.peers = Peers::new(self.peers.own().clone(), device, self.host.options.clone());
            self.has_link = true;
            self.update_members();
        }
    }

    fn link_config(&self) -> LinkSetup {
        let (own, mtu) = (self.peers.own(), self.mtu());
        let addresses = own.addresses();
        let chosen = if self.has_spare_port { addresses.spare_port() } else { DEFAULT_PORT };
        let port = self.host.port.unwrap_or(chosen);
        LinkSetup { private: self.keys.private(), public: own.key(), port, addresses, mtu }
    }

    fn mtu(&self) -> u32 {
        self.host.mtu.unwrap_or(self.uplink.mtu.min(self.relays_mtu))
    }

    async fn tick(&mut self) {
        let may_move = self.host.port.is_none() && !self.has_spare_port && !self.spare_port_in_use;
        if may_move && self.peers.needs_spare_port() {
            (self.has_spare_port, self.next_setup) = (true, Instant::now());
        }
        if let Some(mtu) =
            self.peers.mtu_of_relays().filter(|mtu| self.has_link && *mtu != self.relays_mtu)
        {
            (self.relays_mtu, self.next_setup) = (mtu, Instant::now());
        }
        if self.next_setup <= Instant::now() {
            self.set_up().await;
        }
        if self.peers.needs_sent() && self.next_counter_read <= Instant::now() {
            self.next_counter_read = Instant::now() + SENT_PERIOD.saturating_sub(TICK / 2);
            self.peers.handle_sent(self.now(), self.link.sent_packet_counts().await.as_ref());
        }
        for at in self.probes.take_refused() {
            self.peers.handle_refused(at);
        }
        match self.link.read_peers().await {
            Ok(Some(device)) if self.has_link => self.peers.handle_tick(self.now(), device),
            // The interface was removed externally, so all paths must be rediscovered.
            Ok(None) if self.has_link => (self.has_link, self.next_setup) = (false, Instant::now()),
            _ => {}
        }
    }

    fn update_members(&mut self) {
        let view = Arc::clone(&self.inputs.view.borrow_and_update());
        let named = Arc::clone(&self.inputs.named.borrow_and_update());
        if !self.has_link {
            return;
        }
        let announced = view.directory.iter().filter(|_| self.held.is_none());
        let members = announced.filter_map(|(node, announcement)| {
            let state = view.members.get(&node).filter(|_| announcement.stage > Stage::Off)?;
            let is_live = matches!(state, MemberState::Alive | MemberState::Suspect);
            let named = named.get(&node).cloned().unwrap_or_default();
            Some((node, Member { announcement: Arc::clone(announcement), is_live, named }))
        });
        let draw = self.peers.own().draw;
        self.peers.handle_members(self.now(), members.collect());
        if self.peers.own().draw != draw {
            tracing::warn!(
                "another host uses the same WireGuard tunnel addresses; choosing new addresses for this host"
            );
        }
    }

    /// Applies peer changes before sending messages, because a message may depend on a change.
    async fn apply_outputs(&mut self) {
        let (mut changes, mut messages) = (Vec::new(), Vec::new());
        while let Some(output) = self.peers.poll_output() {
            match output {
                Output::Change(change) => changes.push(change),
                Output::Send(to, message) => messages.push((to, message)),
                Output::Probe(at) => self.probes.send(at),
            }
        }
        if !changes.is_empty() {
            UPDATE_PEERS.check(self.link.apply(changes).await);
        }
        for (to, message) in messages {
            self.link.send(to, &message);
        }
    }

    fn status(&self) -> LinkStatus {
        LinkStatus {
            own: self.peers.own().clone(),
            paths: self.peers.paths().collect(),
            obstacle: self.obstacle,
            is_userspace: self.link.is_userspace(),
            mtu: self.mtu(),
            has_varying_port: self.peers.has_varying_port(),
            reaches_public: self.peers.reaches_public(),
            outside: *self.inputs.outside.borrow(),
            relays_mtu: self.relays_mtu,
        }
    }
}
