//! Tests of the decisions of `netdbctl compose`, with projects in the format of `docker compose config`.

mod placing;
mod ties;

use netnode_api::{compose::OnHost, networks::CreateNetwork};
use serde_json::{Value, from_value, json};

use super::{
    model::Project,
    plan::{Action, Facts},
    sources::parse,
};
use crate::args::compose::Files;

fn facts(services: &Value, mut network: Value) -> Facts {
    network["name"] = json!("shop_default");
    let project = json!({
        "name": "shop", "services": services, "networks": { "default": network },
        "volumes": { "nas": { "driver_opts": { "type": "nfs" } } },
    });
    let (directory, command) = ("/srv/shop".into(), "compose".into());
    Facts { project: from_value(project).unwrap(), directory, command, ..Facts::default() }
}

fn shop() -> Value {
    json!({ "db": { "image": "postgres:17", "environment": { "PASSWORD": "hunter2" } }, "web": {} })
}

/// Adds the result of running the command for [`shop`] with an internal network, here or on another host.
fn after_first_run(mut now: Facts, is_self: bool) -> Facts {
    let mut first = facts(&shop(), json!({ "internal": true }));
    let plan = first.plan();
    let network = json!([{
        "id": "n1", "name": "shop_default", "driver": "overlay", "scope": "cluster", "options": { "vni": "7" },
        "subnets": [{ "subnet": "10.0.0.0/24", "aux_addresses": {} }], "internal": true, "attachable": true,
        "labels": plan.networks[0].definition.labels, "created_us": 1, "conflicts": [],
    }]);
    first.cluster = from_value(network).unwrap();
    let record = first.participation(&plan);
    assert!(!serde_json::to_string(&(&record, &plan)).unwrap().contains("hunter2"));
    now.projects.participants.push(OnHost {
        host: "a".into(),
        is_self,
        record,
        ..OnHost::default()
    });
    now.docker.extend(is_self.then(|| ("shop_default".into(), true)));
    Facts { cluster: first.cluster, ..now }
}

fn obstacle(facts: &Facts) -> String {
    facts.plan().obstacles.into_iter().collect()
}

fn definition(facts: &Facts) -> CreateNetwork {
    assert_eq!(obstacle(facts), "");
    facts.plan().networks.remove(0).definition
}

fn with_fixed(subnet: &str, fixed: &[u8]) -> Facts {
    let service =
        |last| json!({ "networks": { "default": { "ipv4_address": format!("10.0.0.{last}") } } });
    let mut services: Value =
        fixed.iter().map(|last| (format!("s{last}"), service(last))).collect();
    services["other"] = json!({ "networks": { "default": null } });
    facts(&services, json!({ "internal": true, "ipam": { "config": [{ "subnet": subnet }] } }))
}

#[test]
fn automatic_addresses_avoid_fixed_ones_or_a_warning_says_that_they_cannot() {
    let roomy = with_fixed("10.0.0.0/24", &[2, 250]);
    assert_eq!(definition(&roomy).ip_ranges, ["10.0.0.64/26"]);
    assert_eq!(roomy.plan().warnings, [""; 0]);
    let tight = with_fixed("10.0.0.0/29", &[2, 5]);
    assert_eq!(definition(&tight).ip_ranges, [""; 0]);
    assert!(tight.plan().warnings[0].contains("10.0.0.2"));
    let added_later = after_first_run(roomy, true).plan();
    assert!(added_later.obstacles.is_empty() && added_later.warnings[0].contains("10.0.0.2"));
}

#[test]
fn an_ipv6_subnet_is_used_only_if_ipv6_is_enabled() {
    let config = json!([{ "subnet": "10.0.0.1/24" }, { "subnet": "fd00:BEEF:0::/64" }]);
    let subnets = |is_on| {
        definition(&facts(&shop(), json!({ "enable_ipv6": is_on, "ipam": { "config": config } })))
            .subnets
    };
    assert_eq!(subnets(false), ["10.0.0.0/24"]);
    assert_eq!(subnets(true), ["10.0.0.0/24", "fd00:beef::/64"]);
}

#[test]
fn only_options_that_restrict_access_are_refused() {
    let with = |name: &str, value: &str| {
        facts(&shop(), json!({ "driver_opts": { format!("com.docker.network.{name}"): value } }))
    };
    assert_eq!(definition(&with("driver.mtu", "1400")).options.len(), 1);
    assert!(definition(&with("bridge.name", "br-shop")).options.is_empty());
    assert!(definition(&with("bridge.enable_icc", "true")).options.is_empty());
    assert!(obstacle(&with("bridge.enable_icc", "false")).contains("enable_icc=false"));
    assert!(obstacle(&with("bridge.host_binding_ipv4", "127.0.0.1")).contains("127.0.0.1"));
}

