//! Plans each container's external connectivity: its default route, its link to the host's gateway network,
//! and the addresses that published ports forward to.
//!
//! These belong to the container, but are stored with its endpoints. One endpoint holds the default route
//! and, on an overlay, the gateway link. [`settle`] reassigns them whenever an endpoint is added or removed,
//! so that both changes are stored together.

#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    vec::Vec,
};
use core::cmp::Reverse;

use ipnet::IpNet;
use netdb_core::view::OwnerState;

use super::{EgressLink, Local, Locals, Plan, Planner, State};
use crate::{
    host::{
        bridge,
        desired::Desired,
        host_ports::{HostPorts, NoRoute},
        lb::{Kept, kept},
        links::{Attached, Exit, HOST, Interface, Link, Netns, Setting, default_routes, port_name},
        publish::{Published, lead_to},
    },
    records::{EndpointId, LinkName, NetworkId, NetworkRecord},
    tables::{catalog::Catalog, services::Services},
};

/// Decides which of a container's endpoints holds the default route, and which holds the link to the gateway bridge.
/// `spare` lists gateway links that are available for reuse, each with the endpoint that had it. Returns the links that
/// remain unused, whose addresses can be released.
///
/// Among the endpoints with external connectivity, the highest priority gets the default route. Ties go to the endpoint
/// that already has the route, and then to the first interface name.
pub fn settle(
    locals: &mut Locals,
    sandbox: &str,
    catalog: &Catalog,
    spare: impl IntoIterator<Item = (EndpointId, EgressLink)>,
) -> Vec<EgressLink> {
    let spare = spare.into_iter();
    if sandbox == HOST {
        return spare.map(|(_, link)| link).collect();
    }
    let there: Vec<EndpointId> = sandbox_endpoints(locals, sandbox).map(|(id, _)| id).collect();
    let ranked = sandbox_endpoints(locals, sandbox).filter_map(|(id, local)| {
        Some((default_route_rank(local, catalog)?, id, needs_gateway_link(local, catalog)))
    });
    let leading = ranked.min().map(|(_, id, on_overlay)| (id, on_overlay));
    let runtimes = || {
        let mut all = sandbox_endpoints(locals, sandbox);
        all.find(|(_, local)| local.handed_over && needs_gateway_link(local, catalog))
            .map(|(id, _)| id)
    };
    let link_owner =
        leading.filter(|(_, on_overlay)| *on_overlay).map(|(id, _)| id).or_else(runtimes);
    let mut links: Vec<(bool, EndpointId, EgressLink)> = Vec::new();
    for id in there {
        let Some(local) = locals.get_mut(&id) else { continue };
        // If the container has several gateway links, prefer to keep the link that carries the current default route,
        // because open connections are using it.
        links.extend(local.egress_link.take().map(|link| (!local.default_route, id, link)));
        local.default_route = leading.is_some_and(|(leading, _)| leading == id);
    }
    links.sort_by_key(|(is_new, id, _)| (*is_new, *id));
    let mut links = links.into_iter().map(|(_, id, link)| (id, link)).chain(spare);
    if let Some(owner) = link_owner
        && let Some((from, link)) = links.next()
    {
        // A link keeps its name when it passes to another endpoint. The exception is a new link that arrives with an
        // endpoint on a bridge, because that endpoint's own link has the same name.
        let network = locals.get(&from).and_then(|local| catalog.get(local.network));
        let keeps_name = from != owner && network.is_none_or(|it| it.record.needs_gateway_link());
        let link = EgressLink { id: link.id.or(keeps_name.then_some(from)), ..link };
        if let Some(local) = locals.get_mut(&owner) {
            local.egress_link = Some(link);
        }
    }
    links.map(|(_, link)| link).collect()
}

/// Removes the IPv6 default route from a container's gateway link once the container has left its last IPv6 network
/// with external connectivity.
pub fn withdraw_ipv6_exit(locals: &mut Locals, sandbox: &str, catalog: &Catalog) {
    let has_v6 = |local: &Local| local.addresses.iter().any(|net| net.addr().is_ipv6());
    if sandbox == HOST
        || sandbox_endpoints(locals, sandbox)
            .any(|(_, it)| has_v6(it) && needs_gateway_link(it, catalog))
    {
        return;
    }
    let owner = sandbox_endpoints(locals, sandbox).find(|(_, local)| local.egress_link.is_some());
    let link = owner.map(|(id, _)| id).and_then(|id| locals.get_mut(&id)?.egress_link.as_mut());
    if let Some(link) = link.filter(|link| link.exit == Exit::Ipv6) {
        link.exit = Exit::Replies;
    }
}

/// Whether this overlay endpoint provides its container's default route, but still needs a link to the host's gateway
/// bridge to carry that route.
pub fn lacks_link(local: &Local, catalog: &Catalog) -> bool {
    local.default_route && local.egress_link.is_none() && needs_gateway_link(local, catalog)
}

