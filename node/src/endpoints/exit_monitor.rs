//! Keeps the outbound routing of running containers consistent with their gateways, sysctls and published ports, which
//! can change at any time.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use netnode_api::doctor::Cause;
use netnode_kernel::{is_v6_disabled, keep_udp_reply_source};
use netnode_plan::{
    host::planner::{EgressLink, Local, Locals, locals_with_ports},
    records::{EndpointId, Protocol},
    tables,
};

use super::Endpoints;
use crate::{
    runtime::{fallbacks::Fallback, tasks, timers::polls},
    services::Services,
};

/// The interval between checks of all containers.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

const KEEP_SOURCE: Fallback = Fallback::note(
    Cause::Container,
    "install the rules for UDP replies in a Docker container",
    "a server that listens on all addresses can't answer on published UDP ports. Use `ports:` for that server",
);

/// Sandboxes, each with an address at which it receives UDP requests.
type UdpServers = BTreeSet<(String, IpAddr)>;

impl Endpoints {
    /// Runs until the node stops.
    pub(super) async fn monitor_exits(self, services: Services) {
        let (mut snapshot, mut tick) = (self.planning.watch(), polls(CHECK_INTERVAL));
        let mut served = UdpServers::new();
        while self.gate.wait_open().await.is_ok() {
            let is_due = tokio::select! {
                _ = tick.tick() => true,
                changed = snapshot.changed() => if changed.is_ok() { false } else { return },
            };
            let locals = self.planning.locals();
            let with_ports = locals_with_ports(&locals, &services.all());
            if is_due {
                // Clear the cache so that the rules are installed again, in case a container has flushed them.
                served.clear();
                self.limit_all(&locals).await;
                // The `ports:` of a Docker container use its gateway link too.
                let has_ports = |(id, it): &(&EndpointId, &Local)| {
                    it.handed_over || with_ports.contains_key(id)
                };
                for (id, local) in locals.iter().filter(has_ports) {
                    self.update_v6(*id, local).await;
                }
            }
            let new = &udp_servers(&with_ports, &services.all()) - &served;
            if is_due || !new.is_empty() {
                served.extend(new.iter().cloned());
                self.keep_reply_sources(new).await;
            }
        }
    }

    /// Limits the default routes of each container to the smallest MTU among its endpoints.
    async fn limit_all(&self, locals: &Locals) {
        let mut all: Vec<_> = locals.iter().filter(|(_, it)| it.exit_mtu.is_some()).collect();
        all.sort_by_key(|(_, local)| Reverse(local.exit_mtu));
        let smallest: BTreeMap<_, _> = all.iter().map(|(id, it)| (&it.netns, **id)).collect();
        for id in smallest.into_values() {
            self.limit_mtu(id).await;
        }
    }

    /// Records whether a container has disabled IPv6. Its published ports then refuse IPv6 clients, which switch
    /// to IPv4 instead of timing out.
    async fn update_v6(&self, id: EndpointId, local: &Local) {
        let Some(link) = &local.egress_link else { return };
        let Some(sandbox) = self.container_of(local) else { return };
        let interface = link.interface.clone();
        let lacks_v6 = tasks::blocking(move || is_v6_disabled(&sandbox, interface.as_str())).await;
        if lacks_v6 != link.lacks_v6 {
            // Ignore a failure, because the next periodic check tries the update again.
            let _ = self.gateway.change_link(id, |link| link.lacks_v6 = lacks_v6).await;
        }
    }

    async fn keep_reply_sources(&self, servers: UdpServers) {
        if servers.is_empty() {
            // With no containers that publish UDP ports, as on most hosts, there is nothing to install. Clear any
            // earlier error and return, without using a blocking thread.
            KEEP_SOURCE.succeed();
            return;
        }
        let sandboxes = self.sandboxes();
        let install = move || {
            let open =
                servers.iter().filter_map(|(path, at)| Some((sandboxes.find(path).ok()?, *at)));
            let results: Vec<_> =
                open.map(|(sandbox, at)| keep_udp_reply_source(&sandbox, at)).collect();
            results.into_iter().collect::<Result<(), _>>()
        };
        KEEP_SOURCE.check(tasks::blocking(install).await);
    }
}

/// Finds the Docker containers with published UDP ports, whose default route may not use their gateway link.
fn udp_servers(locals: &Locals, services: &tables::services::Services) -> UdpServers {
    let serves_udp = |local: &&Local| {
        let service = local.backend.as_ref().and_then(|own| services.named(&own.service));
        let ports = service.into_iter().flat_map(|(_, it)| &it.record.ports).map(|it| it.protocol);
        ports
            .chain(local.published.iter().map(|it| it.front.protocol))
            .any(|it| it == Protocol::Udp)
    };
    let in_docker = || locals.values().filter(|it| it.handed_over || it.beside_docker);
    let in_docker = || in_docker().filter(|local| !local.is_waiting());
    let serving: BTreeSet<&String> = in_docker().filter(serves_udp).map(|it| &it.netns).collect();
    let mut servers = UdpServers::new();
    for local in in_docker().filter(|local| serving.contains(&local.netns)) {
        let addresses = local.egress_link.iter().flat_map(EgressLink::usable_addresses);
        servers.extend(addresses.map(|net| (local.netns.clone(), net.addr())));
    }
    servers
}
