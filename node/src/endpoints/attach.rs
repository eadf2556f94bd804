//! Attaches a sandbox to a network: validates the request, allocates addresses, and stores and publishes the
//! endpoint.
//!
//! An endpoint is saved to disk before other nodes learn of it, and a failed attach releases everything that
//! it allocated. The call returns when the kernel is ready, or with the reason why it is not.

use std::{
    mem,
    net::{IpAddr, Ipv4Addr},
};

use futures_util::future::OptionFuture;
use ipnet::IpNet;
use netdb::{Name, NetDb, Stopped};
use netnode_kernel::{has_ipsec, has_v6};
use netnode_plan::{
    access::DockerPorts,
    host::{
        firewall::Bandwidth,
        links::{HOST, waiting_name},
        planner::{Local, Taken},
        publish::Published,
    },
    records::{
        Aliases, Backend, Driver, EndpointId, Family, LinkName, Mac, NetworkId, PolicyLabels,
    },
    tables::{
        Rows,
        catalog::{Listed, Scope},
    },
};
use netnode_runtime::tasks::spawn_blocking;

use super::{
    AddressError, AttachError, Endpoint, Endpoints, UnusableNetwork,
    backends::{BackendRequest, drain_deadline, new_backend},
    resolv_conf::{self, prepare_file},
    sandboxes::{check_hand_over, check_host, is_docker_container},
    survey,
};
use crate::dataplane::planning::{AddError, Command, Removed, ports};

/// Maximum number of retries when a concurrent attach takes the chosen interface name.
const MAX_NAME_RETRIES: usize = 64;

/// A request to attach a sandbox.
#[derive(Clone, Debug)]
pub(crate) struct AttachRequest {
    pub(crate) network: String,
    pub(crate) name: Name,
    pub(crate) aliases: Aliases,
    /// Requested addresses, at most one in each subnet.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) mac: Option<Mac>,
    /// The path of the sandbox's network namespace, or [`HOST`].
    pub(crate) netns: String,
    /// Requested name of the interface; by default the next ethN.
    pub(crate) interface: Option<LinkName>,
    /// Host ports to forward to the endpoint.
    pub(crate) published: Vec<Published>,
    /// Makes the endpoint a backend of this service.
    pub(crate) service: Option<BackendRequest>,
    /// Among a container's endpoints with egress, the highest priority gets the default route. The first
    /// endpoint wins a tie.
    pub(crate) gw_priority: i32,
    /// Moves an existing endpoint from another host instead of creating an endpoint.
    pub(crate) move_here: bool,
    /// The path of the sandbox's `resolv.conf`, and the text to write there.
    pub(crate) resolv_conf: Option<(String, String)>,
    /// The caller's own id for the endpoint.
    pub(crate) key: Option<String>,
    /// The container runtime will move the interface from the host into the sandbox.
    pub(crate) hand_over: bool,
    /// The container runtime reserves the published ports by listening on them.
    pub(crate) ports_held: bool,
    pub(crate) bandwidth: Bandwidth,
    pub(crate) policy: PolicyLabels,
    pub(crate) dns_servers: Vec<IpAddr>,
    /// Set only for the gateway of WireGuard devices: the address at which that gateway answers the devices' DNS
    /// queries.
    pub(crate) device_resolver: Option<Ipv4Addr>,
}

impl AttachRequest {
    /// Creates a request with default options.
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
            policy: PolicyLabels::default(),
            dns_servers: Vec::new(),
            device_resolver: None,
        }
    }

    /// Whether the local endpoint `other` may hold a name, address, port, key or sandbox that this request
    /// needs.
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
    /// The number of times that the endpoint has moved between nodes.
    pub(super) moves: u32,
    pub(super) backend: Option<Backend>,
    pub(super) policy: PolicyLabels,
}

