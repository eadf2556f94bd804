//! Plans the network policies in the namespaces of overlays. Rules are parsed and identities are derived only for the
//! containers and addresses whose inputs have changed since the last plan.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::{mem, net::IpAddr};

use ipnet::IpNet;

use super::{Local, Locals, Plan, Planner, State};
use crate::{
    access::{Identity, Rule, Rules, Source, Workload},
    cow_map::CowMap,
    host::{
        firewall::{
            BridgeTracking, Clients, Firewall, GroupList, OverlayAccess, OverlayPort, PortMode,
        },
        links::{HOST, Netns, Setting, port_name},
        overlay::{self, BRIDGE, Claim, Lost},
    },
    records::{Direction, EndpointId, LinkName, NetworkId},
    tables::{Row, RowChange, Rows},
};

const UNSUPPORTED: &str = "the endpoint's traffic is blocked, because this host's kernel cannot enforce its ingress \
    rules; run `netdbctl doctor` to see what the kernel needs, or remove the rules";

impl Planner {
    /// If a row change affects an endpoint or its policy labels, marks the endpoint's old and new addresses so that the
    /// next plan recomputes their policy identity. Must run before the change is applied.
    pub(super) fn mark_members(&mut self, change: &RowChange) {
        let (network, holder, new) = match change {
            RowChange::Endpoint(network, holder, row) => {
                (network, holder, row.as_ref().map(|row| &*row.record))
            }
            RowChange::Labels(network, holder, row) => {
                if holder.0 != self.host.node
                    && row.as_ref().is_some_and(|it| it.record.allow.is_some())
                {
                    self.remote_ingress.insert(*network, *holder);
                } else {
                    self.remote_ingress.remove(network, holder);
                }
                (network, holder, None)
            }
            _ => return,
        };
        let old = self.tables.of(*network).and_then(|rows| rows.endpoint(*holder));
        for record in old.map(|(record, _)| record).into_iter().chain(new) {
            self.outdated.mark_addresses(*network, &record.addresses);
        }
    }

    /// Adds the policies of all overlays to `plan`, which must already contain the overlays' links.
    pub(super) fn plan_overlay_access(&mut self, plan: &mut Plan) {
        let mut before = mem::take(&mut self.overlay_access);
        let wanted = Arc::make_mut(&mut plan.desired);
        let outdated = self.locals.filtered(|_, it| self.outdated.containers.contains(&it.netns));
        for (&id, network) in &self.networks {
            let place = Netns::Network(id);
            let listed = self.catalog.get(id).filter(|it| it.record.supports_policies());
            let Some(listed) = listed.filter(|_| wanted.links.contains_key(&place)) else {
                continue;
            };
            let before = before.remove(&id).filter(|_| !self.outdated.all);
            let mut access = self.update_access(id, before, &network.lost, &outdated);
            access.binds_addresses |= listed.record.options.is_isolated();
            if access.tracking == Some(BridgeTracking::Netfilter)
                && let Some(bridge) =
                    LinkName::new(BRIDGE).ok().and_then(|name| wanted.link_mut(&place, &name))
            {
                bridge.settings.extend([(Setting::BridgeFilter, 1), (Setting::BridgeFilterV6, 1)]);
            }
            for (endpoint, _) in access.ports.iter().filter(|(_, it)| it.mode == PortMode::Blocked)
            {
                if self.locals.get(endpoint).is_some_and(|local| !local.policy.is_pending) {
                    plan.faults.insert(*endpoint, State::Error(UNSUPPORTED.into()));
                }
            }
            // List the overlay's namespace in the plan even if it has no policies, so that stale firewall rules are
            // removed from it.
            let needed = (access.is_partial || access.is_enforced()).then(|| access.clone());
            wanted.firewalls.insert(place, Firewall::Overlay(needed));
            self.overlay_access.insert(id, access);
        }
    }

    fn update_access(
        &self,
        network: NetworkId,
        before: Option<OverlayAccess>,
        lost: &Lost,
        outdated: &Locals,
    ) -> OverlayAccess {
        let (is_new, candidates) =
            (before.is_none(), if before.is_none() { &self.locals } else { outdated });
        let OverlayAccess { mut ports, mut members, tracking: was_tracking, .. } =
            before.unwrap_or_default();
        if is_new || !self.outdated.containers.is_empty() {
            let is_gone =
                |id: &EndpointId| self.locals.get(id).is_none_or(|it| it.network != network);
            for id in ports.keys().copied().filter(is_gone).collect::<Vec<_>>() {
                ports.remove(&id);
            }
            for (id, local) in candidates.iter().filter(|(_, it)| it.network == network) {
                ports.extend(self.overlay_port(*id, local, lost).map(|port| (*id, port)));
            }
        }
        let is_restricted = ports.values().any(|it| matches!(it.mode, PortMode::Restricted(_)));
        if !is_restricted {
            members = CowMap::new();
        } else if was_tracking.is_none() {
            members.extend(self.identities(network, None));
        } else if let Some(outdated) = self.outdated.addresses.get(&network) {
            for address in outdated {
                members.remove(address);
            }
            members.extend(self.identities(network, Some(outdated)));
        }
        OverlayAccess {
            binds_addresses: is_restricted || self.has_remote_ingress_rules(network),
            tracking: self.setup.bridge_tracking.filter(|_| is_restricted),
            ports,
            members,
            is_partial: !self.heard,
            lacks_log: self.setup.lacks_log,
        }
    }

