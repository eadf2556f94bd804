//! The checks for a connection from a container of this host.

use std::net::{IpAddr, SocketAddr};

use futures_util::future::join_all;
use netdb::{Stopped, may_name};
use netnode_api::why::Step;
use netnode_plan::records::ServiceRecord;
use netnode_runtime::tasks::spawn_blocking;

use super::{
    ambiguity, backends,
    cluster::{Cluster, Container},
    destination::Destination,
    elsewhere, ends, external, gateway, missing,
    name::{self, Origin},
    policy, proxy,
    source::Source,
};
use crate::diagnose::{
    Reason,
    advice::DOCKER_RESTART_WARNING,
    connection::{self, Checked, Target, address_for},
    doctor::reach::unresponsive_members,
    list,
    probe::{self, ProbeResult},
    way_out,
};

/// The conventional name for Docker's `host-gateway`.
const DOCKER_HOST_NAME: &str = "host.docker.internal";

/// The context of one connection check, and the steps recorded so far.
pub(super) struct Checks<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) source: &'a Source,
    pub(super) to: &'a Destination,
    origin: Origin,
    /// Whether policies deny the connection to every container of the destination.
    is_denied: bool,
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
    let mut checks =
        Checks { cluster, source, to, origin: Origin::Literal, is_denied: false, steps };
    let (addresses, origin) = match to.address() {
        Some(address) => (vec![address], Origin::Literal),
        None => match name::resolve(&checks).await {
            Ok(resolved) => resolved,
            Err(step) => return Ok([checks.steps, vec![step]].concat()),
        },
    };

    checks.origin = origin;
    if origin == Origin::Dns {
        checks.steps.extend(name::check_permissions(source).await);
    }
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
        checks.check_service(service, address).await?;
    } else if !containers.is_empty() {
        containers.truncate(backends::MAX_BACKENDS);
        checks.check_named(&containers, address).await?;
    } else if let Some(steps) = Box::pin(missing::explain_pin(cluster, source, address)).await {
        checks.steps.extend(steps);
    } else if address.is_loopback() || address.is_unspecified() {
        checks.check_loopback(address).await;
    } else if is_forwarded
        && !may_name(cluster.context.db.info().await?.node.member.addr.ip(), address)
    {
        let detail = format!(
            "{address} is a link-local or metadata address, which can only be tested from the container's host"
        );
        let advice = format!("Run this command on {}.", cluster.here());
        checks.steps.push(Reason::NotChecked.fail("connect", detail).with_advice(advice));
    } else if let Some((step, host)) = gateway::identify(&checks, address) {
        Box::pin(checks.check_gateway(address, step, host)).await;
    } else {
        checks.check_external(address).await;
    }
    // The usual advice, to use another port, could connect the client to another project's server.
    if ambiguity.is_some() {
        checks.advise_on_port("Check that this is the intended server, and then the port.");
    }
    checks.steps.extend(other_version);
    Ok(checks.steps)
}

async fn host_has_address(address: IpAddr) -> bool {
    spawn_blocking(move || probe::has_address(None, address)).await.unwrap_or(false)
}

impl<'a> Checks<'a> {
    /// Chooses the IPv4 address, unless only IPv6 works. Also returns a warning if a container or service is
    /// reachable over only one IP version.
    async fn choose_address(&self, addresses: &[IpAddr]) -> Option<(IpAddr, Option<Step>)> {
        let first = *addresses.first()?;
        let is_inside = |at: &IpAddr| self.source.local_near(*at).is_some();
        let v6 = addresses.iter().copied().find(|at| at.is_ipv6() && is_inside(at));
        let Some(v6) = v6.filter(|_| first.is_ipv4() && self.to.port.is_some()) else {
            return Some((first, None));
        };
        if self.denies(first) && self.denies(v6) {
            return Some((first, None));
        }
        let (by_v4, by_v6) = tokio::join!(self.probe(first), self.probe(v6));
        let (works, failed) = match (by_v4.result.is_failure(), by_v6.result.is_failure()) {
            (false, true) => (first, by_v6),
            (true, false) => (v6, by_v4),
            _ => return Some((first, None)),
        };
        let warning = Step::warn("connect", self.connection_step(&failed).detail).with_advice(
            "Clients that use only this IP version cannot connect. Make the server listen on both \
             IPv4 and IPv6.",
        );
        Some((works, Some(warning)))
    }