impl Endpoints {
    /// Attaches a sandbox to any network except the ingress network.
    pub(crate) async fn attach(&self, request: AttachRequest) -> Result<Endpoint, AttachError> {
        let found = self.networks.find(&request.network)?;
        if self.networks.is_ingress(found.0) {
            return Err(UnusableNetwork::Ingress.into());
        }
        if found.1.record.is_routed() {
            self.ensure_router(found.0, &found.1).await?;
        }
        // Note whether the endpoint may already exist, because the request is a retry or a move from another host. Such
        // an endpoint must not be deleted if the kernel rejects its rules below.
        let is_repeated = self.find_by_key(request.key.as_deref()).is_some() || request.move_here;
        let endpoint = self.attach_to(found, request).await?;
        if let (false, Err(error)) =
            (is_repeated, self.check_accepted(endpoint.id, &endpoint.local))
        {
            self.undo_attach(&endpoint).await;
            return Err(error.into());
        }
        Ok(endpoint)
    }

    /// Like [`Self::attach`], but also accepts the ingress network.
    pub(super) async fn attach_to(
        &self,
        (network, listed): (NetworkId, Listed),
        mut request: AttachRequest,
    ) -> Result<Endpoint, AttachError> {
        self.planning.check_kernel().map_err(AttachError::Kernel)?;
        self.gate.wait_open().await?;
        match listed.record.driver {
            Driver::Host => return Err(UnusableNetwork::Host.into()),
            Driver::None => return Err(UnusableNetwork::None.into()),
            _ if listed.record.options.encrypted => self.check_ipsec().await?,
            _ => {}
        }
        let v6_subnet = listed.record.subnets.iter().find(|subnet| subnet.prefix.addr().is_ipv6());
        if let Some(subnet) = v6_subnet.filter(|_| !has_v6()) {
            return Err(UnusableNetwork::NoV6(subnet.prefix).into());
        }
        // First remove conflicting endpoints whose network namespace is gone, so that a restarted container can
        // reuse its name, ports and addresses.
        let withdrawals = self.withdraw_ended(|local| request.may_collide(network, local)).await;
        if let Some(existing) = self.find_by_key(request.key.as_deref()) {
            return Ok(existing);
        }
        if let Some(id) = self.planning.find(network, &request.name) {
            return Err(AttachError::Exists { name: request.name, id });
        }
        // This handle keeps the namespace open until the endpoint is stored.
        let sandbox = self.open_live_sandbox(&request.netns).await?;
        sandbox.name().clone_into(&mut request.netns);
        if listed.record.is_routed() {
            self.check_routed(network, &request)?;
        }
        let for_host = request.netns == HOST && !request.hand_over;
        if for_host {
            check_host(listed.record.driver, &request)?;
        }
        if request.hand_over {
            check_hand_over(&request)?;
        }
        self.networks.check_claims(network)?;
        self.networks.check_host(&listed.record, for_host).await??;
        let all = self.select(|_, local| local.netns == request.netns).into_iter();
        let there = all.filter(|other| !request.hand_over && !other.local.is_waiting());
        let there = there.flat_map(|other| other.local.all_addresses().collect::<Vec<_>>());
        self.networks.check_no_overlap((network, &listed.record), there)?;
        self.planning.release_ports(&request.published, request.ports_held);
        ports::check(&listed.record, &request.published, request.ports_held)?;
        if listed.scope == Scope::Local && request.service.is_some() {
            return Err(UnusableNetwork::LocalService.into());
        }
        let lease = self.rows.join(network, listed.scope).await?;
        let mut allocated = Vec::new();
        let mut attached =
            self.create_endpoint(network, &listed, request.clone(), &mut allocated).await;
        if matches!(attached, Err(AttachError::Address(AddressError::NoAddress { .. })))
            && self.withdraw_ended(|_| true).await != withdrawals
        {
            self.addresses.release_unused(mem::take(&mut allocated)).await?;
            attached = self.create_endpoint(network, &listed, request, &mut allocated).await;
        }
        if attached.is_err() {
            self.addresses.release_unused(allocated).await?;
            self.rows.undo_join(network, lease).await;
        }
        attached
    }

    /// Writes the sandbox's `resolv.conf`, if requested. Detaches the endpoint if the write fails.
    pub(crate) async fn write_resolv_conf(&self, endpoint: &Endpoint) -> Result<(), AttachError> {
        let Some(file) = &endpoint.local.resolv_conf else { return Ok(()) };
        let Err(error) = resolv_conf::write(file).await else { return Ok(()) };
        self.undo_attach(endpoint).await;
        Err(error.into())
    }

