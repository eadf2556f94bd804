//! Finds the settings of a project and of Docker that work on a bridge, and not on a cluster network. This module does no
//! I/O.

use netnode_api::{
    compose::{CheckNetwork, DockerSetup, ignored_defaults_warning, lost_ports_refusal},
    doctor::Finding,
    networks::ANY_IPV4_SUBNET,
};

use super::{
    docker::Drivers,
    model::{Project, Resource, Service},
    plan::{Plan, Step},
};

/// The networks that are new on this host, for a comparison with its rules and with Docker's defaults.
pub(super) fn new_networks(project: &Project, plan: &Plan) -> Vec<CheckNetwork> {
    let describe = |(step, network): (&Step, &Resource)| CheckNetwork {
        name: step.name.clone(),
        subnets: step.definition.subnets.clone(),
        internal: network.internal,
        options: Some(network.driver_opts.clone()),
    };
    new_steps(project, plan).map(describe).collect()
}

/// Returns the warnings for a plan that has not been applied yet. None of them concerns access.
pub(super) fn warnings(project: &Project, plan: &Plan, setup: &DockerSetup) -> Vec<String> {
    let mut all: Vec<_> = setup.findings.iter().map(Finding::told).collect();
    let defaults = &setup.defaults;
    for (step, network) in new_steps(project, plan) {
        let mut ignored =
            defaults.ignored_options(&network.driver_opts, network.enable_ipv6.is_some());
        let is_automatic = |it: &String| it == ANY_IPV4_SUBNET || it.contains(':');
        if !defaults.address_pools.is_empty() && step.definition.subnets.iter().all(is_automatic) {
            ignored.push(format!("default-address-pools ({})", defaults.address_pools.join(", ")));
        }
        if !ignored.is_empty() {
            all.push(ignored_defaults_warning(&format!("network {}", step.name), &ignored));
        }
    }
    all
}

/// Refuses the services that would lose their `ports:`. Docker publishes ports only through a bridge, and adds
/// `docker_gwbridge` only to a container without another gateway.
pub(super) fn lost_ports(project: &Project, drivers: &Drivers) -> Vec<String> {
    let refuse = |(name, service): (&String, &Service)| {
        let joined = service.networks.keys().filter_map(|key| project.networks.get(key));
        let joined: Vec<_> =
            joined.filter_map(|it| Some((it, gateway_driver(it, drivers)?))).collect();
        let has = |wanted: &str| joined.iter().any(|(_, driver)| *driver == wanted);
        let (lan, driver) =
            joined.iter().find(|(_, driver)| ["macvlan", "ipvlan"].contains(driver))?;
        (!service.ports.is_empty() && has("netnode") && !has("bridge"))
            .then(|| lost_ports_refusal(&format!("service {name}"), driver, &lan.name))
    };
    project.services.iter().filter_map(refuse).collect()
}

/// The steps for the file's own networks that are new on this host.
fn new_steps<'a>(
    project: &'a Project,
    plan: &'a Plan,
) -> impl Iterator<Item = (&'a Step, &'a Resource)> {
    plan.networks.iter().filter(|it| it.is_new).filter_map(|step| {
        let mut replaced = project.networks.values().filter(|it| it.is_replaced());
        Some((step, replaced.find(|it| it.name == step.name)?))
    })
}

/// The driver that a network has after the command, unless the network is internal.
fn gateway_driver<'a>(network: &'a Resource, drivers: &'a Drivers) -> Option<&'a str> {
    if network.external {
        return drivers.get(&network.name).map(String::as_str);
    }
    (!network.internal).then(|| if network.is_replaced() { "netnode" } else { &network.driver })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::{super::plan::Facts, *};

    fn report(service: &Value, network: &Value, is_new: bool) -> String {
        let project = json!({ "services": { "web": service }, "networks": {
            "default": network, "own": { "name": "own", "driver": "ipvlan" },
            "lan": { "name": "lan", "external": true }, "proxy": { "name": "proxy", "external": true },
        } });
        let facts = Facts { project: from_value(project).unwrap(), ..Facts::default() };
        let defaults = json!({
            "options": { "com.docker.network.enable_ipv6": "true" }, "address_pools": ["10.200.0.0/16"],
        });
        let setup = from_value(json!({ "defaults": defaults })).unwrap();
        let drivers = from_value(json!({ "lan": "macvlan", "proxy": "bridge" })).unwrap();
        let mut plan = facts.plan();
        plan.networks[0].is_new = is_new;
        let checked =
            new_networks(&facts.project, &plan).into_iter().flat_map(|it| it.subnets).collect();
        [checked, warnings(&facts.project, &plan, &setup), lost_ports(&facts.project, &drivers)]
            .concat()
            .concat()
    }

    #[test]
    fn a_network_is_compared_with_the_host_only_when_it_is_new_there() {
        let pinned =
            json!({ "enable_ipv6": false, "ipam": { "config": [{ "subnet": "10.0.0.0/24" }] } });
        assert_eq!(report(&json!({}), &pinned, true), "10.0.0.0/24");
        assert_eq!(report(&json!({}), &pinned, false), "");
        let said = report(&json!({}), &json!({}), true);
        assert!(said.contains("enable_ipv6=true, default-address-pools (10.200.0.0/16)"), "{said}");
    }

    #[test]
    fn ports_are_lost_if_a_lan_network_replaces_the_only_bridge() {
        let is_lost = |networks: &str, ports: &[u16]| {
            let networks: Value = networks.split(' ').map(|it| (it, Value::Null)).collect();
            let ports: Value = ports.iter().map(|it| json!({ "target": it })).collect();
            let service = json!({ "networks": networks, "ports": ports });
            report(&service, &json!({}), false).contains("can't publish")
        };
        assert!(is_lost("default lan", &[80]) && is_lost("default own", &[80]));
        assert!(!is_lost("default lan", &[]) && !is_lost("default", &[80]));
        assert!(!is_lost("lan", &[80]) && !is_lost("default lan proxy", &[80]));
    }
}
