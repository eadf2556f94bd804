//! Tests which upstream resolvers netnode uses when it forwards DNS queries instead of Docker: while dockerd is down,
//! and for containers with egress rules.

use std::{collections::BTreeMap, fs};

use anyhow::ensure;
use futures_util::future::join_all;
use netdb_tests::{
    engines::{Engines, Machine},
    wait::until,
};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::{
    docker::{CREATE, wait_network},
    docker_networks::overlay,
    outside::{
        HEALTHY, HOSTS_RESOLVER, Outside, REFUSING, SLOW, WEB_V4, kill_switch, look_up, run_in,
    },
};

/// Looks up `LABEL.example`, and returns the result and the resolvers that saw the name.
async fn observe(
    machine: &Machine,
    outside: &Outside,
    pid: u32,
    label: &str,
) -> (String, Vec<String>) {
    let answer = look_up(machine, pid, &format!("{label}.example")).await;
    let resolver = |seen: String| seen.split(' ').next().unwrap().to_owned();
    (answer, outside.who_saw(label).into_iter().map(resolver).collect())
}

on_old_and_new_docker!(lookups_reach_the_same_resolvers_while_dockerd_is_down, 1);
async fn lookups_reach_the_same_resolvers_while_dockerd_is_down(mut engines: Engines) {
    let outside = Outside::start(&mut engines);
    let (node, machine) = (&mut engines.cluster.nodes[0], &mut engines.machines[0]);
    machine.docker(&[&CREATE[..], &["null", "web"]].concat()).await.unwrap();
    machine.end("dockerd", Signal::SIGTERM).await.unwrap();
    for (round, flags) in
        [("a", &["--live-restore"][..]), ("b", &["--live-restore", "--dns", SLOW])]
    {
        machine.start_docker(flags).await.unwrap();
        let cases =
            [("host", &[][..]), ("own", &["--dns", HEALTHY]), ("refusing", &["--dns", REFUSING])];
        let cases = cases.into_iter().flat_map(|case| [(case, ""), (case, "-vpn")]);
        let start = async |((name, dns), suffix): ((&str, &[&str]), &str)| {
            let name = format!("{round}-{name}{suffix}");
            let flags = [&["--network", "web"], dns].concat();
            let pid = machine.container(&name, &flags, &[]).await.unwrap();
            if !suffix.is_empty() {
                kill_switch(machine, pid).await;
            }
            let expected = observe(machine, &outside, pid, &format!("{name}-up")).await;
            (pid, name, expected)
        };
        // The second round tests only dockerd's `--dns` setting, so it skips the containers that have their own
        // `--dns`.
        let containers = join_all(cases.take(if round == "a" { 6 } else { 2 }).map(start)).await;
        assert_eq!(containers[0].2.1, [if round == "a" { HOSTS_RESOLVER } else { SLOW }]);
        let saved = node.state_dir().join("docker-containers.json");
        until("netnode has saved the containers", async || {
            let all: BTreeMap<String, Value> = serde_json::from_slice(&fs::read(&saved)?)?;
            let is_saved = |name: &String| {
                all.values().any(|it| it["name"] == *name && it["networks"][0].is_object())
            };
            ensure!(containers.iter().all(|(_, name, _)| is_saved(name)), "{all:?}");
            Ok(())
        })
        .await
        .unwrap();
        machine.end("dockerd", Signal::SIGKILL).await.unwrap();
        node.terminate().await.unwrap();
        node.start().await.unwrap();
        for (pid, name, expected) in containers {
            assert_eq!(
                observe(machine, &outside, pid, &format!("{name}-down")).await,
                expected,
                "{name}"
            );
        }
    }
}

on_old_and_new_docker!(containers_without_dockers_gateway_resolve_external_names, 1);
async fn containers_without_dockers_gateway_resolve_external_names(mut engines: Engines) {
    let outside = Outside::start(&mut engines);
    let (machine, client) = (&engines.machines[0], engines.cluster.nodes[0].client());
    let lan = [
        "netnode",
        "--opt=netnode.driver=macvlan",
        "--opt=parent=eth0",
        "--subnet=192.0.2.0/24",
        "--ip-range=192.0.2.192/28",
        "lan",
    ];
    machine.docker(&[&CREATE[..], &lan].concat()).await.unwrap();
    client.create_network(&overlay("only6", &["fd00:46::/64"])).await.unwrap();
    wait_network(machine, "only6", true).await;
    for network in ["lan", "only6"] {
        let pid = machine.container(network, &["--network", network], &[]).await.unwrap();
        let seen = observe(machine, &outside, pid, network).await;
        assert_eq!(seen, (WEB_V4.into(), vec![HOSTS_RESOLVER.into()]), "{network}");
    }
}

on_old_and_new_docker!(names_allowed_by_egress_rules_use_the_containers_resolver, 1);
async fn names_allowed_by_egress_rules_use_the_containers_resolver(mut engines: Engines) {
    let outside = Outside::start(&mut engines);
    let machine = &engines.machines[0];
    machine.docker(&[&CREATE[..], &["null", "web"]].concat()).await.unwrap();
    let rules = "netnode.egress=own.example:80,refusing.example:80,host.example:80";
    for (name, dns, answer, resolver) in [
        ("own", &["--dns", HEALTHY][..], WEB_V4, HEALTHY),
        ("refusing", &["--dns", REFUSING], "failed", REFUSING),
        ("host", &[], WEB_V4, HOSTS_RESOLVER),
    ] {
        let flags = [&["--network", "web", "--label", rules], dns].concat();
        let pid = machine.container(name, &flags, &[]).await.unwrap();
        assert_eq!(
            observe(machine, &outside, pid, name).await,
            (answer.into(), vec![resolver.into()])
        );
        assert_eq!(observe(machine, &outside, pid, "denied").await, ("failed".into(), vec![]));
        let direct = format!("busybox timeout 1 busybox nslookup direct.example {HEALTHY}");
        assert!(run_in(machine, pid, &direct).await.is_err());
        assert_eq!(outside.who_saw("direct"), [""; 0]);
    }
    // This egress label allows lookups of every external name, but not connections to port 53 of the upstream resolver.
    let flags = ["--network", "web", "--label", "netnode.egress=internet:443", "--dns", HEALTHY];
    let pid = machine.container("vpn", &flags, &[]).await.unwrap();
    assert_eq!(
        observe(machine, &outside, pid, "open").await,
        (WEB_V4.into(), vec![HEALTHY.into()])
    );
    kill_switch(machine, pid).await;
    assert_eq!(observe(machine, &outside, pid, "closed").await, ("failed".into(), vec![]));
    let pid = machine.pid("own").await.unwrap();
    look_up(machine, pid, "own.example").await;
    run_in(machine, pid, &format!("curl -sSm5 http://{WEB_V4}/")).await.unwrap();
}
