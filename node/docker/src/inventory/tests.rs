//! Lookups and ports of containers, as Docker 28 describes them.

use serde_json::{Value, json};

use super::*;

/// Networks with these names are netnode's.
const OURS: [&str; 2] = ["a_shared", "z_shared"];

/// Builds Docker's inspect response for a container of the Compose project `app`, with one address on each network.
/// `more` holds extra settings for its first network.
fn container(service: &str, number: u8, networks: &[&str], more: &Value) -> Value {
    let name = format!("app-{service}-{number}");
    let mut all = serde_json::Map::new();
    for (network, subnet) in networks.iter().zip(1..) {
        let mut on = json!({
            "NetworkID": network, "EndpointID": format!("{name}@{network}"), "Aliases": [service],
            "DNSNames": [name, "Host-Name"], "IPAddress": format!("10.0.{subnet}.{number}"),
        });
        let more = more.as_object().filter(|_| subnet == 1).cloned().unwrap_or_default();
        on.as_object_mut().unwrap().extend(more);
        all.insert((*network).to_owned(), on);
    }
    json!({
        "Name": format!("/{name}"), "State": { "Running": true }, "NetworkSettings": { "Networks": all },
        "Config": { "Hostname": "Host-Name", "Labels": {
            "com.docker.compose.project": "app", "com.docker.compose.service": service, "com.docker.compose.oneoff": "False",
        }},
    })
}

fn put(inventory: &Inventory, container: Value) {
    let container: crate::engine::Container = serde_json::from_value(container).unwrap();
    let described = LocalContainer::from_container(
        &container,
        ("/api/docker.sock".as_ref(), &crate::labels::host_projects::HostProjects::default()),
        false,
        |id| OURS.contains(&id),
        |id| id == "b_internal",
    );
    inventory.put(&container.name, Some(described));
}

/// Resolves `name` as the container `app-worker-1` would, and formats the result. The test pretends that every name
/// exists on every netnode network.
fn resolve(inventory: &Inventory, name: &str) -> String {
    let (index, keys) = (inventory.read(), OURS.map(|on| format!("docker:app-worker-1@{on}")));
    let resolver = index.resolver(keys.iter().map(String::as_str)).unwrap();
    match resolver.resolve(name, |_, _| true) {
        Resolution::Addresses(all) => format!("{all:?}"),
        Resolution::Cluster(name) => format!("cluster {name}"),
    }
}

#[test]
fn name_lookup_orders_networks_by_priority_then_gateway_then_name() {
    let (priority, v6) = (json!({ "GwPriority": 1 }), json!({ "GlobalIPv6Address": "fd00::1" }));
    for (networks, more, is_own) in [
        (["default", "z_shared"], &json!({}), true),
        (["default", "a_shared"], &json!({}), false),
        (["default", "a_shared"], &priority, true),
        (["z_shared", "default"], &priority, false),
        (["default", "a_shared"], &v6, true),
        (["b_internal", "z_shared"], &json!({}), false),
        (["bridge", "z_shared"], &json!({}), false),
    ] {
        let inventory = Inventory::default();
        let dockers: Vec<&str> = networks.into_iter().filter(|on| !OURS.contains(on)).collect();
        put(&inventory, container("redis", 7, &dockers, &json!({})));
        put(&inventory, container("redis", 8, &["unrelated"], &json!({})));
        put(&inventory, container("worker", 1, &networks, more));
        let expected = if is_own { "[10.0.1.7]" } else { "cluster redis" };
        assert_eq!(resolve(&inventory, "redis"), expected, "{networks:?} {more}");
        inventory.put("/app-redis-7", None);
        assert_eq!(resolve(&inventory, "redis"), "cluster redis");
    }
}

#[test]
fn a_service_container_resolves_its_own_name_and_compose_service_to_its_own_address() {
    let inventory = Inventory::default();
    let mut worker = container("worker", 1, &OURS, &json!({}));
    put(&inventory, worker.clone());
    for name in ["worker", "app-worker-1", "host-name"] {
        assert_eq!(resolve(&inventory, name), "[10.0.1.1]", "{name}");
    }
    assert_eq!(resolve(&inventory, "worker.z_shared"), "[10.0.2.1]");
    for name in ["app_worker", "tasks.worker"] {
        assert_eq!(resolve(&inventory, name), format!("cluster {name}"));
    }
    worker["Config"]["Hostname"] = "worker".into();
    for (label, value) in [("netnode.service", ""), ("com.docker.compose.oneoff", "True")] {
        let mut worker = worker.clone();
        worker["Config"]["Labels"][label] = value.into();
        put(&inventory, worker);
        assert_eq!(resolve(&inventory, "worker"), "cluster worker", "{label}");
    }
}