    /// Whether containers on other hosts may have ingress rules on this network. Those rules identify clients by source
    /// address, so they rely on this host's containers not spoofing addresses.
    fn has_remote_ingress_rules(&self, network: NetworkId) -> bool {
        self.catalog.rules(network).any(|rule| rule.direction == Direction::Ingress)
            || !self.remote_ingress.get(&network).is_empty()
    }

    fn overlay_port(&self, id: EndpointId, local: &Local, lost: &Lost) -> Option<OverlayPort> {
        let workload = local.workload(&self.catalog);
        let mode = match &workload.ingress {
            _ if local.netns == HOST && !local.is_waiting() => PortMode::Host,
            _ if workload.is_pending => PortMode::Blocked,
            None => PortMode::Open,
            Some(_) if self.setup.bridge_tracking.is_none() => PortMode::Blocked,
            Some(rules) => PortMode::Restricted(resolve(&workload, rules)),
        };
        let addresses = local.addresses.iter().map(IpNet::addr);
        let addresses = addresses.filter(|at| !lost.contains(&(id, Claim::Address(*at)))).collect();
        Some(OverlayPort { name: port_name(id)?, mac: local.mac, addresses, mode })
    }

    /// The network policy identity of each address on `network`, or of `only` some. If several endpoints claim
    /// an address, it gets the identity of the endpoint that wins the conflict.
    fn identities(
        &self,
        network: NetworkId,
        only: Option<&BTreeSet<IpAddr>>,
    ) -> Vec<(IpAddr, Identity)> {
        let (node, rows) = (self.host.node, self.tables.of(network));
        let is_selected = |address| only.is_none_or(|only| only.contains(&address));
        let has_selected =
            |addresses: &[IpNet]| addresses.iter().any(|net| is_selected(net.addr()));
        let own = self
            .locals
            .iter()
            .filter(|(_, it)| it.network == network && has_selected(&it.addresses));
        let own: Vec<_> = own.map(|(id, local)| (*id, local.record(&[], 0))).collect();
        let own =
            own.iter().map(|(id, record)| ((node, *id), Row { owner: node, live: true, record }));
        let holders: Vec<_> = match only
            .zip(self.networks.get(&network).map(|it| &it.remote.settled))
        {
            Some((only, all)) => {
                only.iter().filter_map(|at| all.addresses.get(at)).chain(&all.contested).collect()
            }
            None => rows.into_iter().flat_map(Rows::records).map(|(holder, _)| holder).collect(),
        };
        let remote = holders.into_iter().filter_map(|it| Some((*it, rows?.endpoint_row(*it)?)));
        let remote =
            remote.filter(|(_, row)| row.owner != node && has_selected(&row.record.addresses));
        let mut claims: BTreeMap<IpAddr, BTreeMap<_, _>> = BTreeMap::new();
        for (holder, Row { owner, live, record }) in remote.chain(own) {
            for address in record.addresses.iter().map(IpNet::addr).filter(|at| is_selected(*at)) {
                claims.entry(address).or_default().insert(holder, Row { owner, live, record });
            }
        }
        let identity = |(address, claimants)| {
            let holder @ (owner, id) = *overlay::settle(&claimants).addresses.get(&address)?;
            let record = claimants.get(&holder)?.record;
            let labels = if owner == node {
                Some(&self.locals.get(&id)?.policy)
            } else {
                rows?.labels(holder)
            };
            Some((address, Identity::new(&record.name, record.backend.as_ref(), labels)))
        };
        claims.into_iter().filter_map(identity).collect()
    }
}

/// Resolves the client names in a workload's ingress rules to groups of clients. Named clients that are allowed the
/// same ports are merged into one rule.
fn resolve(workload: &Workload, rules: &Rules<Source>) -> BTreeSet<Rule<Clients>> {
    let (mut resolved, mut groups) = (BTreeSet::new(), BTreeMap::<_, Vec<_>>::new());
    for Rule { peer, ports } in &rules.valid {
        let peer = match peer {
            Source::Any => Clients::Any,
            Source::Block(block) => Clients::Block(*block),
            named => {
                groups.entry(*ports).or_default().extend(workload.groups(named));
                continue;
            }
        };
        resolved.insert(Rule { peer, ports: *ports });
    }
    for (ports, groups) in groups.into_iter().filter(|(_, groups)| !groups.is_empty()) {
        resolved.insert(Rule { peer: Clients::Groups(GroupList::new(&groups)), ports });
    }
    resolved
}
