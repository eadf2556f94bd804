//! Attaching a sandbox to a network, and detaching it.
//!
//! An endpoint is on this host's disk before other nodes hear of it; an error gives back everything that was taken.
//! The answer comes when the kernel is ready, or with the reason why it is not.

use std::{io, iter, mem, net::IpAddr, sync::Arc};

use ipnet::IpNet;
use netdb::{AttachError as ScopeError, Lifetime, Name, NameError, Stopped, WriteError};
use netnode_plan::{
    host::{
        firewall::Bandwidth,
        links::{HOST, waiting_name},
        mesh,
        planner::{Local, Locals, State, Taken},
        publish::Published,
    },
    records::{
        self, Aliases, Backend, Driver, ENDPOINTS, EndpointId, Family, GATEWAY, INGRESS, LinkName,
        LinkNameError, Mac, NetworkId, NetworkRecord, PEER_KEY, PEERS, PeerRecord, RecordError,
    },
    tables::{
        catalog::{Displaced, FindError, Listed, Overlap, Scope},
        host_nets::{OwnLan, overlap},
    },
};
use tokio::{sync::oneshot, task, time::timeout};

use super::{
    Endpoint, Endpoints,
    moves::GoneError,
    resolv_conf::ResolvConfError,
    sandboxes::{SandboxError, check_hand_over, check_host, is_dockers},
    serving::{Service, backend_of, drain_end},
};
use crate::{
    ipam::TakeError,
    kernel::{has_ipsec, has_v6},
    networks::{CreateError, What},
    planning::{
        AddError, Command, Edit, Removed,
        ports::{self, PortError},
    },
    scopes::{self, VisitError},
    state_file::StateFileError,
};

/// The most times that another name is chosen for an interface.
const MAX_CHOICES: usize = 64;

/// A request to attach a sandbox.
#[derive(Clone, Debug)]
pub(crate) struct Wish {
    pub(crate) network: String,
    pub(crate) name: Name,
    pub(crate) aliases: Aliases,
    /// Requested addresses, at most one in each subnet.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) mac: Option<Mac>,
    /// The path that leads to the sandbox's namespace, or [`HOST`].
    pub(crate) netns: String,
    /// Requested name of the interface; by default the next ethN.
    pub(crate) interface: Option<LinkName>,
    /// Ports of the host that lead to it.
    pub(crate) published: Vec<Published>,
    /// The service that it serves.
    pub(crate) service: Option<Service>,
    /// The endpoint with egress that has the highest priority gets the container's default route; of equals the first.
    pub(crate) gw_priority: i32,
    /// The endpoint is on another host, and moves here.
    pub(crate) move_here: bool,
    /// Path and text of the sandbox's resolver file.
    pub(crate) resolv_conf: Option<(String, String)>,
    /// The caller's own id for the endpoint.
    pub(crate) key: Option<String>,
    /// A container runtime takes the interface from the host and puts it into the sandbox.
    pub(crate) hand_over: bool,
    /// The container runtime listens on the published ports, for nobody else to do so.
    pub(crate) ports_held: bool,
    pub(crate) bandwidth: Bandwidth,
}

impl Wish {
    /// A request without any option.
    pub(crate) fn new(network: String, name: Name, sandbox: String) -> Self {
        Self {
            network,
            name,
            aliases: Aliases::default(),
            addresses: Vec::new(),
            mac: None,
            netns: sandbox,
            interface: None,
            published: Vec::new(),
            service: None,
            gw_priority: 0,
            move_here: false,
            resolv_conf: None,
            key: None,
            hand_over: false,
            ports_held: false,
            bandwidth: Bandwidth::default(),
        }
    }

    /// Whether an endpoint of this host may have something that this one asks for on a network.
    fn may_collide(&self, network: NetworkId, other: &Local) -> bool {
        let has_identity = other.name.as_str().eq_ignore_ascii_case(self.name.as_str())
            || self.mac == Some(other.mac)
            || self.addresses.iter().any(|address| other.has_address(*address));
        let has_ports = other.backend.is_some() || !other.published.is_empty();
        (other.network == network && has_identity)
            || other.netns == self.netns
            || (self.key.is_some() && other.key == self.key)
            || (has_ports && !self.published.is_empty())
    }
}