/// Finds a port that is published by an endpoint itself, rather than by its service, but can't be forwarded to the
/// container. Returns the endpoint, the port and the reason. The reason is `None` if the container has no address of
/// the port's IP version.
pub fn unreached(
    locals: &Locals,
    catalog: &Catalog,
) -> Option<(EndpointId, Published, Option<NoRoute>)> {
    let exits = EgressInterfaces::new(locals, catalog);
    locals.iter().find_map(|(id, local)| {
        let first = local.published.first()?;
        let reached =
            catalog.get(local.network).map(|on| exits.dnat_addresses(local, &on.record))?;
        let (port, why) = match reached {
            Err(why) => (first, Some(why)),
            Ok(at) => (local.published.iter().find(|port| lead_to(port, at).is_none())?, None),
        };
        Some((*id, port.clone(), why))
    })
}

/// All endpoints of the containers that may have published ports.
pub fn locals_with_ports(locals: &Locals, services: &Services) -> Locals {
    let with_ports: BTreeSet<_> = services.with_ports().map(|(_, it)| &it.record.name).collect();
    let sandboxes = locals.values().filter(|local| {
        !local.published.is_empty()
            || local.backend.as_ref().is_some_and(|it| with_ports.contains(&it.service))
    });
    let sandboxes: BTreeSet<&str> = sandboxes.map(|local| &*local.netns).collect();
    locals.filtered(|_, local| sandboxes.contains(&*local.netns))
}

fn sandbox_endpoints<'a>(
    locals: &'a Locals,
    sandbox: &'a str,
) -> impl Iterator<Item = (EndpointId, &'a Local)> {
    let there = locals.iter().filter(move |(_, local)| local.netns == sandbox);
    there.map(|(id, local)| (*id, local))
}

/// An endpoint's rank as a candidate for the default route, where the lowest wins. `None` if it is
/// ineligible.
fn default_route_rank(
    local: &Local,
    catalog: &Catalog,
) -> Option<(bool, Reverse<i32>, bool, LinkName)> {
    let record = catalog.get(local.network).map(|listed| &listed.record);
    // If a container runtime moves the interface into the container, the runtime also configures its routes, so netnode
    // adds no default route there. netnode still adds the default route on macvlan interfaces.
    let is_ours = !local.handed_over || record.is_some_and(|on| on.driver.is_on_wire());
    let leads_out = match record {
        Some(record) => is_ours && !record.options.internal && !local.is_device_gateway(),
        // The network was removed, or is not known yet.
        None => local.default_route,
    };
    leads_out.then(|| {
        let priority = Reverse(local.gw_priority);
        (record.is_none(), priority, !local.default_route, local.interface.clone())
    })
}

/// Whether the endpoint needs a link to the host's gateway bridge for external connectivity. If its network is unknown,
/// returns whether the endpoint already has such a link.
fn needs_gateway_link(local: &Local, catalog: &Catalog) -> bool {
    match catalog.get(local.network).map(|listed| &listed.record) {
        Some(record) => record.needs_gateway_link() && !record.options.internal,
        None => local.egress_link.is_some(),
    }
}

/// The interface that published ports forward to. It carries the container's default route, so that replies
/// take the same path as requests.
#[derive(Clone, Debug)]
struct EgressInterface {
    endpoint: EndpointId,
    network: NetworkId,
    addresses: Vec<IpNet>,
    /// If this interface has only IPv4 or only IPv6, the endpoint that provides the default route for the other IP
    /// version.
    secondary: Option<EndpointId>,
}

/// The egress interfaces of a set of local containers.
#[derive(Clone, Debug)]
pub(super) struct EgressInterfaces<'a> {
    /// All endpoints of these containers.
    pub(super) locals: &'a Locals,
    by_sandbox: BTreeMap<&'a str, EgressInterface>,
    /// The endpoints of each container.
    containers: BTreeMap<&'a str, Vec<(EndpointId, &'a Local)>>,
}

impl<'a> EgressInterfaces<'a> {
    pub(super) fn new(locals: &'a Locals, catalog: &Catalog) -> Self {
        let mut exits = Self { locals, by_sandbox: BTreeMap::new(), containers: BTreeMap::new() };
        for (id, local) in locals.iter().filter(|(_, local)| local.netns != HOST) {
            exits.containers.entry(&local.netns).or_default().push((*id, local));
            let (network, addresses) = match &local.egress_link {
                Some(out) => (out.network, out.usable_addresses().collect()),
                None if local.default_route && has_host_gateway(local, catalog) => {
                    (local.network, local.addresses.clone())
                }
                None => continue,
            };
            let exit = EgressInterface { endpoint: *id, network, addresses, secondary: None };
            exits.by_sandbox.insert(&local.netns, exit);
        }
        for (path, exit) in &mut exits.by_sandbox {
            let there = exits.containers.get(path).map_or(&[][..], Vec::as_slice);
            if let Some((id, local, is_v4)) = other_family_egress(there, &exit.addresses, catalog)
                && has_host_gateway(local, catalog)
            {
                let more = local.addresses.iter().filter(|net| net.addr().is_ipv4() == is_v4);
                exit.addresses.extend(more);
                exit.secondary = Some(id);
            }
        }
        exits
    }

