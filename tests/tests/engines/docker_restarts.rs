//! Restarts of the engine and of netnode, in any order, and many containers one after the other.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use anyhow::{Context, Result, ensure};
use netdb_tests::{
    effort::few_or_many,
    engines::{Engines, IMAGE, Machine},
    node::Node,
    wait::until,
};
use netnode_api::{doctor::Cause, endpoints::AttachEndpoint};
use nix::sys::signal::Signal;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy},
    net::{UnixListener, UnixStream},
};

use crate::{
    docker::{CREATE, wait_ping},
    policies::{wait_cause, wait_finding},
};

/// Waits until a node has these endpoints and no others.
async fn wait_endpoints(node: &Node, wanted: &[&str]) {
    until(&format!("the endpoints are {wanted:?}"), async || {
        let all = node.client().endpoints().await?;
        let mut names: Vec<&str> = all.iter().map(|endpoint| endpoint.name.as_str()).collect();
        names.sort_unstable();
        ensure!(names == wanted, "{names:?}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn connections_survive_an_engine_restart() {
    let test = "connections_survive_an_engine_restart";
    let Some(mut engines) = Engines::without_engines(test, 2).await.unwrap() else { return };
    for machine in &mut engines.machines {
        machine.start_docker(&["--live-restore"]).await.unwrap();
    }
    let [a, b] = &mut engines.machines[..] else { panic!("two hosts") };
    a.docker(&[&CREATE[..], &["null", "web"]].concat()).await.unwrap();
    let sends = "while echo data; do usleep 50000; done | nc -l -p 9000";
    a.container("source", &["--network", "web"], &["sh", "-c", sends]).await.unwrap();
    let gets = "until ping -c1 -W1 source; do :; done; sleep 600 | nc source 9000 > /www/got";
    until("the network is on the other host", async || {
        b.docker(&["network", "inspect", "web"]).await
    })
    .await
    .unwrap();
    let wait_more = async |machine: &Machine| {
        let got = async || -> Result<u64> {
            let size = machine.docker(&["exec", "sink", "stat", "-c", "%s", "/www/got"]).await?;
            Ok(size.parse()?)
        };
        let before = got().await.unwrap_or_default();
        until("more comes", async || {
            let now = got().await?;
            ensure!(now > before, "{now} bytes");
            Ok(())
        })
        .await
        .unwrap();
    };
    b.container("sink", &["--network", "web"], &["sh", "-c", gets]).await.unwrap();
    wait_more(b).await;
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        a.end("dockerd", signal).await.unwrap();
        wait_more(b).await;
        a.start_docker(&["--live-restore"]).await.unwrap();
        wait_more(b).await;
    }
    wait_endpoints(&engines.cluster.nodes[0], &["source"]).await;
}

#[tokio::test]
async fn containers_resolve_after_docker_and_netnode_restart_in_any_order() {
    let test = "containers_resolve_after_docker_and_netnode_restart_in_any_order";
    let Some(mut engines) = Engines::start(test, 2).await.unwrap() else { return };
    let Engines { cluster, machines, .. } = &mut engines;
    let ([node, _], [a, b]) = (&mut cluster.nodes[..], &mut machines[..]) else {
        panic!("two hosts")
    };
    a.docker(&[&CREATE[..], &["null", "web"]].concat()).await.unwrap();
    let always = ["--network", "web", "--restart", "always"];
    for name in ["c1", "c2"] {
        a.container(name, &always, &[]).await.unwrap();
    }
    a.container("goes", &["--network", "web"], &[]).await.unwrap();
    until("the network is on the other host", async || {
        b.docker(&["network", "inspect", "web"]).await
    })
    .await
    .unwrap();
    b.container("far", &["--network", "web"], &[]).await.unwrap();
    // Restart only Docker.
    a.end("dockerd", Signal::SIGKILL).await.unwrap();
    a.start_docker(&[]).await.unwrap();
    wait_endpoints(node, &["c1", "c2"]).await;
    // Restart only netnode. The containers keep running meanwhile.
    node.kill().unwrap();
    node.start().await.unwrap();
    wait_endpoints(node, &["c1", "c2"]).await;
    for engine_first in [false, true] {
        a.end("dockerd", Signal::SIGKILL).await.unwrap();
        node.kill().unwrap();
        let socket = a.folder().join("docker.sock");
        fs::remove_file(&socket).unwrap();
        let starts = async {
            if engine_first {
                until("the engine begins", async || fs::metadata(&socket).context("no socket"))
                    .await?;
            }
            node.start().await
        };
        let (started, engine) = tokio::join!(starts, a.start_docker(&[]));
        engine.unwrap();
        started.unwrap();
        wait_endpoints(node, &["c1", "c2"]).await;
        wait_ping(b, "far", "c1").await;
        wait_ping(a, "c2", "far").await;
    }
}

/// Starts Docker with the runtime `held`, which blocks a container's start, after Docker has connected its networks,
/// until the returned file is deleted.
async fn start_docker_with_held_runtime(machine: &mut Machine) -> PathBuf {
    let [runtime, held] = ["runtime", "held"].map(|name| machine.folder().join(name));
    let wait = format!("touch {0}; while [ -e {0} ]; do sleep 0.05; done", held.display());
    let script =
        format!("#!/bin/sh\ncase \"$*\" in *' start '*) {wait};; esac\nexec runc \"$@\"\n");
    fs::write(&runtime, script).unwrap();
    fs::set_permissions(&runtime, fs::Permissions::from_mode(0o755)).unwrap();
    machine.start_docker(&[&format!("--add-runtime=held={}", runtime.display())]).await.unwrap();
    held
}

/// Passes Docker's requests on to the plugin. Calls `delay` with the request line before the handshake, and before
/// Docker gets each response of the network driver.
async fn relay(listener: &UnixListener, machine: &Machine, mut delay: impl AsyncFnMut(&str)) {
    let socket =
        format!("/proc/{}/root/run/docker/plugins/netnode.sock", machine.host.init.unwrap());
    loop {
        let mut docker = BufReader::new(listener.accept().await.unwrap().0);
        let (mut line, mut response) = (String::new(), Vec::new());
        docker.read_line(&mut line).await.unwrap();
        if line.contains("Plugin.Activate") {
            delay(&line).await;
        }
        let plugin = until("the plugin listens", async || Ok(UnixStream::connect(&socket).await?));
        let (mut reader, mut writer) = plugin.await.unwrap().into_split();
        writer.write_all(line.as_bytes()).await.unwrap();
        tokio::select! {
            Ok(_) = copy(&mut docker, &mut writer) => panic!("Docker abandoned {line}"),
            _ = reader.read_to_end(&mut response) => {}
        }
        if line.contains("NetworkDriver") {
            delay(&line).await;
        }
        docker.write_all(&response).await.unwrap();
    }
}

#[tokio::test]
async fn a_container_loses_nothing_if_netnode_is_killed_after_each_phase_of_its_start() {
    let test = "a_container_loses_nothing_if_netnode_is_killed_after_each_phase_of_its_start";
    let Some(mut engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    let (node, machine) = (&mut engines.cluster.nodes[0], &mut engines.machines[0]);
    let held = start_docker_with_held_runtime(machine).await;
    // Docker finds the relay while netnode's own socket is missing, and keeps using it.
    node.kill().unwrap();
    let listener = UnixListener::bind(machine.folder().join("relay.sock")).unwrap();
    let link = "p=/run/docker/plugins/netnode; rm $p.sock; mkdir $p; ln -s $PWD/relay.sock $p/netnode.sock";
    machine.shell(link).await.unwrap();
    let starts = async {
        machine.docker(&[&CREATE[..], &["null", "web"]].concat()).await.unwrap();
        let flags = [
            "--network=web",
            "--network-alias=www",
            "--runtime=held",
            "--label=netnode.service=shop",
            "--label=netnode.allow=client",
        ];
        machine.container("server", &flags, &[]).await.unwrap();
    };
    let mut kills = 0;
    let interrupts = async {
        let restart = async |line: &str| {
            if ["CreateEndpoint", "Join", "ProgramExternalConnectivity"]
                .iter()
                .any(|it| line.contains(it))
            {
                node.kill().unwrap();
                kills += 1;
            }
            if node.pid().is_none() {
                node.start().await.unwrap();
            }
        };
        tokio::select! {
            () = relay(&listener, machine, restart) => {}
            found = until("the container is held", async || Ok(fs::metadata(&held).map(drop)?)) => found.unwrap(),
        }
        let early = node.client().endpoint("server").await.unwrap();
        assert_eq!(early.policy.allow.as_deref(), Some("client"));
        // netnode misses the start event.
        node.kill().unwrap();
        fs::remove_file(&held).unwrap();
        early
    };
    let ((), early) = tokio::join!(starts, interrupts);
    assert!(kills >= 2, "Docker bypassed the relay");
    node.start().await.unwrap();
    tokio::select! {
        () = relay(&listener, machine, async |_| ()) => {}
        started = machine.container("client", &["--network=web"], &[]) => assert_ne!(started.unwrap(), 0),
    }
    until("the endpoint is complete", async || {
        let now = node.client().endpoint("server").await?;
        ensure!(now.addresses == early.addresses && now.policy == early.policy, "{now:?}");
        ensure!(now.netns != "host" && now.backend.is_some_and(|it| it.service == "shop"));
        Ok(())
    })
    .await
    .unwrap();
    wait_ping(machine, "client", "www").await;
    wait_endpoints(node, &["client", "server"]).await;
}

#[tokio::test]
async fn a_container_still_starting_when_netnode_connects_to_docker_gets_its_dns_name() {
    let test = "a_container_still_starting_when_netnode_connects_to_docker_gets_its_dns_name";
    let Some(mut engines) = Engines::without_engines(test, 1).await.unwrap() else { return };
    let (node, machine) = (&mut engines.cluster.nodes[0], &mut engines.machines[0]);
    let held = start_docker_with_held_runtime(machine).await;
    machine.docker(&[&CREATE[..], &["null", "web"]].concat()).await.unwrap();
    machine.container("first", &["--network=web"], &[]).await.unwrap();
    wait_endpoints(node, &["first"]).await;

    machine.shell("mv /run/docker.sock /run/hidden.sock").await.unwrap();
    node.kill().unwrap();
    node.start().await.unwrap();
    machine.container("listed", &["--network=web"], &[]).await.unwrap();
    let connects = async {
        until("the container is held", async || Ok(fs::metadata(&held)?)).await.unwrap();
        machine.shell("mv /run/hidden.sock /run/docker.sock").await.unwrap();
        until("netnode has listed the containers", async || {
            ensure!(node.client().endpoints().await?.iter().any(|it| it.name == "listed"));
            Ok(())
        })
        .await
        .unwrap();
        fs::remove_file(&held).unwrap();
    };
    let starts = machine.container("starting", &["--network=web", "--runtime=held"], &[]);
    tokio::join!(starts, connects).0.unwrap();
    wait_endpoints(node, &["first", "listed", "starting"]).await;
}

#[tokio::test]
async fn short_lived_containers_leak_no_network_interfaces_or_state() {
    let test = "short_lived_containers_leak_no_network_interfaces_or_state";
    let Some(engines) = Engines::start(test, 1).await.unwrap() else { return };
    let (node, machine) = (&engines.cluster.nodes[0], &engines.machines[0]);
    machine.docker(&[&CREATE[..], &["netnode", "web"]].concat()).await.unwrap();
    let run = ["run", "--rm", "--network", "web", "bb", "true"];
    let state = async || {
        let links = machine.run(&["ip", "-o", "link"]).await.unwrap();
        let stored = fs::read_to_string(node.state_dir().join("docker.json")).unwrap();
        (links.lines().count(), stored)
    };
    machine.docker(&run).await.unwrap();
    wait_endpoints(node, &[]).await;
    let before = state().await;
    for _ in 0..few_or_many(20, 200) {
        machine.docker(&run).await.unwrap();
    }
    wait_endpoints(node, &[]).await;
    assert_eq!(state().await, before);
}

#[tokio::test]
async fn a_damaged_plugin_state_is_reported_and_detaches_no_container() {
    let test = "a_damaged_plugin_state_is_reported_and_detaches_no_container";
    let Some(mut engines) = Engines::start(test, 1).await.unwrap() else { return };
    let (node, machine) = (&mut engines.cluster.nodes[0], &mut engines.machines[0]);
    machine.docker(&[&CREATE[..], &["null", "web"]].concat()).await.unwrap();
    machine.container("kept", &["--network=web", "--restart=always"], &[]).await.unwrap();
    wait_endpoints(node, &["kept"]).await;
    // Add an endpoint that has no container. Its removal later proves that netnode has searched for orphaned endpoints.
    let orphan = AttachEndpoint {
        network: "web".into(),
        name: "orphan".into(),
        netns: "host".into(),
        key: Some("docker:orphan".into()),
        hand_over: true,
        ..AttachEndpoint::default()
    };
    node.client().attach_endpoint(&orphan).await.unwrap();
    node.kill().unwrap();
    fs::write(node.state_dir().join("docker.json"), "{").unwrap();
    machine.shell("mv /run/docker.sock /run/hidden.sock").await.unwrap();
    node.start().await.unwrap();
    wait_finding(node, "correct the `docker_engine` setting").await;
    machine.shell("mv /run/hidden.sock /run/docker.sock").await.unwrap();
    wait_cause(node, Cause::Disk, "docker.json").await;
    wait_endpoints(node, &["kept"]).await;
    // A starting engine can't describe its networks, so netnode must have restored its own record by now.
    machine.end("dockerd", Signal::SIGKILL).await.unwrap();
    machine.start_docker(&[]).await.unwrap();
    wait_ping(machine, "kept", "kept").await;
}

#[tokio::test]
async fn a_container_that_is_newer_than_a_restored_backup_starts_with_the_engine() {
    let test = "a_container_that_is_newer_than_a_restored_backup_starts_with_the_engine";
    let Some(mut engines) = Engines::start(test, 1).await.unwrap() else { return };
    let (node, machine) = (&mut engines.cluster.nodes[0], &mut engines.machines[0]);
    let create = [&CREATE[..], &["netnode", "--subnet", "10.77.0.0/24", "web"]].concat();
    let network = machine.docker(&create).await.unwrap();
    machine.container("new", &["--network=web", "--restart=always"], &[]).await.unwrap();
    wait_endpoints(node, &["new"]).await;
    node.terminate().await.unwrap();
    // The backup has neither Docker's network nor the endpoint.
    for file in ["docker.json", "endpoints.json"] {
        fs::remove_file(node.state_dir().join(file)).unwrap();
    }
    node.start().await.unwrap();
    until("netnode has recorded Docker's network", async || {
        ensure!(fs::read_to_string(node.state_dir().join("docker.json"))?.contains(network.trim()));
        Ok(())
    })
    .await
    .unwrap();
    machine.end("dockerd", Signal::SIGKILL).await.unwrap();
    machine.start_docker(&[]).await.unwrap();
    wait_ping(machine, "new", "new").await;
}

#[tokio::test]
async fn neighbours_learn_the_new_mac_address_of_a_restarted_container() {
    let test = "neighbours_learn_the_new_mac_address_of_a_restarted_container";
    let Some(engines) = Engines::start(test, 1).await.unwrap() else { return };
    let machine = &engines.machines[0];
    machine
        .docker(&[&CREATE[..], &["netnode", "--subnet", "10.77.0.0/24", "web"]].concat())
        .await
        .unwrap();
    machine.container("client", &["--network", "web"], &[]).await.unwrap();
    machine.container("server", &["--network", "web", "--ip", "10.77.0.9"], &[]).await.unwrap();
    wait_ping(machine, "client", "10.77.0.9").await;
    machine.docker(&["restart", "-t", "0", "server"]).await.unwrap();
    let format = "{{.NetworkSettings.Networks.web.MacAddress}}";
    let mac = machine.docker(&["inspect", "--format", format, "server"]).await.unwrap();
    // The client sends nothing, so only an unsolicited announcement of the new MAC address can update its neighbour
    // entry.
    until("the client has the new MAC address", async || {
        let neighbours = machine.docker(&["exec", "client", "ip", "neigh"]).await?;
        ensure!(neighbours.contains(mac.trim()), "{neighbours}");
        Ok(())
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn a_container_in_the_host_pid_namespace_stays_reachable_after_its_sidecar_exits() {
    let test = "a_container_in_the_host_pid_namespace_stays_reachable_after_its_sidecar_exits";
    let Some(engines) = Engines::start(test, 1).await.unwrap() else { return };
    let machine = &engines.machines[0];
    machine.docker(&[&CREATE[..], &["null", "web"]].concat()).await.unwrap();
    machine.container("agent", &["--network", "web", "--pid", "host"], &[]).await.unwrap();
    // The sidecar runs for two seconds, because netnode looks for the container's process only once a second.
    let sidecar = ["run", "--rm", "--network", "container:agent", IMAGE, "sleep", "2"];
    machine.docker(&sidecar).await.unwrap();
    machine.container("client", &["--network", "web"], &[]).await.unwrap();
    wait_ping(machine, "client", "agent").await;
}

#[tokio::test]
async fn a_container_that_starts_with_docker_keeps_only_one_ipv6_default_route() {
    let test = "a_container_that_starts_with_docker_keeps_only_one_ipv6_default_route";
    let Some(mut engines) = Engines::start(test, 1).await.unwrap() else { return };
    let machine = &mut engines.machines[0];
    machine
        .docker(&[&CREATE[..], &["netnode", "--ipv6", "--subnet=fd00:77::/64", "web"]].concat())
        .await
        .unwrap();
    machine.shell("docker network create --ipv6 --subnet=fd00:78::/64 out").await.unwrap();
    for name in ["plain", "vpn"] {
        machine.container(name, &["--network=web", "--restart=always"], &[]).await.unwrap();
    }
    machine.docker(&["network", "connect", "out", "vpn"]).await.unwrap();
    machine.end("dockerd", Signal::SIGTERM).await.unwrap();
    machine.start_docker(&[]).await.unwrap();
    wait_endpoints(&engines.cluster.nodes[0], &["plain", "vpn"]).await;
    until("only the container without another gateway uses gw0", async || {
        for (name, uses_ours) in [("plain", true), ("vpn", false)] {
            let routes = machine
                .docker(&["exec", name, "ip", "-6", "route", "show", "table", "main"])
                .await?;
            let defaults: Vec<_> = routes.lines().filter(|it| it.starts_with("default")).collect();
            ensure!(
                defaults.len() == 1 && defaults[0].contains("gw0") == uses_ours,
                "{name}: {routes}"
            );
        }
        Ok(())
    })
    .await
    .unwrap();
}
