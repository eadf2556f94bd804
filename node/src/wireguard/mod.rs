//! Manages this host's WireGuard interface. `netnode_plan::wireguard` chooses the paths, and the tasks in
//! this module supply its inputs and apply its outputs.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `store` | persistent state |
//! | `host` | this host's settings, uplinks and prerequisites |
//! | `rows` | the cluster's announcements and members |
//! | `names` | resolving the host names of other members |
//! | `link` | the kernel interface and the socket for path messages |
//! | `probes` | probing other hosts' routers |
//! | `paths` | the task that maintains the paths |
//! | `mtu` | the task that finds the MTU of each path |
//! | `publish` | writing this host's announcement to the table and to disk |
//! | `stages` | the staged transition to and from WireGuard |
//! | `pairs` | the test that moves a pair of hosts into WireGuard |
//! | `clear_peers` | the pairs that have not moved yet |
//! | `policy` | what the data plane may send and admit |
//! | `ssh` | the ports that an upgrade keeps open |
//! | `upgrade` | the decision to encrypt an upgraded cluster |
//! | `switch` | the checks before the cluster is switched |
//! | `joining` | exchanging announcements during a join |
//!
//! Path selection must never wait for the disk or a resolver, so each has its own task. In a cluster without
//! WireGuard, all tasks are idle.

mod clear_peers;
mod host;
pub(crate) mod joining;
mod link;
mod mtu;
mod names;
mod pairs;
mod paths;
mod policy;
mod probes;
mod publish;
mod rows;
mod ssh;
mod stages;
mod store;
mod switch;
mod upgrade;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    path::Path,
    sync::Arc,
};

