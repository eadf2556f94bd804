//! The checks for a connection from a container of this host.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
};

use futures_util::future::join_all;
use netdb::{Stopped, may_name};
use netnode_api::why::Step;
use netnode_kernel::peer_at;
use netnode_plan::{
    host::{
        firewall::testing::{Outcome, PacketKind},
        planner::Local,
    },
    records::{NetworkId, ServiceRecord},
};
use tokio::task::spawn_blocking;

use super::{
    ambiguity, backends,
    cluster::{Cluster, Container},
    destination::Destination,
    ends::Ends,
    external, firewall, missing,
    name::{self, Origin},
    policy, proxy,
    source::Source,
};
use crate::{
    cluster::members::short_list,
    diagnose::{
        advice::DOCKER_RESTART_WARNING,
        doctor::reach::unresponsive_members,
        inside::Connection,
        obstacle::Reason,
        probe::{self, ProbeResult},
        way_out,
    },
};

/// The conventional name for Docker's `host-gateway`.
const DOCKER_HOST_NAME: &str = "host.docker.internal";

/// The context of one connection check, and the steps recorded so far.
struct Checks<'a> {
    cluster: &'a Cluster,
    source: &'a Source,
    to: &'a Destination,
    steps: Vec<Step>,
}

/// Checks the connection from `source` to `to`. `is_forwarded` marks a request from another host, which must
/// not cause connections to link-local or metadata addresses.
pub(super) async fn check(
    cluster: &Cluster,
    source: &Source,
    to: &Destination,
    is_forwarded: bool,
) -> Result<Vec<Step>, Stopped> {
    let ambiguity = ambiguity::check_destination(cluster, source, &to.host);
    let steps = source.steps.iter().chain(&ambiguity).cloned().collect();
    let (addresses, origin) = match to.address() {
        Some(address) => (vec![address], Origin::Literal),
        None => match name::resolve(cluster, source, to).await {
            Ok(resolved) => resolved,
            Err(step) => return Ok([steps, vec![step]].concat()),
        },
    };
    let mut checks = Checks { cluster, source, to, steps };
    let Some((address, other_version)) = checks.choose_address(&addresses).await else {
        return Ok(checks.steps);
    };
    let mut containers: Vec<&Container> =
        source.peers(cluster).filter(|it| addresses.iter().any(|at| it.has_address(*at))).collect();
    // Use these containers only if one is on a host that is up. A host that is down may still have a stale row with
    // this address.
    if containers.iter().any(|it| !cluster.is_down(it.node)) {
        containers.retain(|it| !cluster.is_down(it.node));
    }
    if let Some(service) = source.services(cluster).find(|it| it.vips.contains(&address)) {
        checks.check_service(service, address, origin).await?;
    } else if !containers.is_empty() {
        containers.truncate(backends::MAX_BACKENDS);
        checks.named_containers(&containers, address, origin).await?;
    } else if address.is_loopback() || address.is_unspecified() {
        checks.check_loopback(address, origin).await;
    } else if is_forwarded
        && !may_name(cluster.context.db.info().await?.node.member.addr.ip(), address)
    {
        let step = Reason::NotChecked.fail(
            "connect",
            format!(
                "{address} is a link-local or metadata address, which can only be tested from the \
             container's host"
            ),
        );
        checks
            .steps
            .push(step.with_advice(format!("Run this command on {}.", cluster.host(cluster.own))));
    } else {
        checks.check_external(address, origin).await;
    }
    // The usual advice, to use another port, could connect the client to another project's server.
    if ambiguity.is_some() {
        checks.advise_on_port("Check that this is the intended server, and then the port.");
    }
    checks.steps.extend(other_version);
    Ok(checks.steps)
}

async fn is_hosts(address: IpAddr) -> bool {
    spawn_blocking(move || probe::has_address(None, address)).await.unwrap_or(false)
}