#[test]
fn a_project_with_other_services_or_images_is_refused_unless_it_is_an_update() {
    let run = |services: &Value, is_self| {
        after_first_run(facts(services, json!({ "internal": true })), is_self)
    };
    let mirrored = run(&json!({ "db": { "image": "mirror:5000/postgres:18" }, "web": {} }), false);
    assert_eq!(
        (obstacle(&mirrored), mirrored.plan().networks[0].action),
        (String::new(), Action::Add)
    );
    for other in [json!({ "db": { "image": "mysql" }, "web": {} }), json!({ "web": {} })] {
        let refusal = obstacle(&run(&other, false));
        assert!(
            refusal.contains("host a. Services that differ: db.") && refusal.contains("`-p`"),
            "{refusal}"
        );
        assert_eq!(obstacle(&Facts { may_share: true, ..run(&other, false) }), "");
        assert_eq!(obstacle(&run(&other, true)), "");
        assert_ne!(obstacle(&Facts { directory: "/home/shop".into(), ..run(&other, true) }), "");
    }
}

#[test]
fn added_and_removed_settings_are_both_explained() {
    let refusal = obstacle(&after_first_run(facts(&shop(), json!({ "enable_ipv6": true })), true));
    assert!(
        refusal.contains("ipv6 is false, not true; internal is set, but not in the file"),
        "{refusal}"
    );
}

#[test]
fn a_renamed_key_is_a_difference_and_the_other_hosts_are_named() {
    let mut now = after_first_run(facts(&shop(), json!({ "internal": true })), false);
    assert_eq!(now.plan().networks[0].shared_with, ["a:/srv/shop"]);
    let network = now.project.networks.remove("default").unwrap();
    now.project.networks.insert("back".into(), network);
    assert!(obstacle(&now).contains("only under the key default"));
}

#[test]
fn the_steps_for_a_bridge_repeat_the_users_options_with_quotes() {
    let command = Files { file: vec!["my shop.yml".into()], ..Files::default() }.command();
    let docker = [("shop_default".into(), false)].into();
    let refusal = obstacle(&Facts { command, docker, ..facts(&shop(), json!({})) });
    assert!(
        refusal.contains("docker compose -f 'my shop.yml' stop && docker network rm shop_default"),
        "{refusal}"
    );
}

#[test]
fn an_external_network_is_added_only_if_another_project_has_created_it() {
    let attached = json!({ "networks": { "default": null } });
    let blog = || facts(&json!({ "x": attached, "y": attached }), json!({ "external": true }));
    let alone = blog().plan();
    assert!(alone.networks.is_empty() && alone.warnings[0].contains("not a cluster network"));
    assert!(alone.placement.together[0].reasons.contains("network default"));
    let shared = after_first_run(blog(), false).plan();
    assert!(shared.obstacles.is_empty() && shared.networks[0].action == Action::Add);
}

#[test]
fn services_are_grouped_only_by_what_they_really_share() {
    let mounts = |all: &[(&str, bool)]| {
        let common = ["", "nas", "/etc/localtime"].map(|source| (source, false));
        let all = all
            .iter()
            .chain(&common)
            .map(|(source, ro)| json!({ "source": source, "read_only": ro }));
        json!({ "volumes": all.collect::<Value>() })
    };
    let services = json!({
        "app": mounts(&[("/srv/shop/data/media", false), ("/srv/shop/conf", true)]),
        "backup": mounts(&[("/srv/shop/data", true)]),
        "cron": { "volumes_from": ["backup:ro"] },
        "db": mounts(&[("/srv/shop/database", false), ("/srv/shop/conf", true)]),
        "monitor": mounts(&[("/", true), ("/var/run/docker.sock", false)]),
        "proxy": mounts(&[("/var/run/docker.sock", false)]),
        "shield": { "network_mode": "host" },
        "torrent": { "network_mode": "service:vpn" },
        "ui": { "links": ["vpn:gateway"] },
        "vpn": {},
    });
    let expected = json!({
        "together": [
            { "services": ["app", "backup", "cron"], "reasons": ["volume /srv/shop/data", "volumes_from"] },
            { "services": ["torrent", "ui", "vpn"], "reasons": ["links", "network_mode"] },
        ],
        "host_access": ["shield"],
        "docker_socket": ["monitor", "proxy"],
        "beside_containers": {},
        "separate": ["db"],
    });
    assert_eq!(json!(facts(&services, json!({})).plan().placement), expected);
}