    /// Detaches the endpoint of a failed request. If that fails too, the endpoint stays listed.
    async fn undo_attach(&self, endpoint: &Endpoint) {
        if let Err(error) = self.detach_by_id(endpoint.local.network, endpoint.id).await {
            tracing::warn!(endpoint = %endpoint.id, "failed to detach the endpoint of a failed request: {error}");
        }
    }

    /// Fails if the kernel lacks the IPsec support that encrypted networks need.
    async fn check_ipsec(&self) -> Result<(), AttachError> {
        let underlay = Family::of(self.db.info().await?.node.member.addr.ip());
        let is_supported =
            spawn_blocking(move || has_ipsec(underlay)).await.map_err(|_| Stopped)?;
        // If the check failed, for example for lack of privileges, assume that IPsec is supported. A later step of the
        // attach reports missing privileges.
        if is_supported.unwrap_or(true) { Ok(()) } else { Err(UnusableNetwork::NoIpsec.into()) }
    }

    async fn create_endpoint(
        &self,
        network: NetworkId,
        listed: &Listed,
        request: AttachRequest,
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Endpoint, AttachError> {
        let identity = if request.move_here {
            self.take_over_identity(network, &request.name, allocated).await?
        } else {
            self.new_identity(network, listed, &request, allocated).await?
        };
        let Identity { id, addresses, mac, aliases, moves, backend, policy } = identity;
        let waiting = waiting_name(id).filter(|_| request.hand_over);
        let is_auto_named = request.interface.is_none() && waiting.is_none();
        let interface = match waiting {
            Some(waiting) => waiting,
            None => self.sandboxes.choose_interface(&request.netns, request.interface).await?,
        };
        let file = request.resolv_conf.map(|(path, text)| prepare_file(&self.planning, path, text));
        let resolv_conf = OptionFuture::from(file).await.transpose()?;
        let mut local = Local {
            network,
            name: request.name,
            aliases,
            namespace: self.sandboxes.identity_of(&request.netns).await,
            beside_docker: is_docker_container(&request.netns),
            netns: request.netns,
            interface,
            addresses,
            mac,
            default_route: false,
            gw_priority: request.gw_priority,
            moves,
            published: request.published,
            egress_link: None,
            drained_s: drain_deadline(backend.as_ref(), None),
            backend,
            resolv_conf,
            key: request.key,
            handed_over: request.hand_over,
            fixed: self.addresses.without_pins(network, request.addresses),
            bandwidth: request.bandwidth,
            policy,
            docker_ports: DockerPorts::default(),
            exit_mtu: listed.record.exit_mtu(),
            has_redirects: request.hand_over,
            guarded_ports: Vec::new(),
            dns_servers: request.dns_servers,
            device_resolver: request.device_resolver,
        };
        self.admit_policy(&local).await?;
        if listed.record.driver.needs_parent() {
            // The parent interface may have been created since the last survey.
            survey::survey(&self.db, &self.planning, &self.rows).await;
        }
        self.gateway.prepare_egress(id, &mut local, allocated).await?;
        self.store_with_free_name(id, &mut local, is_auto_named, allocated).await?;
        self.planning.wait_endpoint(id).await;
        self.limit_mtu(id).await;
        if moves > 0 {
            self.record_move(id, &local).await?;
        }
        match self.get(id) {
            Some(endpoint) => Ok(endpoint),
            None => Err(self.explain_disappearance(id, &local).await?.into()),
        }
    }

    /// Stores a new endpoint, and retries if a concurrent attach to the same sandbox took its automatic interface name.
    async fn store_with_free_name(
        &self,
        id: EndpointId,
        local: &mut Local,
        is_auto_named: bool,
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<(), AttachError> {
        let mut stored = self.store_and_publish(id, local, allocated).await;
        for _ in 0..MAX_NAME_RETRIES {
            let Err(AttachError::Add(AddError::Taken(taken))) = &stored else { break };
            if !is_auto_named || !matches!(taken, Taken::Interface { .. }) {
                break;
            }
            local.interface = self.sandboxes.choose_interface(&local.netns, None).await?;
            stored = self.store_and_publish(id, local, allocated).await;
        }
        stored
    }

    /// Allocates the addresses, MAC address and random ID of a new endpoint.
    async fn new_identity(
        &self,
        network: NetworkId,
        listed: &Listed,
        request: &AttachRequest,
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Identity, AttachError> {
        let addresses = self.addresses.allocate_probed(network, listed, request, allocated).await?;
        let derived_mac = addresses.first().map(|first| Mac::of(network, first.addr()));
        let mac = match (request.mac, derived_mac) {
            (Some(mac), _) => {
                self.check_mac(network, mac).await?;
                mac
            }
            // Fall back to a random MAC address if the automatically derived address is taken, which happens if another
            // endpoint has requested it explicitly.
            (None, Some(mac)) => match self.check_mac(network, mac).await {
                Err(AddressError::MacInUse { .. }) => random_mac()?,
                checked => checked.map(|()| mac)?,
            },
            (None, None) => random_mac()?,
        };
        let (id, aliases) = (new_id(&self.db).await?, request.aliases.clone());
        let backend = new_backend(&request.name, request.service.clone());
        Ok(Identity {
            id,
            addresses,
            mac,
            aliases,
            moves: 0,
            backend,
            policy: request.policy.clone(),
        })
    }

    /// Rejects a MAC address that is already used on the network, because only one of the two endpoints would
    /// receive packets. The network's rows must be synchronised.
    async fn check_mac(&self, network: NetworkId, mac: Mac) -> Result<(), AddressError> {
        if !mac.is_an_interfaces() {
            return Err(AddressError::Mac(mac));
        }
        let snapshot = self.planning.snapshot();
        let mut local_users =
            snapshot.locals.values().filter(|l| l.network == network && l.mac == mac);
        let rows = self.networks.tables().latest().await?;
        let records = rows.of(network).into_iter().flat_map(Rows::records);
        let mut there = records.filter(|(_, record)| record.mac == mac);
        let holder = local_users.next().map(|local| local.name.clone());
        match holder.or_else(|| there.next().map(|(_, record)| record.name.clone())) {
            Some(holder) => Err(AddressError::MacInUse { mac, holder }),
            None => Ok(()),
        }
    }

    /// Stores, plans and publishes an endpoint. Clears `allocated` once the stored endpoint owns the addresses in it.
    async fn store_and_publish(
        &self,
        id: EndpointId,
        local: &Local,
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<(), AttachError> {
        let changing = self.gate.endpoint(id).await;
        self.addresses.store_endpoint(id, local).await?;
        allocated.clear();
        self.planning.send(Command::StartReconciling).await?;
        drop(changing);
        self.addresses
            .keep_fixed(local.fixed.iter().map(|at| (local.network, *at)).collect())
            .await?;
        if local.moves > 0 {
            // Mark the addresses as in use again. If the endpoint is moving back, this host may have just released
            // them.
            self.addresses.mark_in_use(local.all_addresses()).await?;
        }
        let encrypted = self
            .networks
            .catalog()
            .get(local.network)
            .is_some_and(|listed| listed.record.options.encrypted);
        if local.backend.is_some() || encrypted {
            // Clients connect as soon as the row is visible, so the kernel state and the IPsec keys must be
            // ready first.
            self.planning.wait_endpoint(id).await;
        }
        let _changing = self.gate.endpoint(id).await;
        // The endpoint may have been changed or detached in the meantime.
        let Some(local) = &self.planning.local(id) else { return Ok(()) };
        if !self.networks.is_host_local(local.network)
            && let Err(error) = self.rows.publish(id, local).await
        {
            if let Some(Removed { freed, .. }) = self.remove(id).await? {
                self.addresses.release_later(freed);
            }
            return Err(error.into());
        }
        Ok(())
    }
}

pub(super) async fn new_id(db: &NetDb) -> Result<EndpointId, AttachError> {
    let mut random = [0; 8];
    getrandom::fill(&mut random)?;
    Ok(EndpointId::new(random, db.cluster_time().await?.0 / 1000))
}

pub(super) fn random_mac() -> Result<Mac, getrandom::Error> {
    let mut random = [0; 6];
    getrandom::fill(&mut random)?;
    Ok(Mac::random(random))
}