    /// The addresses at which host ports reach an endpoint's container.
    ///
    /// # Errors
    /// Host ports can't forward to the container.
    pub(super) fn dnat_addresses<'b>(
        &'b self,
        local: &'b Local,
        network: &NetworkRecord,
    ) -> Result<&'b [IpNet], NoRoute> {
        let exit = self.by_sandbox.get(&*local.netns).map(|exit| exit.addresses.as_slice());
        match network.driver {
            _ if network.options.internal => Err(NoRoute::Internal),
            _ if network.has_host_gateway() => Ok(exit.unwrap_or(&local.addresses)),
            driver if driver.is_tunnelled() => exit.ok_or(NoRoute::Elsewhere),
            driver => Err(NoRoute::Driver(driver)),
        }
    }

    /// Builds the input for planning an endpoint's port on the bridge of `network`, which is either the endpoint's own
    /// network or the host's gateway network. `ports` holds the host ports assigned to service backends, and
    /// `is_mesh_backend` identifies the backends of the routing mesh.
    pub(super) fn on_bridge(
        &self,
        network: NetworkId,
        (id, local): (EndpointId, &Local),
        ports: &HostPorts,
        is_mesh_backend: impl Fn(EndpointId) -> bool,
    ) -> Option<bridge::Endpoint> {
        let out = local.egress_link.as_ref().filter(|out| out.network == network);
        let (link, attached, mac, addresses) = match out {
            _ if local.network == network => (id, local.attached(), local.mac, &local.addresses),
            None => return None,
            Some(out) => {
                let (sandbox, interface) = (local.link_sandbox().into(), out.interface.clone());
                let attached = Attached {
                    netns: sandbox,
                    interface,
                    default_route: true,
                    handed_over: false,
                    // Also set this flag if any other container runtime manages the interface, because such a runtime,
                    // like Docker, may add its own default route at any time.
                    beside_docker: local.beside_docker || local.handed_over,
                };
                (out.id.unwrap_or(id), attached, out.mac, &out.addresses)
            }
        };
        let own = [(id, local)];
        // All published ports of a container forward to one of its interfaces.
        let exit = self.by_sandbox.get(&*local.netns);
        let of = match exit {
            None => &own[..],
            Some(exit) if (exit.endpoint, exit.network) == (id, network) => {
                self.containers.get(&*local.netns).map_or(&own[..], Vec::as_slice)
            }
            Some(_) => &[],
        };
        let given = |id| ports.given.get(&id).into_iter().flatten();
        let published = of.iter().flat_map(|(id, of)| of.published.iter().chain(given(*id)));
        let is_second = exit.is_some_and(|exit| exit.secondary == Some(id));
        Some(bridge::Endpoint {
            interface: Interface { id: link, attached, mac, addresses: addresses.clone() },
            published: published.cloned().collect(),
            reached: exit.map_or(addresses, |exit| &exit.addresses).clone(),
            shares_ports: is_second || of.iter().any(|(id, _)| is_mesh_backend(*id)),
            kept: kept_connections(if of.is_empty() { &own } else { of }),
            exit: out.map_or(Exit::All, |out| out.exit),
        })
    }

    /// The ports that are published by endpoints themselves, rather than by services, but can't be forwarded to the
    /// containers.
    fn unreachable_ports(&self) -> impl Iterator<Item = (EndpointId, &'a Published)> {
        let all =
            self.containers.iter().filter_map(|(path, of)| Some((of, self.by_sandbox.get(path)?)));
        all.flat_map(|(of, exit)| {
            let ports = of
                .iter()
                .flat_map(|(id, local)| local.published.iter().map(move |port| (*id, port)));
            ports.filter(|(_, port)| lead_to(port, &exit.addresses).is_none())
        })
    }
}

