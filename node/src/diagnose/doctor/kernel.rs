//! Reports rejected rules, and the missing kernel features that the cluster uses.

use std::collections::BTreeSet;

use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::{missing_features, missing_modules_advice};
use netnode_plan::{
    host::firewall::FilterFeature,
    records::{Driver, GATEWAY, INGRESS, NetworkRecord},
};
use netnode_runtime::tasks::spawn_blocking;

use super::warning;
use crate::{diagnose::Context, endpoints::Endpoints};

/// The parts of the configuration that depend on optional kernel features.
#[derive(Default)]
struct Usage<'a> {
    /// The networks that users have created.
    networks: Vec<&'a NetworkRecord>,
    has_egress_limits: bool,
    has_published_ports: bool,
    has_services: bool,
}

/// Warns about required kernel features that are missing. Detection creates a namespace with interfaces, so
/// it is too expensive for the periodic checks.
pub(super) async fn examine(Context { networks, endpoints, .. }: &Context) -> Vec<Finding> {
    let missing = spawn_blocking(missing_features).await.into_iter().flatten().flatten();
    let (catalog, shown) = (networks.catalog(), endpoints.watch().borrow().clone());
    let records = catalog.iter().map(|(_, listed)| &listed.record);
    let has_routing_mesh = !shown.mesh.open.is_empty();
    let usage = Usage {
        networks: records.filter(|it| ![INGRESS, GATEWAY].contains(&it.name.as_str())).collect(),
        has_egress_limits: shown.locals.values().any(|it| it.bandwidth.egress_bps.is_some()),
        has_published_ports: has_routing_mesh
            || shown.hosted.values().any(|ports| !ports.is_empty())
            || shown.locals.iter().any(|(_, local)| !local.published.is_empty()),
        has_services: endpoints.has_services(),
    };
    let needed = missing.filter(|feature| usage.needs(feature.option));
    let advice = spawn_blocking(missing_modules_advice).await.ok().flatten();
    let advice = advice.map_or_default(|it| format!("; {it}"));
    needed.map(|feature| warning(Cause::Kernel, format!("{feature}{advice}"))).collect()
}

/// Reports the features whose rules the kernel rejects.
pub(super) fn rejected_rules(endpoints: &Endpoints) -> Vec<Finding> {
    let rejected = endpoints.watch().borrow().rejected.clone();
    let messages: BTreeSet<_> =
        rejected.iter().map(|((_, feature), why)| (*feature, why)).collect();
    let finding = |(feature, why): (_, &String)| Finding {
        is_fault: !matches!(feature, FilterFeature::NestedDns | FilterFeature::Localhost),
        ..warning(Cause::Kernel, why)
    };
    messages.into_iter().map(finding).collect()
}

impl Usage<'_> {
    fn needs(&self, kernel_option: &str) -> bool {
        let mut networks = self.networks.iter();
        match kernel_option {
            "CONFIG_MACVLAN" => networks.any(|it| it.driver == Driver::Macvlan),
            "CONFIG_VLAN_8021Q" => {
                networks.flat_map(|it| &it.options.parent).any(|it| it.vlan.is_some())
            }
            "CONFIG_INET_ESP" => networks.any(|it| it.options.encrypted),
            "CONFIG_IPV6" => {
                networks.flat_map(|it| &it.subnets).any(|it| it.prefix.addr().is_ipv6())
            }
            "CONFIG_NETFILTER_EGRESS" => self.has_egress_limits,
            "CONFIG_NF_TABLES_BRIDGE" => self.has_published_ports,
            "CONFIG_NF_CONNTRACK_TIMEOUT" => self.has_published_ports || self.has_services,
            // A default network needs bridges, veth pairs, VXLAN and nftables.
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netnode_kernel::EGRESS;

    #[test]
    fn missing_optional_kernel_features_are_reported_only_if_the_cluster_uses_them() {
        let unused = Usage::default();
        assert!(unused.needs("CONFIG_VXLAN"));
        for option in ["CONFIG_VLAN_8021Q", "CONFIG_INET_ESP", "CONFIG_IPV6", EGRESS.option] {
            assert!(!unused.needs(option), "{option}");
        }
        assert!(Usage { has_egress_limits: true, ..Usage::default() }.needs(EGRESS.option));
        assert!(Usage { has_services: true, ..unused }.needs("CONFIG_NF_CONNTRACK_TIMEOUT"));
    }
}