use netdb::{JoinerQuestions, NetDb, NodeId, Requests, Table, diagnostics::Member};
use netnode_api::doctor::Cause;
use netnode_plan::{
    host::tunnels::TunnelPolicy,
    wireguard::{
        Addresses, Announcement, Keys, PeerPath, SWITCH_KEY, Stage, TABLE, is_inside, is_public,
    },
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::sync::watch;

use clear_peers::ClearPeers;
pub(crate) use host::{Host, is_udp_port_free};
pub(crate) use link::remove as remove_link;
pub(crate) use pairs::ClearPair;
pub(crate) use paths::LinkStatus;
use policy::LiveSettings;
use rows::ClusterView;
pub(crate) use store::StoredState;
use store::{PeerName, Store, UnderlayInfo};
pub(crate) use switch::SwitchError;

use crate::{
    Failure,
    cluster::{contacts, machine::Machine, tables::cluster_table},
    dataplane::reconcile::guard_wireguard,
    runtime::{fallbacks::Fallback, state_dir::StateEntry, tasks},
    settings::{Endpoint, Resolved, Settings},
};

const GUARD: Fallback = Fallback::note(
    Cause::WireGuard,
    "protect the WireGuard interface at startup",
    "other hosts could reach this host's ports until netnode installed its other rules",
);

/// A handle to the WireGuard tasks, which run until the node stops.
#[derive(Clone)]
pub(crate) struct WireGuard {
    db: NetDb,
    table: Table,
    host: Arc<Host>,
    view: watch::Receiver<Arc<ClusterView>>,
    status: watch::Receiver<Arc<LinkStatus>>,
    outside: watch::Sender<UnderlayInfo>,
    /// The host names and addresses that were passed to `netnode join`.
    names: watch::Sender<Vec<PeerName>>,
    /// The addresses that this host advertises, and the restrictions of the data plane.
    pub(crate) policy: watch::Sender<TunnelPolicy>,
    settings: watch::Sender<LiveSettings>,
    ssh_ports: Arc<BTreeSet<u16>>,
    clear: ClearPeers,
    pairs: watch::Sender<BTreeMap<NodeId, ClearPair>>,
    /// The cluster's protocol version, and whether this host has had time to get the other hosts' rows since the switch.
    upgrade: watch::Sender<(u8, bool)>,
    is_copied: watch::Receiver<bool>,
    /// The MTU of each path that is narrower than the interface, by the other host's cluster address.
    pub(crate) narrow_paths: watch::Receiver<BTreeMap<Ipv4Addr, u32>>,
}

/// Builds the node's configuration. With WireGuard on, the node must advertise its tunnel address from the
/// first packet.
pub(crate) fn node_config(resolved: &Resolved) -> Result<netdb::Config, Failure> {
    let settings = &resolved.settings;
    let mut config = settings.to_node_config();
    let advertises_v6 = settings.advertise.is_some_and(|at| at.ip().to_canonical().is_ipv6());
    if advertises_v6 || crate::cluster::ipv6::is_used(&settings.state_dir) {
        config.listen = listen_address(resolved);
    }
    // Ignore a failure to read the node ID here. Opening the node later reports problems with the state directory more
    // precisely.
    let Ok(Some(node)) = NetDb::stored_id(&settings.state_dir) else { return Ok(config) };
    let stored = load(&settings.state_dir)?;
    if stored.stage == Stage::On {
        Host::from(settings).check_listen().map_err(Failure::new)?;
        let address = Addresses::of(node, stored.draw).cluster();
        config.advertise = Some(SocketAddr::new(address.into(), settings.listen.port()));
    }
    // A host whose tunnels ran over IPv6 still needs IPv6 after WireGuard has been turned off.
    if stored.stage == Stage::On || stored.outside.address.is_some_and(|at| at.is_ipv6()) {
        config.listen = listen_address(resolved);
    }
    Ok(config)
}

/// Returns the listen address for a host that needs IPv6, which is dual-stack by default. A WireGuard host needs it
/// because hosts join from outside the tunnel, and either side may be IPv6-only.
pub(crate) fn listen_address(resolved: &Resolved) -> SocketAddr {
    let listen = resolved.settings.listen;
    if resolved.is_set("listen") || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_err() {
        return listen;
    }
    (Ipv6Addr::UNSPECIFIED, listen.port()).into()
}

/// Whether this host uses WireGuard, or is switching to or from it.
pub(crate) fn is_enabled(state_dir: &Path) -> Result<bool, Failure> {
    Ok(load(state_dir)?.uses_wireguard())
}

fn load(state_dir: &Path) -> Result<StoredState, Failure> {
    Store::new(state_dir).load().map_err(Failure::new)
}

impl WireGuard {
    /// Spawns the tasks. If WireGuard was active, tries to restore the interface before returning.
    pub(crate) async fn start(
        db: &NetDb,
        settings: &Settings,
        machine: &Machine,
    ) -> Result<Self, Failure> {
        // Register first, because a joiner that gets no response has to try again.
        let joiners = db.serve_joiners().await.map_err(Failure::new)?;
        let checks = db.serve(switch::TOPIC).await.map_err(Failure::new)?;
        let saved = load(&settings.state_dir)?;
        let (host, keys) =
            (Arc::new(Host::from(settings)), Arc::new(Keys::new(db.cluster(), db.identity())));
        let table = cluster_table(db, TABLE).await.map_err(Failure::new)?;
        let members = stages::other_members(db).await.map_err(Failure::new)?;
        if members.is_empty() && (saved.is_declined || saved.stage == Stage::On) {
            // The first host records the choice of `netnode init`. Creating fails if there is a row already.
            let _ = table.create(SWITCH_KEY, [u8::from(!saved.is_declined)]).await;
        }
        let view = rows::start(db, &table, &saved).await?;
        let (mut stored, own) = (saved.clone(), view.borrow().directory.get(db.id()).cloned());
        stored.migrate(members, ssh::ports);
        if let Some(own) = &own {
            stored.complete_from(own, &host.options.further);
        }
        stored.add_names(&contacts::load(&settings.state_dir));
        let (live, ssh_ports) = (LiveSettings::from(settings), stored.ssh_ports.take());
        let ssh_ports = Arc::new(ssh_ports.unwrap_or_default());
        if stored.stage > Stage::Off {
            let folder = settings.state_dir.join(StateEntry::Namespaces);
            let ports = live.open_ports(&host, &ssh_ports);
            GUARD.check(tasks::blocking(move || guard_wireguard(&folder, ports)).await);
        }
        let (want, wanted) = watch::channel(stored.stage);
        let (resolve, named) = watch::channel(Arc::default());
        let (outside, seen) = watch::channel(stored.outside);
        let (prefer, preference) = watch::channel(own.and_then(|own| own.preference));
        let inputs = paths::Inputs { view: view.clone(), wanted, named, outside: seen, preference };
        let (copied, is_copied) = watch::channel(false);
        let (narrowed, narrow_paths) = watch::channel(BTreeMap::new());
        let this = Self {
            db: db.clone(),
            table,
            status: paths::start(&host, &keys, &stored, inputs, machine).await,
            host,
            view,
            outside,
            names: watch::Sender::new(stored.names),
            policy: watch::Sender::default(),
            settings: watch::Sender::new(live),
            ssh_ports,
            clear: ClearPeers::new(&stored.clear_peers.unwrap_or_default()),
            pairs: watch::Sender::default(),
            upgrade: watch::Sender::new((db.versions().await.map_err(Failure::new)?.agreed, false)),
            is_copied,
            narrow_paths,
        };
        let stages = stages::Stages::start(&this, want).await.map_err(Failure::new)?;
        tasks::restartable("the WireGuard switch", stages, |it| Box::pin(it.run()));
        tasks::stateless("the WireGuard MTU prober", &this, move |it| {
            mtu::run(it, narrowed.clone())
        });
        tasks::stateless("the WireGuard name resolver", &this, move |it| {
            names::run(it, resolve.clone())
        });
        tasks::stateless("the WireGuard default", &this, move |it| {
            upgrade::run(it, prefer.clone())
        });
        publish::start(&this, keys, (Store::new(&settings.state_dir), saved), copied);
        this.serve(joiners, checks).await;
        Ok(this)
    }

    /// Spawns the tasks that respond to joining hosts and to members.
    async fn serve(&self, joiners: JoinerQuestions, checks: Requests) {
        tasks::restartable(
            "the WireGuard join server",
            (self.clone(), joiners),
            |(it, joiners)| Box::pin(joining::serve(it.clone(), joiners)),
        );
        tasks::restartable("the WireGuard check server", (self.clone(), checks), |(it, checks)| {
            Box::pin(switch::serve(it.clone(), checks))
        });
        switch::serve_clear_checks(self).await;
    }

    /// This host's ID.
    pub(crate) fn node(&self) -> NodeId {
        self.db.id()
    }

    /// The UDP port of overlays without IPsec.
    pub(crate) fn vxlan_port(&self) -> u16 {
        let [plain, _] = self.host.vxlan_ports;
        plain
    }

    /// Returns the current status of this host's interface and paths.
    pub(crate) fn status(&self) -> Arc<LinkStatus> {
        Arc::clone(&self.status.borrow())
    }

    /// The announcements and members of the cluster.
    fn view(&self) -> Arc<ClusterView> {
        Arc::clone(&self.view.borrow())
    }

    /// Whether another running host publishes WireGuard announcements with this node's keys, which means that this node
    /// has been duplicated.
    pub(crate) fn is_copied(&self) -> bool {
        *self.is_copied.borrow()
    }

    /// If WireGuard is on, returns the address at which a new host can join: this host's or a public relay's.
    pub(crate) fn join_address(&self) -> Option<String> {
        let (status, view) = (self.status(), self.view());
        let own = Some(&status.own).filter(|own| own.stage == Stage::On)?;
        let mut relays = own.relays.iter().filter_map(|node| Some(&**view.directory.get(*node)?));
        let member = relays.find(|relay| relay.is_public && !own.is_public).unwrap_or(own);
        let is_its_name = |name: &&PeerName| {
            name.node == Some(member.node()) && name.host.parse::<IpAddr>().is_err()
        };
        // Prefer a host name, which stays valid when the address changes.
        let given = self.names.borrow().iter().find(is_its_name).map(|name| name.host.clone());
        let outside = member.name.clone().or(given).or_else(|| member.outside())?;
        let port = member.gossip_port;
        let (host, _) = Endpoint::split(&outside)?;
        Some(if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
    }

    /// Guesses the name or address at which this host is reachable from outside the cluster, even if WireGuard is off.
    pub(crate) async fn external_host(&self) -> Option<String> {
        let (host, outside) = (Arc::clone(&self.host), *self.outside.borrow());
        let uplink = spawn_blocking(move || host.uplink(outside)).await.ok()?;
        let mut own = self.status().own.clone();
        self.host.fill_announcement(&uplink, &mut own);
        Some(Endpoint::split(&own.outside()?)?.0.to_owned())
    }

    /// The address by which users know a member: its address outside the tunnel, unless that is unknown.
    pub(crate) fn shown_address(&self, member: &Member) -> SocketAddr {
        let outside = || self.announcement(member.id)?.outside_address();
        let outside = is_inside(member.addr.ip()).then(outside).flatten();
        outside.map_or(member.addr, |at| SocketAddr::new(at, member.addr.port()))
    }

    /// The address at which a member's machine answers without the tunnel, unless a router's NAT hides it from this host.
    pub(crate) fn machine_address(&self, member: &Member) -> Option<SocketAddr> {
        let other = self.announcement(member.id).filter(|_| is_inside(member.addr.ip()))?;
        let own = &self.status().own;
        // At another site, a private address belongs to another machine, and a router may answer for an IPv6 address.
        let is_near =
            own.shares_router(&other) || (own.observed.is_empty() && other.observed.is_empty());
        let at = other.local.iter().find(|at| is_near || (at.is_ipv4() && is_public(**at)))?;
        Some(SocketAddr::new(*at, other.gossip_port))
    }

    /// The address outside the tunnel from which a member's packets arrive, unless they are relayed.
    pub(crate) fn direct_address(&self, node: NodeId) -> Option<IpAddr> {
        let PeerPath::Direct(at) = *self.status().paths.get(&node)? else { return None };
        Some(at?.ip().to_canonical())
    }

    /// Returns the announcement of a node, which may be this node.
    pub(crate) fn announcement(&self, node: NodeId) -> Option<Announcement> {
        if node == self.db.id() {
            return Some(self.status().own.clone());
        }
        self.view().directory.get(node).map(|view| Announcement::clone(view))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Sources;

    #[test]
    fn a_host_that_advertises_ipv6_listens_on_ipv6_unless_listen_is_set() {
        let dir = tempfile::tempdir().unwrap();
        let listens_on_v6 = |given: &[(&'static str, &str)]| {
            let mut flags = vec![("state_dir", dir.path().display().to_string())];
            flags.extend(given.iter().map(|&(name, value)| (name, value.to_owned())));
            let resolved = Sources { flags, ..Sources::default() }.resolve().unwrap();
            node_config(&resolved).unwrap().listen.is_ipv6()
        };
        let has_v6 = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
        assert_eq!(listens_on_v6(&[("advertise", "2001:db8::1")]), has_v6);
        assert!(!listens_on_v6(&[("advertise", "2001:db8::1"), ("listen", "0.0.0.0:7940")]));
        assert!(!listens_on_v6(&[("advertise", "192.0.2.1")]));
    }
}