impl Planner {
    /// If the network of a container's default route lacks an IP version, adds a default route for that
    /// version on the next best network.
    pub(super) fn plan_other_family_routes(
        &self,
        exits: &EgressInterfaces<'_>,
        wanted: &mut Desired,
    ) {
        for there in exits.containers.values() {
            let Some((_, leading)) = there.iter().find(|(_, local)| local.default_route) else {
                continue;
            };
            let link =
                leading.egress_link.as_ref().map_or(&leading.addresses, |out| &out.addresses);
            let second = other_family_egress(there, link, &self.catalog);
            let Some((_, local, is_v4)) = second else { continue };
            let place = Netns::of_sandbox(&local.netns);
            if let Some(link) = wanted.link_mut(&place, &local.interface)
                && let Some(on) = self.catalog.get(local.network)
            {
                let routes = default_routes(&on.record, &local.addresses, &local.attached());
                let routes = routes.into_iter().filter(|route| route.to.addr().is_ipv4() == is_v4);
                link.routes.extend(routes);
            }
        }
    }

    /// Adjusts the desired links of these endpoints so that they respect the sysctls and routes that each container has
    /// set for itself.
    pub(super) fn adapt_to_containers(&self, locals: &Locals, wanted: &mut Desired) {
        for (id, local) in locals.iter().filter(|(_, local)| local.link_sandbox() != HOST) {
            let place = Netns::of_sandbox(local.link_sandbox());
            for interface in local.interfaces().filter(|_| local.handed_over || local.beside_docker)
            {
                wanted
                    .link_mut(&place, interface)
                    .into_iter()
                    .for_each(Link::record_default_routes);
            }
            let Some(out) = &local.egress_link else { continue };
            if let Some(link) = wanted.link_mut(&place, &out.interface).filter(|_| out.lacks_v6) {
                link.settings.insert(Setting::DisableV6, 1);
            }
            // If network policies restrict the container, keep its port on the gateway bridge down until the runtime
            // has moved the endpoint into the container. The host's policy rules don't cover the container before then.
            if local.is_waiting()
                && local.workload(&self.catalog).is_guarded()
                && let Some(name) = port_name(out.id.unwrap_or(*id))
                && let Some(port) = wanted.link_mut(&Netns::Host, &name)
            {
                port.stays_down = true;
                port.fdb_local.clear();
            }
        }
    }

    /// Records faults for endpoints whose containers lack external connectivity or have an unreachable
    /// published port.
    pub(super) fn plan_egress(&self, exits: &EgressInterfaces<'_>, plan: &mut Plan) {
        for (id, port) in exits.unreachable_ports() {
            let why = format!(
                "cannot publish {port}: the network that provides the container's default route has no address of \
                 the same IP version"
            );
            plan.faults.insert(id, State::Error(why));
        }
        let lacking = self.locals.iter().filter(|(_, local)| lacks_link(local, &self.catalog));
        for (id, local) in lacking {
            let state = match self.egress_errors.get(&local.netns) {
                Some(why) => {
                    State::Error(format!("the container has no external connectivity: {why}"))
                }
                None => State::Pending(
                    "the container's external connectivity is still being set up".into(),
                ),
            };
            plan.faults.insert(*id, state);
        }
    }
}

fn has_host_gateway(local: &Local, catalog: &Catalog) -> bool {
    catalog.get(local.network).is_some_and(|listed| listed.record.has_host_gateway())
}

/// Finds a second endpoint to carry the default route for the IP version that `addresses`, the addresses of the default
/// route's interface, lack. Returns that endpoint, and whether the missing version is IPv4.
fn other_family_egress<'a>(
    there: &[(EndpointId, &'a Local)],
    addresses: &[IpNet],
    catalog: &Catalog,
) -> Option<(EndpointId, &'a Local, bool)> {
    let is_v4 = !addresses.first()?.addr().is_ipv4();
    if there.len() < 2 || addresses.iter().any(|net| net.addr().is_ipv4() == is_v4) {
        return None;
    }
    let leads_out = |local: &&Local| {
        let Some(listed) = catalog.get(local.network) else { return false };
        let subnets = &listed.record.subnets;
        let mut gateways = subnets.iter().filter_map(|subnet| subnet.gateway);
        !listed.record.needs_gateway_link() && gateways.any(|at| at.is_ipv4() == is_v4)
    };
    let able = there.iter().filter(|(_, local)| !local.default_route && leads_out(local));
    let ranked =
        able.filter_map(|(id, local)| Some((default_route_rank(local, catalog)?, *id, *local)));
    let first = ranked.min_by(|one, other| (&one.0, one.1).cmp(&(&other.0, other.1)));
    first.map(|(_, id, local)| (id, local, is_v4))
}

/// Decides which of a container's existing connections may stay open, from the state of the service backends in that
/// container. A container without backends keeps all its connections.
fn kept_connections(endpoints: &[(EndpointId, &Local)]) -> Option<Kept> {
    let backends = endpoints.iter().filter_map(|(_, local)| local.backend.as_ref());
    let publishes = endpoints.iter().any(|(_, l)| l.backend.is_none() && !l.published.is_empty());
    if publishes || backends.clone().next().is_none() {
        return Some(Kept::All);
    }
    backends.filter_map(|backend| kept(OwnerState::Alive, backend)).max()
}