#[test]
fn a_stopped_container_of_the_project_has_its_name_on_the_networks_that_the_client_shares() {
    let (inventory, none) = (Inventory::default(), json!({}));
    put(&inventory, container("worker", 1, &["default", "z_shared"], &none));
    put(&inventory, container("queue", 3, &["unrelated"], &none));
    let mut db = container("db", 2, &["z_shared"], &json!({ "Aliases": ["db", "SQL"] }));
    db["State"]["Running"] = false.into();
    put(&inventory, db);
    let service = |name: &str| {
        let (index, key) = (inventory.read(), "docker:app-worker-1@z_shared");
        index.resolver([key].into_iter()).unwrap().project_service(name).map(str::to_owned)
    };
    for name in ["db", "sql", "db.z_shared"] {
        assert_eq!(service(name).as_deref(), Some("app_db"), "{name}");
    }
    assert_eq!([service("queue"), service("db.default")], [None, None]);
    assert!(inventory.read().services_named("sql", "z_shared").eq(["app_db"]));
    inventory.put("/app-db-2", None);
    assert_eq!(service("db"), None);
}

#[test]
fn a_placed_project_has_the_names_of_services_that_run_nowhere() {
    let inventory = Inventory::default();
    put(&inventory, container("worker", 1, &["z_shared"], &json!({})));
    let own = |record| json!([{ "host_id": "", "host": "", "is_self": true, "is_expired": false, "record": record }]);
    let mut projects: Projects = serde_json::from_value(json!({
        "participants": own(json!({ "project": "app", "services": { "DB": "" } })),
        "placements": own(json!({ "project": "app" })), "instances": [], "outdated_hosts": [],
    }))
    .unwrap();
    for expected in [Some("app_DB"), None, None] {
        inventory.set_placed(&projects);
        let index = inventory.read();
        let resolver = index.resolver(["docker:app-worker-1@z_shared"].into_iter()).unwrap();
        assert_eq!(["db", "db.z_shared"].map(|it| resolver.project_service(it)), [expected; 2]);
        assert_eq!(index.services_named("db", "z_shared").next(), expected);
        assert_eq!(index.services_named("db", "a_shared").next(), None);
        // The service first becomes optional, and then the project loses its placement.
        if expected.is_some() {
            projects.placements[0].record.optional.insert("DB".into());
        } else {
            projects.placements.clear();
        }
    }
}

#[test]
fn link_alias_resolves_to_the_service_of_its_target() {
    let inventory = Inventory::default();
    let links = json!({ "Links": ["app-postgres-2:DB", "/app-redis-3:/app-worker-1/cache", "gone:old", "app-postgres-2:postgres-2"] });
    put(&inventory, container("worker", 1, &["default", "z_shared"], &links));
    put(&inventory, container("postgres", 2, &["z_shared"], &json!({})));
    put(&inventory, container("redis", 3, &["default"], &json!({})));
    let answers = ["db", "cache", "old"].map(|name| resolve(&inventory, name));
    assert_eq!(answers, ["cluster app_postgres", "[10.0.1.3]", "cluster gone"]);
    assert_eq!(resolve(&inventory, "postgres-2"), "cluster app-postgres-2");
    assert_eq!(resolve(&inventory, "db.z_shared"), "cluster app_postgres.z_shared");
}

#[test]
fn lookups_on_docker_networks_are_incomplete_until_all_containers_are_inspected() {
    let inventory = Inventory::default();
    let is_complete = || {
        let key = "docker:app-worker-1@z_shared";
        inventory.read().resolver([key].into_iter()).unwrap().is_complete()
    };
    put(&inventory, container("worker", 1, &["z_shared"], &json!({})));
    assert!(is_complete());
    put(&inventory, container("worker", 1, &["default", "z_shared"], &json!({})));
    assert!(!is_complete());
    let redis =
        serde_json::from_value(json!({ "Id": "/app-redis-2", "State": "running" })).unwrap();
    assert_eq!(inventory.begin_resync(&[redis]).len(), 2);
    assert!(!is_complete());
    put(&inventory, container("redis", 2, &["default"], &json!({})));
    put(&inventory, container("worker", 1, &["default", "z_shared"], &json!({})));
    assert!(is_complete());
    inventory.set_connected(false);
    assert!(!is_complete());
}

