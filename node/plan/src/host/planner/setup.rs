//! The last planning step, which adapts a plan to the host's own routing rules and kernel features.

use alloc::sync::Arc;

use ipnet::IpNet;

use super::{Plan, Planner};
use crate::{
    host::{
        links::{Links, Netns},
        policy::{Fit, HostSetup},
    },
    wireguard,
};

impl Planner {
    /// Replaces the host's observed network setup.
    pub fn handle_setup(&mut self, setup: HostSetup) {
        self.outdated.all |= self.setup.filters_bridges != setup.filters_bridges
            || self.setup.bridge_tracking != setup.bridge_tracking
            || self.setup.lacks_timeouts != setup.lacks_timeouts
            || self.setup.lacks_log != setup.lacks_log
            || self.setup.lans != setup.lans;
        self.stale |= *self.setup != setup;
        self.setup = Arc::new(setup);
    }

    /// The host's most recently observed network setup.
    pub fn setup(&self) -> &Arc<HostSetup> {
        &self.setup
    }

    /// Adds the host-wide routing and firewall settings. Must run after all links are planned.
    pub(super) fn plan_setup(&self, plan: &mut Plan) {
        let wanted = Arc::make_mut(&mut plan.desired);
        let links = wanted.links.get(&Netns::Host).into_iter().flat_map(Links::values);
        let open_ports = &self.host.tunnels.policy.open_ports;
        let ours = links.flat_map(|link| &link.addresses).map(IpNet::trunc);
        let ours = ours.chain(open_ports.is_some().then_some(wireguard::RANGE.into())).collect();
        let fit = Fit::new(&self.setup, &ours);
        wanted.routing = fit.routing.clone();
        if let Some(host) = wanted.firewalls.host_mut() {
            (host.uplinks, host.wireguard) = (fit.uplinks.clone(), open_ports.clone());
            host.sandbox.lacks_timeouts = self.setup.lacks_timeouts;
            host.vxlan_port = Some(self.host.vxlan_port);
            host.vnis = self.catalog.iter().filter_map(|(_, it)| it.record.options.vni).collect();
        }
        plan.fit = Arc::new(fit);
    }
}
