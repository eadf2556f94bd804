//! Calls `netnode-cni` as netavark does, on hosts without Podman 5.

use anyhow::{Result, bail, ensure};
use netdb_tests::{binaries::Binaries, command::run, engines::Engines, node::Node, wait::until};
use netnode_api::{networks::PODMAN_CLAIMS_TABLE, rows::RowQuery};
use serde_json::{Value, json};

/// Calls the plugin on a host. Returns its output, or its error message.
async fn call(engines: &Engines, host: usize, words: &[&str], input: &Value) -> Result<Value> {
    let mut shell = engines.machines[host].host.command("sh");
    shell.args(["-c", r#"printf %s "$0" | "$@""#, &input.to_string()]);
    shell.arg(Binaries::find()?.netnode.with_file_name("netnode-cni")).args(words);
    shell.env("NETNODE_SOCKET", engines.cluster.nodes[host].client().socket());
    let output: Value = serde_json::from_str(&run(&mut shell.into()).await?.stdout)?;
    match output["error"].as_str() {
        Some(error) => bail!("{error}"),
        None => Ok(output),
    }
}

/// Attaches a container, whose ID and network namespace have its name, to a network of the first host.
async fn setup(engines: &Engines, network: &Value, name: &str, options: Value) -> Result<Value> {
    engines.machines[0].shell(&format!("[ -e /run/netns/{name} ] || ip netns add {name}")).await?;
    let request = json!({
        "container_id": name, "container_name": name, "network": network,
        "network_options": { "interface_name": "eth0", "options": options },
    });
    call(engines, 0, &["setup", &format!("/run/netns/{name}")], &request).await
}

/// The findings of `doctor` about Podman.
pub(crate) async fn notes(node: &Node) -> String {
    let findings = node.client().doctor().await.unwrap().findings.into_iter();
    findings.map(|it| it.what).filter(|it| it.starts_with("Podman")).collect::<Vec<_>>().join("\n")
}

#[tokio::test]
async fn an_unsupported_setting_creates_no_network_and_stops_no_container() {
    let test = "an_unsupported_setting_creates_no_network_and_stops_no_container";
    let Some(engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    let node = &engines.cluster.nodes[0];
    let routes = json!([{ "destination": "10.5.0.0/16", "gateway": "10.0.0.9" }]);
    for (field, value, named) in [
        ("routes", routes.clone(), "--route"),
        ("network_dns_servers", json!(["10.0.0.53"]), "--dns"),
        ("network_interface", json!("br7"), "--interface-name"),
        ("ipam_options", json!({ "driver": "dhcp" }), "--ipam-driver"),
        ("labels", json!({ "netnode.isolate": "true" }), "netnode.isolate"),
        ("added_later", json!(true), "added_later"),
    ] {
        let network = json!({ "name": "shop", field: value });
        let error = call(&engines, 0, &["create"], &network).await.unwrap_err().to_string();
        assert!(error.contains(named), "{error}");
        assert!(node.client().network("shop").await.is_err(), "{field}");
    }
    let network = call(&engines, 0, &["create"], &json!({ "name": "shop" })).await.unwrap();
    let mut stored_earlier = network.clone();
    stored_earlier["routes"] = routes;
    setup(&engines, &stored_earlier, "old", Value::Null).await.unwrap();
    assert!(notes(node).await.contains("network shop: netnode does not support --route"));
    setup(&engines, &network, "new", Value::Null).await.unwrap();
    assert_eq!(notes(node).await, "");
}

#[tokio::test]
async fn per_network_options_set_the_rules_and_the_service() {
    let test = "per_network_options_set_the_rules_and_the_service";
    let Some(engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    let client = engines.cluster.nodes[0].client();
    let network = call(&engines, 0, &["create"], &json!({ "name": "shop" })).await.unwrap();
    for (options, remedy) in [
        // Podman has split `netnode.allow=web:5432,api:80`.
        (json!({ "netnode.allow": "web:5432", "api:80": "" }), "separate rules with spaces"),
        (json!({ "netnode.alow": "web" }), "netnode.allow"),
        (json!({ "netnode.allow": "web:54e2" }), "web:54e2"),
        (json!({ "netnode.publish": "80" }), "--publish-add"),
    ] {
        let error = setup(&engines, &network, "db1", options).await.unwrap_err().to_string();
        assert!(error.contains(remedy), "{error}");
        assert_eq!(client.endpoints().await.unwrap(), []);
    }
    let options = json!({ "netnode.allow": "web:5432 api", "netnode.egress": "none", "netnode.service": "db" });
    for name in ["db1", "db2"] {
        setup(&engines, &network, name, options.clone()).await.unwrap();
        let endpoint = client.endpoint(&format!("netavark:shop:{name}:eth0")).await.unwrap();
        assert_eq!(endpoint.policy.allow.unwrap(), "web:5432 api");
        assert_eq!(endpoint.policy.egress.unwrap(), "none");
        assert_eq!(endpoint.backend.unwrap().service, "db");
    }
    client.service("db").await.unwrap();
    let other = call(&engines, 0, &["create"], &json!({ "name": "other" })).await.unwrap();
    let error = setup(&engines, &other, "db3", options).await.unwrap_err().to_string();
    assert!(error.contains("service db is on network shop"), "{error}");
}

#[tokio::test]
async fn docker_leaves_a_network_that_podman_has() {
    let test = "docker_leaves_a_network_that_podman_has";
    let Some(mut engines) = Engines::without_engines(test, 2).await.unwrap() else { return };
    engines.machines[1].start_docker(&[]).await.unwrap();
    let [podman, docker] = [0, 1].map(|host| engines.cluster.nodes[host].client());
    for name in ["shop", "older", "unused"] {
        let create = ["network", "create", "-d", "netnode", "--ipam-driver", "null", name];
        engines.machines[1].docker(&create).await.unwrap();
        until("both hosts have the network", async || Ok(podman.network(name).await?))
            .await
            .unwrap();
    }
    let shop = call(&engines, 0, &["create"], &json!({ "name": "shop" })).await.unwrap();
    // Podman stored this network with an earlier release.
    setup(&engines, &json!({ "name": "older" }), "first", Value::Null).await.unwrap();
    podman.remove_endpoint("netavark:older:first:eth0").await.unwrap();
    let table = Some(PODMAN_CLAIMS_TABLE.to_owned());
    let query = RowQuery { network: Some("_cluster".into()), table, ..RowQuery::default() };
    let has_claims = async || {
        ensure!(docker.rows(&query).await?.collect().await?.len() == 2);
        Ok(())
    };
    until("the Docker host has the claims", has_claims).await.unwrap();
    engines.machines[1].docker(&["network", "rm", "shop", "older", "unused"]).await.unwrap();
    let is_removed = async || {
        ensure!(podman.network("unused").await.is_err());
        Ok(())
    };
    until("the unused network is removed", is_removed).await.unwrap();
    docker.network("older").await.unwrap();
    assert_eq!(docker.network("shop").await.unwrap().network.id, shop["options"]["netnode.id"]);
    setup(&engines, &shop, "second", Value::Null).await.unwrap();
}