#[test]
fn container_names_tie_services_but_images_and_read_only_files_do_not() {
    let shared = json!([{ "type": "image", "source": "models/large" }, { "source": "/srv/shop/ca.pem", "read_only": true }]);
    let socket = json!({ "volumes": [{ "source": "/srv/shop/php.sock" }] });
    let services = json!({
        "gluetun": { "container_name": "vpn" },
        "torrent": { "network_mode": "container:vpn" },
        "store": {},
        "sync": { "volumes_from": ["container:shop-store-1:ro"] },
        "guest": { "pid": "container:gluetun" },
        "agent": { "use_api_socket": true },
        "one": { "volumes": shared }, "two": { "volumes": shared },
        "nginx": socket, "php": socket,
    });
    let expected = json!({
        "together": [
            { "services": ["gluetun", "torrent"], "reasons": ["network_mode"] },
            { "services": ["nginx", "php"], "reasons": ["volume /srv/shop/php.sock"] },
            { "services": ["store", "sync"], "reasons": ["volumes_from"] },
        ],
        "host_access": [],
        "docker_socket": ["agent"],
        "beside_containers": { "guest": ["gluetun"] },
        "separate": ["one", "two"],
    });
    assert_eq!(json!(facts(&services, json!({})).plan().placement), expected);
}

#[test]
fn a_configuration_file_ties_the_service_that_writes_it_to_its_readers() {
    let mount = |source, is_ro| json!({ "volumes": [{ "source": source, "read_only": is_ro }] });
    let services = json!({
        "traefik": mount("/srv/acme.json", false), "dumper": mount("/srv/acme.json", true),
        "certbot": mount("/etc/letsencrypt", false), "nginx": mount("/etc/letsencrypt", false),
    });
    let expected = json!([
        { "services": ["certbot", "nginx"], "reasons": ["volume /etc/letsencrypt"] },
        { "services": ["dumper", "traefik"], "reasons": ["volume /srv/acme.json"] },
    ]);
    assert_eq!(json!(facts(&services, json!({})).plan().placement.together), expected);
}

#[test]
fn labels_are_copied_and_keys_without_effect_are_reported() {
    let network = json!({
        "internal": true, "ipam": { "driver": "dhcp", "options": { "lease": "1h" } },
        "labels": { "price": "$$5", "netnode.isolate": "true", "long": "x".repeat(257) },
    });
    let new = facts(&shop(), network);
    let labels = definition(&new).labels;
    assert_eq!((labels["price"].as_str(), labels.len()), ("$5", 3));
    let ignored = "the label long, the label netnode.isolate, `ipam.driver: dhcp`, `ipam.options`";
    assert!(new.plan().warnings[0].contains(ignored), "{:?}", new.plan().warnings);
    let existing = after_first_run(new, true).plan();
    assert!(existing.obstacles.is_empty() && existing.warnings[1].contains("labels price"));
    let many: Value = (0..70).map(|number| (number.to_string(), json!(""))).collect();
    assert_eq!(definition(&facts(&shop(), json!({ "labels": many }))).labels.len(), 58);
}

#[test]
fn a_new_network_without_ipv4_needs_an_ipv6_subnet() {
    let without = || facts(&shop(), json!({ "internal": true, "enable_ipv4": false }));
    assert!(obstacle(&without()).contains("`enable_ipv4: false`"));
    let existing = after_first_run(without(), true).plan();
    assert!(existing.obstacles.is_empty() && existing.warnings[0].contains("enable_ipv4"));
    let ipam = json!({ "config": [{ "subnet": "fd00::/64" }] });
    let with = facts(&shop(), json!({ "enable_ipv4": false, "enable_ipv6": true, "ipam": ipam }));
    assert_eq!(definition(&with).subnets, ["fd00::/64"]);
}

#[test]
fn an_invalid_subnet_is_named_without_a_position_in_the_json() {
    let project =
        json!({ "networks": { "default": { "ipam": { "config": [{ "subnet": "10.1.0.0" }] } } } });
    let error = parse::<Project>(&project.to_string()).unwrap_err().to_string();
    assert!(error.contains("\"10.1.0.0\" is not a subnet") && !error.contains("column"), "{error}");
}