#[test]
fn a_new_container_is_assumed_to_publish_any_port_until_it_has_been_inspected() {
    let (inventory, mut web) = (Inventory::default(), container("web", 1, &[], &json!({})));
    web["HostConfig"] = json!({ "PortBindings": {
        "80/tcp": [{ "HostPort": "8100" }, { "HostPort": "" }, { "HostPort": "0" }], "53/udp": [{ "HostPort": "50-60" }], "9/tcp": null,
    }});
    let of_web = |port| [DockerPort { service: "app_web".into(), port }];
    inventory.record_created("/app-web-1", "app_web".into());
    assert_eq!(inventory.read().ports(), of_web(None));
    put(&inventory, web);
    inventory.add("/app-web-1", None);
    assert_eq!(inventory.read().ports(), of_web("8100:80".parse().ok()));
    assert_eq!(*inventory.ports_version().borrow(), 3);
}

#[tokio::test]
async fn inventory_is_saved_and_restored_across_restarts() {
    let folder = tempfile::tempdir().unwrap();
    let (path, before, after) =
        (folder.path().join("cache.json"), Inventory::default(), Inventory::default());
    put(&before, container("worker", 1, &["default", "z_shared"], &json!({})));
    put(&before, container("redis", 7, &["default"], &json!({})));
    let saved = async {
        while !path.exists() {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = before.save_on_change(&path) => {}
        () = saved => {}
    }
    after.load(&path);
    assert_eq!(resolve(&after, "redis"), "[10.0.1.7]");
    assert!(after.subscribe().borrow().containers.is_empty(), "Docker has not confirmed them");
    assert_eq!(before.subscribe().borrow().containers.len(), 2);
    before.set_connected(false);
    assert!(before.subscribe().borrow().containers.is_empty());
    assert_eq!(resolve(&before, "redis"), "[10.0.1.7]");
}

#[test]
fn a_saved_container_keeps_its_released_format() {
    let released = concat!(
        r#"{"name":"a","service":null,"project":null,"own_names":["a"],"links":{},"networks":[{"network_id":"1","#,
        r#""network_name":"n","endpoint_key":null,"names":["a"],"addresses":["10.0.0.2"],"is_internal":false}],"#,
        r#""ports":[],"bound_ports":["[::1]:81-81:80-80/tcp"],"is_unstarted":false,"bypasses":[],"dns":null}"#
    );
    let loaded: LocalContainer = serde_json::from_str(released).unwrap();
    assert_eq!(serde_json::to_string(&loaded).unwrap(), released);
}

#[test]
fn loading_the_saved_inventory_does_not_overwrite_newer_entries() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("containers.json");
    let saved = BTreeMap::from([("removed", LocalContainer::default())]);
    std::fs::write(&path, serde_json::to_vec(&saved).unwrap()).unwrap();
    let inventory = Inventory::default();
    inventory.put("new", Some(LocalContainer::default()));
    inventory.load(&path);
    assert!(inventory.read().containers.keys().eq(["new"]));
}

#[test]
fn published_ports_are_combined_into_ranges_for_each_address_and_protocol() {
    let (inventory, mut web) =
        (Inventory::default(), container("web", 1, &["a_shared", "b_internal", "c"], &json!({})));
    let on = |address: &str, port: &str| json!({ "HostIp": address, "HostPort": port });
    web["NetworkSettings"]["Ports"] = json!({
        "80/tcp": [on("0.0.0.0", "8080"), on("::", "8080")], "81/tcp": [on("0.0.0.0", "8081")],
        "82/udp": [on("0.0.0.0", "8082")], "83/tcp": [on("::1", "8083")], "84/tcp": null,
    });
    put(&inventory, web);
    let index = inventory.read();
    let (ports, mut networks) = index.other_paths("docker:app-web-1@a_shared");
    let ports: Vec<_> = ports.iter().cloned().map(String::from).collect();
    assert_eq!(ports, ["8080-8081:80-81/tcp", "8082-8082:82-82/udp", "[::1]:8083-8083:83-83/tcp"]);
    networks.sort_unstable();
    assert_eq!(networks, [("b_internal", false), ("c", true)]);
}