    /// Whether the ingress rules of every container behind an address deny the connection.
    fn denies(&self, at: IpAddr) -> bool {
        let servers = match self.source.services(self.cluster).find(|it| it.vips.contains(&at)) {
            Some(service) => self.cluster.backends(service),
            None => self.source.peers(self.cluster).filter(|it| it.has_address(at)).collect(),
        };
        let denies = |server: &&Container| {
            policy::ingress(self, server, at).is_some_and(|it| it.is_failure())
        };
        !servers.is_empty() && servers.iter().all(denies)
    }

    async fn check_service(&mut self, service: &ServiceRecord, vip: IpAddr) -> Result<(), Stopped> {
        let network = self.cluster.network(service.network).map(|it| it.name.to_string());
        let what = format!("service {} on network {}", service.name, network.unwrap_or_default());
        self.identify(&what, vip);
        let mut ready = self.cluster.backends(service);
        match backends::last_resort_warning(self.cluster, &ready) {
            Some(warning) => self.steps.push(warning),
            None => ready = backends::check_readiness(self.cluster, service, &mut self.steps).await,
        }
        self.check_containers(&ready, vip).await?;
        let mut mapped = service.ports.iter().filter(|it| it.published != it.target);
        if let Some(port) = mapped.find(|it| Some(it.published) == self.to.port) {
            self.advise_on_port(&format!(
                "{} is the published port on the hosts. Between containers, use port {}.",
                port.published, port.target
            ));
        }
        Ok(())
    }

    /// Records what the destination's name stands for.
    fn identify(&mut self, what: &str, address: IpAddr) {
        let (host, origin) = (&self.to.host, self.origin);
        self.steps.push(Step::ok("name", format!("{host} is {what} at {address}{origin}")));
    }

    /// Replaces the advice for the containers that don't listen on the destination port.
    fn advise_on_port(&mut self, advice: &str) {
        for step in self.steps.iter_mut().filter(|it| it.cause == Some(Reason::NoListener.code())) {
            step.advice = Some(advice.to_owned());
        }
    }