/// Properties that an endpoint keeps when it moves to another host.
pub(super) struct Identity {
    pub(super) id: EndpointId,
    pub(super) addresses: Vec<IpNet>,
    pub(super) mac: Mac,
    pub(super) aliases: Aliases,
    /// How often it moved from one node to another.
    pub(super) moves: u32,
    pub(super) backend: Option<Backend>,
}

/// Why a sandbox was not attached. Nothing changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AttachError {
    #[error(transparent)]
    Find(#[from] FindError),
    /// Missing privileges, or another operating system.
    #[error("cannot change this host's network configuration: {0}")]
    Kernel(Arc<io::Error>),
    #[error(
        "networks that use the host driver do not support endpoints; run the process in the host's network namespace \
         instead"
    )]
    Host,
    #[error(
        "networks that use the none driver do not support endpoints; they provide only the loopback interface, which \
         every namespace already has"
    )]
    None,
    #[error(
        "network {INGRESS} is reserved for the routing mesh; attach the endpoint to a different network"
    )]
    Ingress,
    #[error("the network has IPv6 subnet {0}, but IPv6 is not available on this host")]
    NoV6(IpNet),
    #[error("the network is encrypted, but this host's kernel does not support IPsec")]
    NoIpsec,
    #[error(transparent)]
    OwnLan(#[from] OwnLan),
    #[error(transparent)]
    Displaced(#[from] Box<Displaced>),
    #[error("{0}, to which the container is already attached")]
    SameSubnet(#[from] Overlap),
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error("endpoint {name} already exists on this host in that network (ID {id})")]
    Exists { name: Name, id: EndpointId },
    #[error(
        "cannot move endpoint {0}: no other host has an endpoint with that name on the network"
    )]
    NotThere(Name),
    #[error("services require a cluster-wide network, but this network is local to this host")]
    LocalService,
    #[error("address {0} is not in any of the network's subnets")]
    Outside(IpAddr),
    #[error(
        "{first} and {second} are both in {subnet}, but an endpoint can have only one address per subnet"
    )]
    TwoInOne { first: IpAddr, second: IpAddr, subnet: IpNet },
    #[error("cannot allocate an address from {of}: {why}")]
    NoAddress { of: What, why: TakeError },
    #[error("cannot allocate address {address} from {of}: {why}")]
    Named { address: IpAddr, of: What, why: TakeError },
    /// A requested address that is in use.
    #[error("{told}")]
    InUse { told: String, of: What, why: TakeError },
    /// Another host took it over meanwhile, or it was detached.
    #[error(transparent)]
    Gone(#[from] GoneError),
    #[error("address {address} is already in use by device {mac} on the LAN connected to {parent}")]
    OnWire { address: IpAddr, parent: LinkName, mac: Mac },
    #[error("failed to check for address conflicts on interface {parent}: {error}")]
    Wire { parent: LinkName, error: io::Error },
    #[error("{0} is not a valid unicast MAC address")]
    Mac(Mac),
    #[error("MAC address {mac} is already in use by endpoint {holder} on that network")]
    MacInUse { mac: Mac, holder: Name },
    #[error(transparent)]
    ResolvConf(#[from] ResolvConfError),
    #[error(transparent)]
    Interface(#[from] LinkNameError),
    #[error("failed to generate random numbers: {0}")]
    Entropy(#[from] getrandom::Error),
    #[error(transparent)]
    Port(#[from] PortError),
    #[error(transparent)]
    Add(#[from] AddError),
    #[error(transparent)]
    File(#[from] StateFileError),
    #[error("failed to create network {GATEWAY}, which provides external connectivity: {0}")]
    Gateway(CreateError),
    #[error(transparent)]
    Scope(#[from] ScopeError),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl Endpoints {
    /// Attaches a sandbox.
    pub(crate) async fn attach(&self, wish: Wish) -> Result<Endpoint, AttachError> {
        let found = self.networks.find(&wish.network)?;
        if self.is_ingress(found.0) {
            return Err(AttachError::Ingress);
        }
        self.plug_in(found, wish).await
    }

    /// The same for any network, the ingress network included.
    pub(super) async fn plug_in(
        &self,
        (network, listed): (NetworkId, Listed),
        mut wish: Wish,
    ) -> Result<Endpoint, AttachError> {
        self.kernel.clone().map_err(AttachError::Kernel)?;
        self.started().await?;
        match listed.record.driver {
            Driver::Host => return Err(AttachError::Host),
            Driver::None => return Err(AttachError::None),
            _ if listed.record.options.encrypted => self.check_ipsec().await?,
            _ => {}
        }
        let of_v6 = listed.record.subnets.iter().find(|subnet| subnet.prefix.addr().is_ipv6());
        if let Some(subnet) = of_v6.filter(|_| !has_v6()) {
            return Err(AttachError::NoV6(subnet.prefix));
        }
        // Ended sandboxes are withdrawn first: a restarted container finds its name, ports and addresses free.
        let withdrawals = self.withdraw_ended(|local| wish.may_collide(network, local)).await;
        if let Some(known) = self.with_key(wish.key.as_deref()) {
            return Ok(known);
        }
        if let Some(id) = self.find(network, &wish.name) {
            return Err(AttachError::Exists { name: wish.name, id });
        }
        // Keeps the namespace open until the endpoint does.
        let sandbox = self.live_sandbox_at(&wish.netns).await?;
        sandbox.name().clone_into(&mut wish.netns);
        let for_host = wish.netns == HOST && !wish.hand_over;
        if for_host {
            check_host(listed.record.driver, &wish)?;
        }
        if wish.hand_over {
            check_hand_over(&wish)?;
        }
        self.networks.check_claims(network)?;
        self.networks.check_host(&listed.record, for_host).await??;
        let all = self.in_sandbox(&wish.netns).into_iter();
        let there = all.filter(|other| !wish.hand_over && !other.local.is_waiting());
        let there = there.flat_map(|other| other.local.all_addresses().collect::<Vec<_>>());
        self.check_apart((network, &listed.record), there)?;
        self.ports.release(&wish.published);
        self.ports.leave_to_runtime(&wish.published, wish.ports_held);
        ports::check(&listed.record, &wish.published, wish.ports_held)?;
        if listed.scope == Scope::Local && wish.service.is_some() {
            return Err(AttachError::LocalService);
        }
        let lease = self.scopes.lease(network);
        if listed.scope == Scope::Cluster {
            self.scopes.enter(network).await?;
        }
        let mut taken = Vec::new();
        let mut attached = self.attach_with(network, &listed, wish.clone(), &mut taken).await;
        if matches!(attached, Err(AttachError::NoAddress { .. }))
            && self.withdraw_ended(|_| true).await != withdrawals
        {
            self.give_back_unused(mem::take(&mut taken)).await?;
            attached = self.attach_with(network, &listed, wish, &mut taken).await;
        }
        if attached.is_err() {
            self.give_back_unused(taken).await?;
            drop(lease);
            self.scopes.leave_if_idle(network).await;
        }
        attached
    }

    /// Refuses subnets that overlap with those of the sandbox's other networks: it would have two routes to one
    /// address. `there` are its addresses there.
    pub(super) fn check_apart(
        &self,
        (network, record): (NetworkId, &NetworkRecord),
        there: impl Iterator<Item = (NetworkId, IpNet)>,
    ) -> Result<(), Overlap> {
        let catalog = self.networks.catalog();
        for (on, other) in there.filter(|(on, _)| *on != network) {
            let mut subnets = record.subnets.iter().map(|subnet| subnet.prefix);
            if let Some(subnet) = subnets.find(|subnet| overlap(subnet, &other))
                && let Some(listed) = catalog.get(on)
            {
                let (other, name) = (other.trunc(), listed.record.name.clone());
                return Err(Overlap { subnet, other, name });
            }
        }
        Ok(())
    }

    /// Refuses an encrypted network where the kernel has no IPsec.
    async fn check_ipsec(&self) -> Result<(), AttachError> {
        let underlay = Family::of(self.db.info().await?.node.member.addr.ip());
        let has = task::spawn_blocking(move || has_ipsec(underlay)).await.map_err(|_| Stopped)?;
        // Missing privileges are reported by the attach itself.
        if has.unwrap_or(true) { Ok(()) } else { Err(AttachError::NoIpsec) }
    }

    async fn attach_with(
        &self,
        network: NetworkId,
        listed: &Listed,
        wish: Wish,
        taken: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Endpoint, AttachError> {
        let known = if wish.move_here {
            self.taken_over(network, &wish.name, taken).await?
        } else {
            self.new_identity(network, listed, &wish, taken).await?
        };
        let Identity { id, addresses, mac, aliases, moves, backend } = known;
        let waiting = waiting_name(id).filter(|_| wish.hand_over);
        let chooses = wish.interface.is_none() && waiting.is_none();
        let interface = match waiting {
            Some(waiting) => waiting,
            None => self.interface_in(&wish.netns, wish.interface).await?,
        };
        let resolv_conf = match wish.resolv_conf {
            Some((path, text)) => Some(self.prepare_file(path, text).await?),
            None => None,
        };
        let beside_docker = is_dockers(&wish.netns);
        let mut local = Local {
            network,
            name: wish.name,
            aliases,
            namespace: self.identity_of(&wish.netns).await,
            netns: wish.netns,
            interface,
            addresses,
            mac,
            default_route: false,
            gw_priority: wish.gw_priority,
            moves,
            published: wish.published,
            egress_link: None,
            drained_s: drain_end(backend.as_ref(), None),
            backend,
            resolv_conf,
            key: wish.key,
            handed_over: wish.hand_over,
            beside_docker,
            fixed: wish.addresses,
            bandwidth: wish.bandwidth,
        };
        if listed.record.driver.needs_parent() {
            // The parent may be new.
            self.survey().await;
        }
        self.check_egress(id, &mut local, taken).await?;
        let mut entered = self.enter(id, &local, taken).await;
        // Somebody else attached the sandbox at the same moment, and was given this name.
        for _ in 0..MAX_CHOICES {
            let Err(AttachError::Add(AddError::Taken(Taken::Interface { .. }))) = entered else {
                break;
            };
            if !chooses {
                break;
            }
            local.interface = self.interface_in(&local.netns, None).await?;
            entered = self.enter(id, &local, taken).await;
        }
        entered?;
        match self.settled(id).await {
            Some(endpoint) => Ok(endpoint),
            None => Err(self.gone(id, &local).await?.into()),
        }
    }

    /// Identity of a new endpoint: the requested addresses or others, and a random id.
    async fn new_identity(
        &self,
        network: NetworkId,
        listed: &Listed,
        wish: &Wish,
        taken: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Identity, AttachError> {
        let addresses = self.take_free(network, listed, wish, taken).await?;
        let of_address = addresses.first().map(|first| Mac::of(network, first.addr()));
        let mac = match (wish.mac, of_address) {
            (Some(mac), _) => {
                self.check_mac(network, mac).await?;
                mac
            }
            // Another endpoint may have been given this hardware address by request.
            (None, Some(mac)) => match self.check_mac(network, mac).await {
                Err(AttachError::MacInUse { .. }) => random_mac()?,
                checked => checked.map(|()| mac)?,
            },
            (None, None) => random_mac()?,
        };
        let (id, aliases) = (self.new_id().await?, wish.aliases.clone());
        let backend = backend_of(&wish.name, wish.service.clone());
        Ok(Identity { id, addresses, mac, aliases, moves: 0, backend })
    }

    pub(super) async fn new_id(&self) -> Result<EndpointId, AttachError> {
        let mut random = [0; 8];
        getrandom::fill(&mut random)?;
        Ok(EndpointId::new(random, self.db.cluster_time().await?.0 / 1000))
    }

    /// Stores an endpoint, has it planned, and publishes it. Addresses in `taken` are its own from then on.
    async fn enter(
        &self,
        id: EndpointId,
        local: &Local,
        taken: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<(), AttachError> {
        let changing = self.changing.read().await;
        self.put(id, local).await?;
        taken.clear();
        self.tell(Command::Begin).await?;
        drop(changing);
        self.keep_fixed(local.fixed.iter().map(|at| (local.network, *at)).collect()).await?;
        if local.moves > 0 {
            // If it was here before, its addresses may have been given back a moment ago.
            self.keep_all(local.all_addresses()).await?;
        }
        let encrypted = self
            .networks
            .catalog()
            .get(local.network)
            .is_some_and(|listed| listed.record.options.encrypted);
        if local.backend.is_some() || encrypted {
            // Clients come as soon as they hear of it: the kernel must be ready for their first packet, and have the
            // keys.
            self.settled(id).await;
        }
        let _changing = self.changing.write().await;
        if self.get(id).is_none() {
            // Detached meanwhile.
            return Ok(());
        }
        if !self.is_own(local.network)
            && let Err(error) = self.publish(id, local).await
        {
            if let Some(Removed { left, .. }) = self.forget(id).await? {
                self.give_back_later(left);
            }
            return Err(error);
        }
        Ok(())
    }

    /// Publishes the rows of an endpoint.
    pub(super) async fn publish(&self, id: EndpointId, local: &Local) -> Result<(), AttachError> {
        let scope = self.db.ensure_attached(scopes::name_of(local.network)?.as_str()).await?;
        let own = self.db.info().await?.node.member.addr.ip();
        let shown = self.shown.borrow().clone();
        let tunnels: Vec<IpAddr> = iter::once(own).chain(self.further_addresses()).collect();
        let record = local.record(&tunnels, shown.tunnel_mtu);
        let peer = PeerRecord { tunnels, mtu: shown.tunnel_mtu };
        records::Record::check(&record).map_err(RecordError::from)?;
        let peers = scope.table(PEERS, Lifetime::Owner)?;
        peers.upsert(PEER_KEY, records::encode(&peer)).await?;
        self.publish_aliases(&scope, id, &local.aliases).await?;
        let endpoints = scope.table(ENDPOINTS, Lifetime::Owner)?;
        endpoints.upsert(id.0, records::encode(&record)).await?;
        Ok(())
    }

    /// Publishes all rows of this host on a network, after a start or when its address changed.
    pub(super) async fn publish_again(
        &self,
        network: NetworkId,
        locals: &Locals,
    ) -> Result<(), AttachError> {
        let scope = self.db.ensure_attached(scopes::name_of(network)?.as_str()).await?;
        for (id, local) in locals.iter().filter(|(_, local)| local.network == network) {
            self.publish(*id, local).await?;
        }
        if self.is_ingress(network) {
            self.say_shares(&scope, &mut mesh::Rows::default()).await?;
        }
        scope.mark_complete().await?;
        Ok(())
    }

    /// Waits until the kernel is ready for an endpoint, or can't be.
    pub(super) async fn settled(&self, id: EndpointId) -> Option<Endpoint> {
        let mut shown = self.shown.clone();
        let done = shown.wait_for(|shown| {
            matches!(
                shown.states.get(&id),
                Some(State::Ready | State::Error(_) | State::Conflict(_))
            )
        });
        // After the timeout it continues in the background.
        let _ = timeout(self.timings.attach_timeout, done).await;
        self.get(id)
    }

    /// Stores an endpoint, and has it planned. Addresses that nothing has any more are given back.
    pub(super) async fn put(&self, id: EndpointId, local: &Local) -> Result<(), AttachError> {
        let (reply, stored) = oneshot::channel();
        let local = Box::new(local.clone());
        self.tell(Command::Edit(Edit::Add { id, local, reply })).await?;
        self.give_back_later(stored.await.map_err(|_| Stopped)??);
        Ok(())
    }

    /// Waits until the allocator knows the addresses from before the start.
    pub(super) async fn started(&self) -> Result<(), Stopped> {
        self.ready.clone().wait_for(|ready| *ready).await.map(|_| ()).map_err(|_| Stopped)
    }

    pub(super) async fn tell(&self, command: Command) -> Result<(), Stopped> {
        self.commands.send(command).await.map_err(|_| Stopped)
    }
}

/// A random hardware address.
pub(super) fn random_mac() -> Result<Mac, getrandom::Error> {
    let mut random = [0; 6];
    getrandom::fill(&mut random)?;
    Ok(Mac::random(random))
}

impl From<VisitError> for AttachError {
    fn from(error: VisitError) -> Self {
        match error {
            VisitError::Name(error) => error.into(),
            VisitError::Scope(error) => error.into(),
            VisitError::Stopped(stopped) => stopped.into(),
        }
    }
}
