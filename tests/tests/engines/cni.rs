//! Tests Podman containers and containerd pods that their runtimes attach through `netnode-cni`.

use std::fs;

use anyhow::{Result, ensure};
use netdb_tests::{
    command::{Ended, run},
    engines::{Engines, IMAGE, Machine},
    node::Node,
    wait::until,
};
use netnode_api::networks::CreateNetwork;
use serde_json::{Value, json};

const SERVE: [&str; 6] = ["httpd", "-f", "-p", "80", "-h", "/etc"];

/// The endpoints of containers, without the host's own endpoint on the overlay.
async fn endpoints(node: &Node) -> Result<Vec<String>> {
    let all = node.client().endpoints().await?.into_iter();
    Ok(all.filter(|endpoint| endpoint.netns != "host").map(|endpoint| endpoint.name).collect())
}

async fn wait_gone(node: &Node) {
    let gone = async || {
        let left = endpoints(node).await?;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    };
    until("no endpoint is left", gone).await.unwrap();
}

/// Runs Docker, Podman and containerd on one host each. Their containers must reach each other by name, and leave
/// nothing behind when removed.
async fn have_one_network(mut engines: Engines) {
    let [first, second, third] = &mut engines.cluster.nodes[..] else { panic!("three nodes") };
    let [docker, podman, containerd] = &mut engines.machines[..] else { panic!("three hosts") };
    podman.set_up_podman(second).await.unwrap();
    let image = podman.folder().join("saved.tar").display().to_string();
    podman.podman(&["save", "--output", &image, IMAGE]).await.unwrap();
    let parent = format!("/{}", podman.cgroup());
    let run = ["run", "--detach", "--stop-timeout", "1", "--cgroup-parent", &parent];
    let run = [&run[..], &["--cap-add", "NET_RAW"]].concat();
    let web = ["--name", "web", "--network", "shop", "--publish", "8080:80", IMAGE];
    podman.podman(&[&run[..], &web, &SERVE].concat()).await.unwrap();
    containerd.start_containerd(third, &image).await.unwrap();
    let pod = containerd.run_pod("pod").await.unwrap();
    docker.start_docker(&[]).await.unwrap();
    // netnode adds the network to Docker automatically, so wait for it instead of creating it.
    until("Docker has the network", async || docker.docker(&["network", "inspect", "shop"]).await)
        .await
        .unwrap();
    docker.container("box", &["--network", "shop"], &[]).await.unwrap();

    let ping = |to| ["/bin/ping", "-c1", "-W1", to];
    for name in ["web", "pod.test"] {
        let ping = [&["exec", "box"], &ping(name)[..]].concat();
        until(&format!("box finds {name}"), async || docker.docker(&ping).await).await.unwrap();
    }
    for name in ["box", "pod"] {
        let ping = [&["exec", "web"], &ping(name)[..]].concat();
        until(&format!("web finds {name}"), async || podman.podman(&ping).await).await.unwrap();
    }
    for name in ["box", "web"] {
        let found = async || containerd.run_in_pod(&pod, &ping(name)).await;
        until(&format!("the pod finds {name}"), found).await.unwrap();
    }
    // Podman takes the container off its network and puts it back while it runs.
    podman.podman(&["network", "reload", "web"]).await.unwrap();
    let page = format!("http://{}:8080/passwd", podman.host.address);
    let told = containerd.run(&["busybox", "wget", "-qO-", &page]).await.unwrap();
    assert!(told.starts_with("root:"), "{told}");

    podman.podman(&["stop", "web"]).await.unwrap();
    wait_gone(second).await;
    podman.podman(&["start", "web"]).await.unwrap();
    assert_eq!(endpoints(second).await.unwrap(), ["web"]);
    second.kill().unwrap();
    // Ignore the exit status: Podman 5 reports that netnode is down, but still removes the container.
    let _ = podman.podman(&["rm", "--force", "--time", "0", "web"]).await;
    assert_eq!(podman.podman(&["ps", "--all", "--quiet"]).await.unwrap(), "");
    second.start().await.unwrap();
    // netnode removes the endpoint of the container that was deleted while netnode was down.
    wait_gone(second).await;
    containerd.remove_pod(&pod).await.unwrap();
    docker.docker(&["rm", "--force", "box"]).await.unwrap();
    for node in [first, third] {
        assert!(endpoints(node).await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn docker_podman_and_containerd_share_a_network() {
    let test = "docker_podman_and_containerd_share_a_network";
    let Some(engines) = Engines::without_engines(test, 3).await.unwrap() else { return };
    have_one_network(engines).await;
}

#[tokio::test]
async fn docker_podman_and_containerd_of_debian_13_share_a_network() {
    let test = "docker_podman_and_containerd_of_debian_13_share_a_network";
    let Some(engines) = Engines::on_debian_13(test, 3).await.unwrap() else { return };
    have_one_network(engines).await;
}

/// Calls the CNI plugin for container `c`, adding the fields in `more` to the configuration.
async fn call(machine: &Machine, command: &str, netns: &str, more: &Value) -> (Ended, Value) {
    let list = fs::read_to_string(machine.folder().join("net.d/shop.conflist")).unwrap();
    let mut config = serde_json::from_str::<Value>(&list).unwrap()["plugins"][0].take();
    config["cniVersion"] = "1.1.0".into();
    config["name"] = "shop".into();
    config.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    let plugin = machine.folder().join("cni/netnode-cni");
    let mut shell = machine.host.command("sh");
    shell.args(["-c", r#"printf %s "$1" | CNI_COMMAND="$2" CNI_NETNS="$3" "$4""#, "sh"]);
    shell.arg(config.to_string()).args([command, netns]).arg(plugin);
    shell.env("CNI_CONTAINERID", "c").env("CNI_IFNAME", "eth0");
    let ended = run(&mut shell.into()).await.unwrap();
    let told = serde_json::from_str(&ended.stdout).unwrap_or_default();
    (ended, told)
}

#[tokio::test]
async fn an_ineffective_cni_config_field_fails_for_a_new_network_but_warns_for_an_existing_one() {
    let test =
        "an_ineffective_cni_config_field_fails_for_a_new_network_but_warns_for_an_existing_one";
    let Some(engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    let (node, machine) = (&engines.cluster.nodes[0], &engines.machines[0]);
    machine.install_cni(node).unwrap();
    machine.run(&["ip", "netns", "add", "c"]).await.unwrap();
    let add = async |more: Value| call(machine, "ADD", "/run/netns/c", &more).await;
    let warnings = async || {
        let findings = node.client().doctor().await.unwrap().findings.into_iter();
        findings.map(|it| it.what).filter(|it| it.starts_with("CNI")).collect::<Vec<_>>().join("\n")
    };
    let (_, refusal) = add(json!({ "encrypted": true })).await;
    assert!(refusal["msg"].as_str().unwrap().contains(r#""encrypted" has no effect"#), "{refusal}");
    assert!(node.client().network("shop").await.is_err());
    add(json!({})).await.0.succeeded().unwrap();

    let wrong = json!({ "encrypted": true, "Internal": true });
    add(wrong.clone()).await.0.succeeded().unwrap();
    let shown = warnings().await;
    assert!(
        shown.contains("no effect") && shown.contains("internal is false, not true"),
        "{shown}"
    );
    call(machine, "DEL", "", &wrong).await.0.succeeded().unwrap();
    add(json!({})).await.0.succeeded().unwrap();
    assert_eq!(warnings().await, "");
}

#[tokio::test]
async fn cni_calls_tolerate_repetition_and_stale_state() {
    let test = "cni_calls_tolerate_repetition_and_stale_state";
    let Some(mut engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    let (node, machine) = (&mut engines.cluster.nodes[0], &engines.machines[0]);
    machine.install_cni(node).unwrap();
    let (plain, netns) = (json!({}), "/run/netns/c");
    machine.run(&["ip", "netns", "add", "c"]).await.unwrap();
    call(machine, "STATUS", "", &plain).await.0.succeeded().unwrap();
    let (_, result) = call(machine, "ADD", netns, &plain).await;
    assert_eq!(result["interfaces"][0]["name"], "eth0", "{result}");
    assert_eq!(call(machine, "ADD", netns, &plain).await.1, result);
    // `ADD` must fail if the existing network's settings differ from the CNI configuration.
    let other = json!({ "internal": true, "options": { "mtu": "1300" } });
    let told = call(machine, "ADD", netns, &other).await.1["msg"].to_string();
    assert!(
        told.contains("internal is false, not true; option mtu is not set, not 1300"),
        "{told}"
    );
    let before = json!({ "prevResult": result });
    call(machine, "CHECK", netns, &before).await.0.succeeded().unwrap();

    // The runtime crashed, and starts the same container in another namespace.
    machine.run(&["ip", "netns", "add", "d"]).await.unwrap();
    let (_, moved) = call(machine, "ADD", "/run/netns/d", &plain).await;
    assert_eq!(moved["interfaces"][0]["sandbox"], "/run/netns/d", "{moved}");
    assert_eq!(call(machine, "CHECK", netns, &before).await.1["code"], 100);
    let valid = |all: Value| json!({ "cni.dev/valid-attachments": all });
    let known = valid(json!([{ "containerID": "c", "ifname": "eth0" }]));
    call(machine, "GC", "", &known).await.0.succeeded().unwrap();
    assert_eq!(endpoints(node).await.unwrap(), ["c"]);
    assert_eq!(call(machine, "GC", "", &plain).await.1["code"], 7, "without a list nothing goes");
    // After a reboot, libcni encodes the empty list of valid attachments as `null`.
    call(machine, "GC", "", &valid(Value::Null)).await.0.succeeded().unwrap();
    assert!(endpoints(node).await.unwrap().is_empty());
    assert_eq!(call(machine, "CHECK", "/run/netns/d", &before).await.1["code"], 3);
    call(machine, "DEL", "", &plain).await.0.succeeded().unwrap();

    // A container can be removed while netnode is down, and its endpoint doesn't leak.
    call(machine, "ADD", netns, &plain).await.0.succeeded().unwrap();
    node.kill().unwrap();
    call(machine, "DEL", netns, &plain).await.0.succeeded().unwrap();
    machine.run(&["ip", "netns", "delete", "c"]).await.unwrap();
    assert_eq!(call(machine, "STATUS", "", &plain).await.1["code"], 51);
    node.start().await.unwrap();
    wait_gone(node).await;
}

#[tokio::test]
async fn podman_5_network_options_are_applied_and_must_match_the_cluster_network() {
    let test = "podman_5_network_options_are_applied_and_must_match_the_cluster_network";
    let Some(engines) = Engines::on_debian_13(test, 1).await.unwrap() else { return };
    let (node, machine) = (&engines.cluster.nodes[0], &engines.machines[0]);
    machine.set_up_podman(node).await.unwrap();
    let create = ["network", "create", "--driver", "netnode"];
    let of_shop = ["--internal", "--opt", "netnode.network=shop", "sealed"];
    let told = machine.podman(&[&create[..], &of_shop].concat()).await.unwrap_err();
    assert!(format!("{told:#}").contains("internal is false, not true"), "{told:#}");
    machine.podman(&[&create[..], &["--opt", "mtu=1300", "small"]].concat()).await.unwrap();
    let parent = format!("/{}", machine.cgroup());
    let run = ["run", "--rm", "--cgroup-parent", &parent, "--network", "small", IMAGE];
    let run = [&run[..], &["ip", "link", "show", "eth0"]].concat();
    assert!(machine.podman(&run).await.unwrap().contains("mtu 1300"));
    // Recreate the network without the options set in Podman.
    node.client().remove_network("small").await.unwrap();
    let recreated = CreateNetwork { name: "small".into(), ..CreateNetwork::default() };
    node.client().create_network(&recreated).await.unwrap();
    let told = machine.podman(&run).await.unwrap_err();
    assert!(format!("{told:#}").contains("option mtu is not set, not 1300"), "{told:#}");
}
