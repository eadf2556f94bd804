//! Calls `netnode-cni` as netavark does, on hosts without Podman 5.

use std::{
    net::{SocketAddr, UdpSocket},
    path::Path,
    thread,
};

use anyhow::{Result, bail, ensure};
use netdb_tests::{
    binaries::Binaries,
    command::run,
    engines::{Engines, Machine},
    namespaces::inside,
    node::Node,
    wait::until,
};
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

/// Calls the plugin's `setup` command to attach a container to `network` on the first host. `name` is used as the
/// container's ID and name, and as the name of its network namespace.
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
async fn an_unsupported_podman_setting_fails_network_creation_but_only_warns_on_attach() {
    let test = "an_unsupported_podman_setting_fails_network_creation_but_only_warns_on_attach";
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
async fn podman_attachment_options_set_a_containers_policy_rules_and_service() {
    let test = "podman_attachment_options_set_a_containers_policy_rules_and_service";
    let Some(engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    let client = engines.cluster.nodes[0].client();
    let network = call(&engines, 0, &["create"], &json!({ "name": "shop" })).await.unwrap();
    for (options, remedy) in [
        // Podman splits options at commas, so `netnode.allow=web:5432,api:80` arrives as two options.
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
async fn docker_network_rm_keeps_a_cluster_network_that_podman_uses() {
    let test = "docker_network_rm_keeps_a_cluster_network_that_podman_uses";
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
    // Attach a container without calling the plugin's `create` first, to simulate a Podman network that was created
    // under an earlier netnode release.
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

/// Starts a resolver in a network namespace. It answers every query with the address `192.0.2.N`, where N is the last
/// byte of its own address.
pub(crate) fn start_resolver(namespace: &Path, at: [u8; 4]) {
    let socket = inside(namespace, || UdpSocket::bind(SocketAddr::from((at, 53))));
    let (socket, mut query) = (socket.unwrap().unwrap(), [0; 512]);
    thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut query) {
            let end = 12 + query[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
            let header = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
            let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 192, 0, 2, at[3]];
            socket
                .send_to(&[&query[..2], &header, &query[12..end], &record].concat(), client)
                .unwrap();
        }
    });
}

/// Waits until a resolver gives a container the expected text for a query.
async fn wait_answer(machine: &Machine, container: &str, query: &str, expected: &str) {
    let line = format!("nsenter --net=/run/netns/{container} busybox nslookup {query} || true");
    let answers = async || {
        let output = machine.shell(&line).await?;
        ensure!(output.contains(expected), "{output}");
        Ok(())
    };
    until(&format!("{query} gives {expected}"), answers).await.unwrap();
}

#[tokio::test]
async fn a_container_on_netnode_and_podman_networks_resolves_all_names_at_either_resolver() {
    let test = "a_container_on_netnode_and_podman_networks_resolves_all_names_at_either_resolver";
    let Some(engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    start_resolver(&engines.machines[0].host.namespace, [127, 0, 0, 77]);
    let machine = &engines.machines[0];
    let network = json!({ "name": "shop", "internal": true });
    let network = call(&engines, 0, &["create"], &network).await.unwrap();
    for name in ["web", "other"] {
        setup(&engines, &network, name, Value::Null).await.unwrap();
    }
    // Simulate connecting `web` to one of Podman's own networks. No DNS server is running on that network.
    let script = "nsenter --net=/run/netns/web sh -ec \
        'ip link add eth1 type veth; ip address add 10.89.0.2/24 dev eth1; ip link set eth1 up'
        mkdir -p /run/containers/networks/aardvark-dns; cd /run/containers/networks/aardvark-dns
        printf '10.89.0.1,fd89::1 127.0.0.77\nweb 10.89.0.2  web\n1d 10.89.0.3 fd89::3 DB,sql\n' >own";
    machine.shell(script).await.unwrap();
    for resolver in ["10.89.0.1", "127.0.0.11"] {
        for (query, expected) in [
            ("-type=a other.", "Name:\tother"),
            ("-type=a db.", "10.89.0.3"),
            ("-type=aaaa sql.dns.podman.", "fd89::3"),
            ("-type=ptr 3.0.89.10.in-addr.arpa.", "name = db"),
            ("-type=a other.dns.podman.", "NXDOMAIN"),
            ("-type=a nas.example.", "192.0.2.77"),
        ] {
            wait_answer(machine, "web", &format!("{query} {resolver}"), expected).await;
        }
    }
    wait_answer(machine, "other", "-type=a db. 127.0.0.11", "NXDOMAIN").await;
    machine.shell("rm /run/containers/networks/aardvark-dns/own").await.unwrap();
    wait_answer(machine, "web", "-type=a db. 127.0.0.11", "NXDOMAIN").await;
    let is_removed =
        "nsenter --net=/run/netns/web nft list tables >/run/tables && ! grep podman /run/tables";
    until("the redirect is removed", async || machine.shell(is_removed).await).await.unwrap();
}

#[tokio::test]
async fn a_podman_networks_dns_servers_are_used_and_doctor_warns_that_dns_flags_may_be_ignored() {
    let test =
        "a_podman_networks_dns_servers_are_used_and_doctor_warns_that_dns_flags_may_be_ignored";
    let Some(mut engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    start_resolver(&engines.machines[0].host.namespace, [127, 0, 0, 77]);
    let mut network = call(&engines, 0, &["create"], &json!({ "name": "shop" })).await.unwrap();
    network["network_dns_servers"] = json!(["127.0.0.77"]);
    let id = "a".repeat(64);
    setup(&engines, &network, &id, Value::Null).await.unwrap();
    let node = &mut engines.cluster.nodes[0];
    assert!(notes(node).await.contains("any --dns option is ignored"));
    node.kill().unwrap();
    node.start().await.unwrap();
    wait_answer(&engines.machines[0], &id, "-type=a nas.example. 127.0.0.11", "192.0.2.77").await;
}