    async fn check_named(&mut self, all: &[&'a Container], at: IpAddr) -> Result<(), Stopped> {
        let Some(first) = all.first() else { return Ok(()) };
        if self.cluster.is_down(first.node) {
            self.steps.push(missing::explain_host_down(self.cluster, "name", first).await);
            return Ok(());
        }
        let names = list(all.iter().map(|it| self.cluster.describe(it)));
        self.identify(&format!("container {names}, on network {}", first.network()), at);
        self.steps.extend(missing::explain_paused(self.cluster, all).await);
        self.steps.extend(backends::last_resort_warning(self.cluster, all));
        self.check_containers(all, at).await
    }

    /// Checks each container, and then the address that the name resolves to.
    async fn check_containers(&mut self, all: &[&'a Container], to: IpAddr) -> Result<(), Stopped> {
        let Some(first) = all.first() else { return Ok(()) };
        let (cluster, &Destination { port, protocol, .. }) = (self.cluster, self.to);
        self.steps.extend(proxy::check(self.source, &self.to.host).await);
        self.steps.extend(backends::fault_steps(cluster, all));
        let verdicts: Vec<_> = all.iter().map(|server| policy::ingress(self, server, to)).collect();
        self.is_denied = verdicts.iter().all(|it| it.as_ref().is_some_and(Step::is_failure));
        self.steps.extend(verdicts.into_iter().flatten());
        let record = cluster.network(first.endpoint.network.parse().unwrap_or_default());
        let encrypted = record.is_some_and(|it| it.options.encrypted);
        let tunnelled = if record.is_some_and(|it| it.driver.is_tunnelled()) { all } else { &[] };
        let this = &*self;
        let visit = |server: &'a Container| async move {
            let at = server.addresses().find(|it| it.is_ipv4() == to.is_ipv4()).unwrap_or(to);
            let (probe, listeners) =
                tokio::join!(this.probe(at), backends::listeners(cluster, server, protocol));
            let is_open = probe.result.is_answered() && port.is_some();
            let stalled = if is_open { ends::check(this, server, &probe).await } else { None };
            (probe, listeners, stalled)
        };
        let visits = join_all(all.iter().copied().map(visit).collect::<Vec<_>>());
        let (paths, visits) =
            tokio::join!(backends::check_paths(cluster, tunnelled, encrypted), visits);
        self.steps.extend(paths?);
        let has_path = self.has_no_failure();
        let (mut listening, mut failures) = (Vec::new(), Vec::new());
        for (server, (probe, listeners, stalled)) in all.iter().zip(&visits) {
            failures.extend(stalled.clone().filter(|_| has_path));
            let unconfirmed = port.filter(|_| !probe.result.is_answered());
            let problem = unconfirmed.and_then(|port| listeners.check((probe.to, port).into()));
            let is_explained = problem.as_ref().is_some_and(Step::is_failure);
            match problem {
                Some(step) => self.steps.push(step),
                None => listening.push(cluster.label(server)),
            }
            if probe.result.is_failure() && has_path && !is_explained {
                failures.push(self.explain_failure(listeners, probe).await);
            }
        }
        self.steps
            .extend(port.and_then(|port| backends::listening_step(&listening, port, protocol)));
        // Reuse the earlier probe of this address, if there was one. For a ping, reuse the probe of any backend,
        // because a virtual IP belongs to no interface and never answers pings.
        if failures.is_empty() {
            failures.push(match visits.iter().find(|(it, ..)| it.to == to || port.is_none()) {
                Some((probe, ..)) => self.connection_step(probe),
                None => self.connection_step(&self.probe(to).await),
            });
        }
        self.steps.extend(failures);
        Ok(())
    }

    /// Explains a connection that fails although the path works and the container listens.
    async fn explain_failure(&self, listeners: &backends::Listeners<'_>, probe: &Checked) -> Step {
        let (backends::Listeners { cluster, server, sockets, .. }, at) = (listeners, probe.to);
        let (name, source) = (&server.endpoint.name, &self.source.name);
        let detail =
            self.describe_probe(&format!("{name} ({})", self.to.describe(at)), &probe.result);
        let inside = |advice| Reason::InsideContainer.fail("connect", &detail).with_advice(advice);
        let other = [server.node].into_iter().filter(|it| *it != cluster.own);
        if sockets.is_none() && !unresponsive_members(&cluster.context.db, other).await.is_empty() {
            return missing::explain_host_down(cluster, "path", server).await;
        }
        if self.to.port.is_none() && !probe::knock(&self.source.namespace, at).await.is_failure() {
            return inside(format!(
                "{name} answers over TCP, so it only ignores pings. Test a port instead."
            ));
        }
        if let Some(step) = ends::check(self, server, probe).await {
            return step;
        }
        if let Some(step) = self.check_bridge(server, probe).await {
            return step;
        }
        let is_on_ipv4 = |it: &SocketAddr| Some(it.port()) == self.to.port && it.is_ipv4();
        let is_v6_only = sockets.as_ref().is_some_and(|all| !all.iter().any(is_on_ipv4));
        if probe.result == ProbeResult::Refused && is_v6_only && at.is_ipv4() {
            return inside(format!("{name} listens on IPv6 only. Make it listen on 0.0.0.0 too."));
        }
        let advice = format!(
            "The cause is unknown. The packets were last seen leaving {source}. Check any `tc` filters, and the sysctls \
             inside {name} and {source}."
        );
        Reason::Connection.fail("connect", detail).with_advice(advice)
    }

    /// With `br_netfilter`, the host's firewall sees the packets within a bridge.
    async fn check_bridge(&self, server: &Container, probe: &Checked) -> Option<Step> {
        let local = self.source.local_for(server)?;
        self.cluster.network(local.network).filter(|it| it.driver.is_bridge())?;
        let end = way_out::cross_bridge(probe.connection(address_for(local, probe.to)?)).await?;
        external::describe(self, probe, end).await.0
    }

    /// Checks a connection to a loopback address, which refers to the source container itself.
    async fn check_loopback(&mut self, address: IpAddr) {
        let (probe, name, host) = (self.probe(address).await, &self.source.name, &self.to.host);
        let detail =
            format!("{host} refers to {name} itself, not to its host or another container");
        let fail = |what, advice| Reason::Loopback.fail("name", what).with_advice(advice);
        self.steps.push(if !probe.result.is_failure() {
            Step::ok("name", detail)
        } else if self.origin == Origin::Dns && !host.ends_with("localhost") {
            let what =
                format!("the upstream resolver answers {address} for {host}, as DNS blocklists do");
            fail(what, "Allow the name in that resolver, such as Pi-hole or AdGuard Home.")
        } else {
            fail(detail, "Use the name of the other container or service.")
        });
        self.steps.push(self.connection_step(&probe));
    }

    /// Checks an overlay's gateway address, which `step` describes. `host` is the address that it is translated to.
    async fn check_gateway(&mut self, gateway: IpAddr, step: Step, host: Option<IpAddr>) {
        let probe = self.probe(gateway).await;
        let Some(host) = host else {
            // The gateway may answer anyway, as it does for DNS with the setting `dns_gateways`.
            self.steps.extend(probe.result.is_failure().then_some(step));
            return self.steps.push(self.connection_step(&probe));
        };
        self.steps.push(step);
        if probe.result.is_answered() {
            self.steps.extend(policy::egress(self, host, None).filter(|it| !it.is_failure()));
            return self.steps.push(self.connection_step(&probe));
        }
        // All firewalls see a connection to the host's address, so that connection fails for the same reason.
        let direct = self.probe(host).await;
        if !probe.result.is_failure() || direct.result.is_failure() {
            return self.check_egress(&direct, None).await;
        }
        let advice = format!(
            "The container's own firewall or NAT rules may override or remove netnode's rules. Connect to {host} or to \
             `host-gateway` instead."
        );
        let detail = self.connection_step(&probe).detail;
        self.steps.push(Reason::InsideContainer.fail("connect", detail).with_advice(advice));
    }

    /// Checks an address that belongs to no container or service on the source's networks.
    async fn check_external(&mut self, address: IpAddr) {
        let (probe, host, origin) = (self.probe(address).await, &self.to.host, self.origin);
        let subject = match origin {
            Origin::Literal => host.clone(),
            _ => format!("{host} resolves to {address}{origin}, which"),
        };
        if probe.result.is_failure()
            && let Some(step) = self.explain_address(address, &subject).await
        {
            return self.steps.push(step);
        }
        let mut steps = Vec::new();
        if origin == Origin::Dns {
            steps = Box::pin(name::check_outside_answer(self, address)).await;
        }
        if steps.iter().any(Step::is_failure) {
            return self.steps.extend(steps);
        }
        if steps.is_empty() {
            let detail = format!("{subject} is outside the networks of {}", self.source.name);
            steps.push(Step::ok("name", detail));
        }
        self.steps.extend(steps);
        self.check_egress(&probe, (origin == Origin::Dns).then_some(host)).await;
    }

    /// Returns a failed step if an address that doesn't answer is evidently the wrong one.
    async fn explain_address(&self, address: IpAddr, subject: &str) -> Option<Step> {
        let (Self { cluster, source, origin, .. }, host) = (self, &self.to.host);
        let fail =
            |what, advice: &str| Reason::UnknownAddress.fail("name", what).with_advice(advice);
        if let Some(network) = source.local_near(address).and_then(|it| cluster.network(it.network))
            && !network.driver.is_on_wire()
            && !(network.has_host_gateway()
                && network.subnets.iter().any(|it| it.gateway == Some(address)))
        {
            let subnet = format!("the subnet of network {}", network.name);
            let advice = if *origin == Origin::HostsFile {
                "Remove the entry from `extra_hosts` or `--add-host`. Container addresses \
                 change, and netnode resolves container names automatically."
            } else {
                "Connect by name, because container addresses change. If this address belongs \
                 to an external machine, recreate the network with a different `--subnet`."
            };
            let what = format!("{subject} is in {subnet}, but no container has that address");
            return Some(fail(what, advice));
        }
        if let Some(other) = cluster.containers.iter().find(|it| it.has_address(address)) {
            return Some(elsewhere::no_common_network(
                self,
                &cluster.describe(other),
                other.network(),
            ));
        }
        if host == DOCKER_HOST_NAME && !host_has_address(address).await {
            let what =
                format!("{host} is {address}{origin}, but the host doesn't have that address");
            let advice = "If the address has changed, recreate the container. If docker0 has lost it, restart Docker";
            return Some(fail(what, &format!("{advice}. {DOCKER_RESTART_WARNING}.")));
        }
        let hidden = cluster.describe(source.peers(cluster).find(|it| it.has_name(host))?);
        let what =
            format!("the container's /etc/hosts maps {host} to {address}, which hides {hidden}");
        let advice = "Remove the entry from `extra_hosts` or `--add-host`.";
        (*origin == Origin::HostsFile).then(|| fail(what, advice))
    }

    /// Checks the policy, route and firewall for an external address. `name` is the name that DNS resolved to it.
    async fn check_egress(&mut self, probe: &Checked, name: Option<&str>) {
        let (address, probed) = (probe.to, &probe.result);
        match policy::egress(self, address, name) {
            Some(step) if step.is_failure() && probed.is_answered() => {
                self.steps.push(Step::warn(&step.check, step.detail).with_advice(
"The connection works anyway. Either the address belongs to an allowed domain, or the \
                     container has a way around its rules, which `netdbctl doctor` reports."));
            }
            Some(step) if step.is_failure() => return self.steps.push(step),
            step => self.steps.extend(step),
        }
        // Check that the container itself lacks the route, because a missing route on the host causes the same error.
        if *probed == ProbeResult::NoRoute && probe::route(&probe.from, address).await.is_none() {
            return self.steps.push(self.no_route_step(address));
        }
        let mut step = self.connection_step(probe);
        if !probed.is_answered()
            && let Some(denied) = Box::pin(policy::through_host(self, address)).await
        {
            self.steps.push(denied);
        } else if probed.is_answered() {
            self.steps.extend(external::check_mtu(self.source, address).await);
        } else {
            let (cause, advice) = external::explain(self, probe).await;
            self.steps.extend(cause);
            step.advice = advice.filter(|_| probed.is_failure() && self.has_no_failure());
        }
        self.steps.push(step);
    }

    /// Explains why the container has no route to an outside address.
    fn no_route_step(&self, address: IpAddr) -> Step {
        let detail = format!("{} has no route to {address}", self.source.name);
        if self.source.is_internal(self.cluster) {
            let advice =
                "The container is only on internal networks. Attach it to a non-internal network.";
            return Reason::InternalNetwork.fail("path", detail).with_advice(advice);
        }
        let advice = "Check the container's default route, and that its network and host support this IP version.";
        Reason::NoRoute.fail("path", detail).with_advice(advice)
    }

    fn connection_step(&self, Checked { to, result, .. }: &Checked) -> Step {
        let detail = self.describe_probe(&self.to.describe(*to), result);
        if result.is_failure() {
            Reason::Connection.fail("connect", detail)
        } else {
            Step::ok("connect", detail)
        }
    }

    async fn probe(&self, address: IpAddr) -> Checked {
        let target = Target::Exact(address, self.to.port, self.to.protocol);
        if self.is_denied {
            return connection::check_denied(&self.source.namespace, target).await;
        }
        connection::check(&self.source.namespace, target).await
    }

    fn describe_probe(&self, target: &str, probed: &ProbeResult) -> String {
        let kind = probe::kind(self.to.port, self.to.protocol);
        format!("{kind} from {} to {target} {}", self.source.name, probed.describe())
    }

    fn has_no_failure(&self) -> bool {
        !self.steps.iter().any(Step::is_failure)
    }
}