impl Checks<'_> {
    /// Chooses the IPv4 address, unless only IPv6 works. Also returns a warning if a container or service is
    /// reachable over only one IP version.
    async fn choose_address(&self, addresses: &[IpAddr]) -> Option<(IpAddr, Option<Step>)> {
        let first = *addresses.first()?;
        let is_inside = |at: &IpAddr| {
            self.source.locals.iter().any(|it| it.addresses.iter().any(|net| net.contains(at)))
        };
        let v6 = addresses.iter().copied().find(|at| at.is_ipv6() && is_inside(at));
        let Some(v6) = v6.filter(|_| first.is_ipv4() && self.to.port.is_some()) else {
            return Some((first, None));
        };
        let (by_v4, by_v6) = tokio::join!(self.probe(first), self.probe(v6));
        let (works, fails, probed) = match (by_v4.is_failure(), by_v6.is_failure()) {
            (false, true) => (first, v6, by_v6),
            (true, false) => (v6, first, by_v4),
            _ => return Some((first, None)),
        };
        let warning = Step::warn("connect", self.connection_step(fails, &probed).detail).with_advice(
            "Clients that use only this IP version cannot connect. Make the server listen on both \
             IPv4 and IPv6.",
        );
        Some((works, Some(warning)))
    }

    async fn check_service(
        &mut self,
        service: &ServiceRecord,
        vip: IpAddr,
        origin: Origin,
    ) -> Result<(), Stopped> {
        let network = self.cluster.network(service.network).map(|it| it.name.to_string());
        let (host, name, network) = (&self.to.host, &service.name, network.unwrap_or_default());
        self.steps.push(Step::ok(
            "name",
            format!("{host} is service {name} on network {network} at {vip}{origin}"),
        ));
        let ready = backends::check_readiness(self.cluster, service, &mut self.steps).await;
        if !ready.is_empty() {
            self.check_containers(&ready, vip, service.network).await?;
        }
        let mut mapped = service.ports.iter().filter(|it| it.published != it.target);
        if let Some(port) = mapped.find(|it| Some(it.published) == self.to.port) {
            self.advise_on_port(&format!(
                "{} is the published port on the hosts. Between containers, use port {}.",
                port.published, port.target
            ));
        }
        Ok(())
    }

    /// Replaces the advice for the containers that don't listen on the destination port.
    fn advise_on_port(&mut self, advice: &str) {
        for step in self.steps.iter_mut().filter(|it| it.cause == Some(Reason::NoListener.code())) {
            step.advice = Some(advice.to_owned());
        }
    }

    async fn named_containers(
        &mut self,
        all: &[&Container],
        address: IpAddr,
        origin: Origin,
    ) -> Result<(), Stopped> {
        let Some(first) = all.first() else { return Ok(()) };
        if self.cluster.is_down(first.node) {
            self.steps.push(missing::explain_host_down(self.cluster, "name", first).await);
            return Ok(());
        }
        let (names, network) =
            (short_list(all.iter().map(|it| self.cluster.describe(it))), first.network());
        self.steps.push(Step::ok(
            "name",
            format!(
                "{} is container {names}, on network {network} at {address}{origin}",
                self.to.host
            ),
        ));
        self.steps.extend(missing::explain_paused(self.cluster, all).await);
        self.check_containers(all, address, first.endpoint.network.parse().unwrap_or_default())
            .await
    }

    /// Checks each container, and then the address that the name resolves to.
    async fn check_containers(
        &mut self,
        all: &[&Container],
        address: IpAddr,
        network: NetworkId,
    ) -> Result<(), Stopped> {
        let (cluster, protocol) = (self.cluster, self.to.protocol);
        self.steps.extend(proxy::check(self.source, &self.to.host).await);
        self.steps.extend(backends::fault_steps(cluster, all));
        let ends =
            all.iter().filter_map(|it| Ends::new((cluster, self.source), it, (address, self.to)));
        self.steps.extend(ends.filter_map(|it| policy::ingress(&it, self.to)));
        let record = cluster.network(network);
        let encrypted = record.is_some_and(|it| it.options.encrypted);
        let tunnelled = if record.is_some_and(|it| it.driver.is_tunnelled()) { all } else { &[] };
        let this = &*self;
        let visit = async |container: &Container| {
            let at = container
                .addresses()
                .find(|it| it.is_ipv4() == address.is_ipv4())
                .unwrap_or(address);
            let (probed, listeners) =
                tokio::join!(this.probe(at), backends::listeners(cluster, container, protocol));
            let is_open = matches!(probed, ProbeResult::Answered(_)) && this.to.port.is_some();
            let stalled = match Ends::new((cluster, this.source), container, (at, this.to)) {
                Some(ends) if is_open => ends.check_accepted().await,
                _ => None,
            };
            (at, probed, listeners, stalled)
        };
        let visits = join_all(all.iter().map(|it| visit(it)).collect::<Vec<_>>());
        let (paths, visits) =
            tokio::join!(backends::check_paths(cluster, tunnelled, encrypted), visits);
        self.steps.extend(paths?);
        let has_path = self.has_no_failure();
        let (mut listening, mut failures) = (Vec::new(), Vec::new());
        for (container, (at, probed, listeners, stalled)) in all.iter().zip(&visits) {
            self.steps.extend(stalled.clone().filter(|_| has_path));
            let unconfirmed = self.to.port.filter(|_| !matches!(probed, ProbeResult::Answered(_)));
            let to = unconfirmed.map(|port| SocketAddr::new(*at, port));
            let problem = to.and_then(|to| {
                backends::check_listener(cluster, container, listeners.as_ref(), to, protocol)
            });
            let is_explained = problem.as_ref().is_some_and(Step::is_failure);
            match problem {
                Some(step) => self.steps.push(step),
                None => listening.push(cluster.label(container)),
            }
            if probed.is_failure() && has_path && !is_explained {
                failures.push(self.explain_failure(container, (*at, probed), listeners).await);
            }
        }
        self.steps.extend(
            self.to.port.and_then(|port| backends::listening_step(listening, port, protocol)),
        );
        // Reuse the earlier probe of this address, if there was one. For a ping, reuse the probe of any backend,
        // because a virtual IP belongs to no interface and never answers pings.
        let known = visits.iter().find(|(at, ..)| *at == address || self.to.port.is_none());
        let (address, last) = match known {
            Some((at, probed, ..)) => (*at, probed.clone()),
            None => (address, self.probe(address).await),
        };
        if failures.is_empty() {
            failures.push(self.connection_step(address, &last));
        }
        self.steps.extend(failures);
        Ok(())
    }

    /// Explains a connection that fails although the path works and the container listens.
    async fn explain_failure(
        &self,
        container: &Container,
        (at, probed): (IpAddr, &ProbeResult),
        listeners: &backends::Listeners,
    ) -> Step {
        let (name, source) = (&container.endpoint.name, &self.source.name);
        let detail = self.describe_probe(&format!("{name} ({})", self.to.describe(at)), probed);
        let other = [container.node].into_iter().filter(|it| *it != self.cluster.own);
        if listeners.is_none()
            && !unresponsive_members(&self.cluster.context.db, other).await.is_empty()
        {
            return missing::explain_host_down(self.cluster, "path", container).await;
        }
        if self.to.port.is_none() && !probe::knock(&self.source.namespace, at).await.is_failure() {
            let advice =
                format!("{name} answers over TCP, so it only ignores pings. Test a port instead.");
            return Reason::InsideContainer.fail("connect", detail).with_advice(advice);
        }
        if let Some(ends) = Ends::new((self.cluster, self.source), container, (at, self.to)) {
            if let Some(step) = ends.explain_failure().await {
                return step;
            }
            if let Some(step) = self.check_bridge(container, ends.connection).await {
                return step;
            }
        }
        let is_on_port = |it: &&SocketAddr| Some(it.port()) == self.to.port;
        let is_v6_only = listeners
            .as_ref()
            .is_some_and(|all| all.iter().filter(is_on_port).all(SocketAddr::is_ipv6));
        if *probed == ProbeResult::Refused && is_v6_only && at.is_ipv4() {
            let advice = format!("{name} listens on IPv6 only. Make it listen on 0.0.0.0 too.");
            return Reason::InsideContainer.fail("connect", detail).with_advice(advice);
        }
        let advice = format!(
            "The cause is unknown. The packets were last seen leaving {source}. Check any `tc` filters, and the sysctls \
             inside {name} and {source}."
        );
        Reason::Connection.fail("connect", detail).with_advice(advice)
    }

    /// With `br_netfilter`, the host's firewall sees the packets within a bridge.
    async fn check_bridge(&self, container: &Container, connection: Connection) -> Option<Step> {
        let is_bridge =
            self.cluster.network(container.endpoint.network.parse().ok()?)?.driver.is_bridge();
        let is_filtered = fs::read("/proc/sys/net/bridge/bridge-nf-call-iptables")
            .is_ok_and(|it| it.starts_with(b"1"));
        let trace = move || {
            let link = peer_at(connection.client).filter(|_| is_bridge && is_filtered)?.link;
            Some((way_out::trace(&link, connection, PacketKind::First), link))
        };
        let (Outcome::Dropped(dropper), link) = spawn_blocking(trace).await.ok()?? else {
            return None;
        };
        let subject = format!(
            "packets from {} to {}",
            self.source.name,
            self.to.describe(connection.server.ip())
        );
        let (host, port) =
            (self.cluster.host(self.cluster.own), (connection.server.port(), self.to.protocol));
        Some(firewall::blocked_step(&dropper, (&host, &link), &subject, port))
    }

    /// Checks a connection to a loopback address, which refers to the source container itself.
    async fn check_loopback(&mut self, address: IpAddr, origin: Origin) {
        let (probed, name) = (self.probe(address).await, &self.source.name);
        let detail = format!(
            "{} refers to {name} itself, not to its host or another container",
            self.to.host
        );
        let host = &self.to.host;
        let is_from_dns = origin == Origin::Dns && !host.ends_with("localhost");
        let (what, advice) = if is_from_dns {
            (
                format!("the upstream resolver answers {address} for {host}, as DNS blocklists do"),
                "Allow the name in that resolver, such as Pi-hole or AdGuard Home.",
            )
        } else {
            (detail.clone(), "Use the name of the other container or service.")
        };
        let step = Reason::Loopback.fail("name", what).with_advice(advice);
        self.steps.push(if probed.is_failure() { step } else { Step::ok("name", detail) });
        self.steps.push(self.connection_step(address, &probed));
    }

    /// Checks an address that belongs to no container or service on the source's networks.
    async fn check_external(&mut self, address: IpAddr, origin: Origin) {
        let (probed, source, host) = (self.probe(address).await, self.source, &self.to.host);
        let is_near = |local: &&Local| local.addresses.iter().any(|net| net.contains(&address));
        let other = self.cluster.containers.iter().find(|it| it.has_address(address));
        let is = if self.to.address().is_some() {
            String::new()
        } else {
            format!(" resolves to {address}{origin}, which")
        };
        let near =
            source.locals.iter().filter(is_near).find_map(|it| self.cluster.network(it.network));
        let is_gateway =
            near.is_some_and(|it| it.subnets.iter().any(|subnet| subnet.gateway == Some(address)));
        let near =
            near.filter(|it| !(it.driver.is_on_wire() || (is_gateway && it.has_host_gateway())));
        let step = match (other, near) {
            _ if !probed.is_failure() => None,
            (_, Some(network)) => {
                let subnet = format!("the subnet of network {}", network.name);
                let detail =
                    format!("{host}{is} is in {subnet}, but no container has that address");
                let advice = if origin == Origin::HostsFile {
                    "Remove the entry from `extra_hosts` or `--add-host`. Container addresses \
                     change, and netnode resolves container names automatically."
                } else {
                    "Connect by name, because container addresses change. If this address belongs \
                     to an external machine, recreate the network with a different `--subnet`."
                };
                Some(Reason::UnknownAddress.fail("name", detail).with_advice(advice))
            }
            (Some(other), None) => Some(name::no_common_network(
                self.cluster,
                source,
                &self.cluster.describe(other),
                other.network(),
            )),
            (None, None) if host == DOCKER_HOST_NAME && !is_hosts(address).await => {
                let detail =
                    format!("{host} is {address}{origin}, but the host doesn't have that address");
                let advice = format!(
                    "If the address has changed, recreate the container. If docker0 has lost it, restart Docker. {DOCKER_RESTART_WARNING}."
                );
                Some(Reason::UnknownAddress.fail("name", detail).with_advice(advice))
            }
            (None, None) => {
                self.hidden_by_hosts_file(address).filter(|_| origin == Origin::HostsFile)
            }
        };
        if let Some(step) = step {
            return self.steps.push(step);
        }
        self.steps.push(Step::ok(
            "name",
            format!("{host}{is} is outside the networks of {}", source.name),
        ));
        let name = (origin == Origin::Dns).then_some(&**host);
        self.check_egress(address, name, probed).await;
    }

    fn hidden_by_hosts_file(&self, address: IpAddr) -> Option<Step> {
        let name = &self.to.host;
        let hidden = self.source.peers(self.cluster).find(|it| it.has_name(name))?;
        let detail = format!(
            "the container's /etc/hosts maps {name} to {address}, which hides {}",
            self.cluster.describe(hidden)
        );
        let advice = "Remove the entry from `extra_hosts` or `--add-host`.";
        Some(Reason::UnknownAddress.fail("name", detail).with_advice(advice))
    }

    /// Checks the policy, route and firewall for an external address. `name` is the name that DNS resolved to it.
    async fn check_egress(&mut self, address: IpAddr, name: Option<&str>, probed: ProbeResult) {
        match policy::egress(self.cluster, self.source, (address, name), self.to) {
            Some(step) if step.is_failure() && matches!(probed, ProbeResult::Answered(_)) => {
                self.steps.push(Step::warn(&step.check, step.detail).with_advice(
"The connection works anyway. Either the address belongs to an allowed domain, or the \
                     container has a way around its rules, which `netdbctl doctor` reports."));
            }
            Some(step) if step.is_failure() => return self.steps.push(step),
            step => self.steps.extend(step),
        }
        // Check that the container itself lacks the route, because a missing route on the host causes the same error.
        if probed == ProbeResult::NoRoute
            && probe::route(&self.source.namespace, address).await.is_none()
        {
            return self.steps.push(self.no_route_step(address));
        }
        let mut step = self.connection_step(address, &probed);
        if matches!(probed, ProbeResult::Answered(_)) {
            self.steps.extend(external::check_mtu(self.source, address).await);
        } else {
            let (cause, advice) =
                external::explain((self.cluster, self.source), address, self.to, &probed).await;
            self.steps.extend(cause);
            step.advice = advice.filter(|_| probed.is_failure() && self.has_no_failure());
        }
        self.steps.push(step);
    }

    /// Explains why the container has no route to an outside address.
    fn no_route_step(&self, address: IpAddr) -> Step {
        let (cause, advice) = if self.source.is_internal(self.cluster) {
            (
                Reason::InternalNetwork,
                "The container is only on internal networks. Attach it to a non-internal network.",
            )
        } else {
            (
                Reason::NoRoute,
                "Check the container's default route, and that its network and host support this \
                 IP version.",
            )
        };
        let detail = format!("{} has no route to {address}", self.source.name);
        cause.fail("path", detail).with_advice(advice)
    }

    fn connection_step(&self, address: IpAddr, probed: &ProbeResult) -> Step {
        let detail = self.describe_probe(&self.to.describe(address), probed);
        if probed.is_failure() {
            Reason::Connection.fail("connect", detail)
        } else {
            Step::ok("connect", detail)
        }
    }

    async fn probe(&self, address: IpAddr) -> ProbeResult {
        probe::probe(&self.source.namespace, address, self.to.port, self.to.protocol).await
    }

    fn describe_probe(&self, target: &str, probed: &ProbeResult) -> String {
        let kind = probe::kind(self.to.port, self.to.protocol);
        format!("{kind} from {} to {target} {}", self.source.name, probed.describe())
    }

    fn has_no_failure(&self) -> bool {
        !self.steps.iter().any(Step::is_failure)
    }
}
