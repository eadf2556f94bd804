//! The same containers on Docker's bridge and on netnode: everything that leaves a container looks the same from
//! the outside. `docs/reference/docker.md` lists the remaining differences.

use std::collections::BTreeMap;

use anyhow::ensure;
use futures_util::future::join_all;
use netdb_tests::{
    engines::{Engines, IMAGE, Machine},
    namespaces::by_hand,
    wait::until,
};

use crate::outside::{
    HEALTHY, Outside, REFUSING, SILENT, SLOW, STOPPED, WEB_V4, WEB_V6, kill_switch, look_up, run_in,
};

/// The results of the probes from the containers and from outside, by probe name.
type Observations = BTreeMap<String, String>;

/// The flags that select each kind of network, and the name of that network.
const DRIVERS: [(&str, &[&str]); 2] =
    [("theirs", &[]), ("ours", &["--driver", "netnode", "--ipam-driver", "netnode"])];

/// One of the two networks being compared (Docker's bridge or netnode), with the host and outside world that it uses.
#[derive(Clone, Copy)]
struct Side<'a> {
    machine: &'a Machine,
    outside: &'a Outside,
    network: &'a str,
}

/// Creates a Docker bridge network and a netnode network with `flags`, runs `observe` on each, and asserts that the
/// results are equal. Returns the results. `NET` in a flag is replaced by a digit that differs between the networks.
async fn compare(
    engines: &mut Engines,
    flags: &[&str],
    observe: impl AsyncFn(Side<'_>) -> Observations,
) -> Observations {
    let outside = Outside::start(engines);
    let machine = &engines.machines[0];
    let mut results = Vec::new();
    for ((network, driver), digit) in DRIVERS.into_iter().zip(["1", "2"]) {
        let flags: Vec<String> = flags.iter().map(|flag| flag.replace("NET", digit)).collect();
        let words = ["network", "create"].into_iter().chain(driver.iter().copied());
        let words: Vec<&str> =
            words.chain(flags.iter().map(String::as_str)).chain([network]).collect();
        machine.docker(&words).await.unwrap();
        results.push(observe(Side { machine, outside: &outside, network }).await);
    }
    assert_eq!(results[1], results[0], "netnode is on the left, and Docker's bridge on the right");
    results.remove(0)
}

impl Side<'_> {
    async fn start(self, name: &str, flags: &[&str], command: &[&str]) -> u32 {
        let flags = [&["--network", self.network], flags].concat();
        self.machine.container(&self.name(name), &flags, command).await.unwrap()
    }

    fn name(self, name: &str) -> String {
        format!("{}-{name}", self.network)
    }

    /// Resolves a unique external name in the container, and returns `label` with the answer and the resolvers that saw
    /// the query. Also asserts that the name of the `peer` container resolves.
    async fn look_up(self, pid: u32, label: &str) -> (String, String) {
        let (name, peer) = (self.name(label), self.name("peer"));
        let external = format!("{name}.example");
        let (answer, peer) =
            tokio::join!(look_up(self.machine, pid, &external), look_up(self.machine, pid, &peer));
        assert_ne!(peer, "failed", "{label}: a container's name doesn't resolve");
        (label.to_owned(), format!("{answer}, seen by {:?}", self.outside.who_saw(&name)))
    }

    /// Describes a container's default routes, and what the web server sees of its connections.
    async fn exits(self, pid: u32) -> String {
        let script = format!(
            "for v in 4 6; do ip -$v route show default | wc -l; done
             for to in {WEB_V4} '[{WEB_V6}]'; do curl -gsm2 http://$to/ || echo failed; done"
        );
        run_in(self.machine, pid, &script).await.unwrap().replace('\n', "; ")
    }

    /// The container's addresses from which a connection reaches the web server.
    async fn usable_sources(self, pid: u32) -> String {
        let script = format!(
            "for from in $(ip -o address show scope global | awk '{{print $4}}' | cut -d/ -f1); do
               for to in {WEB_V4} '[{WEB_V6}]'; do curl -gsm1 --interface $from http://$to/ & done
             done; wait"
        );
        run_in(self.machine, pid, &script).await.unwrap()
    }
}

on_old_and_new_docker!(lookups_reach_the_same_resolvers_as_on_dockers_bridge, 1);
async fn lookups_reach_the_same_resolvers_as_on_dockers_bridge(mut engines: Engines) {
    let observe = async |side: Side<'_>| {
        side.start("peer", &[], &[]).await;
        let cases: [(&str, &[&str]); 7] = [
            ("host", &[]),
            ("healthy", &["--dns", HEALTHY]),
            ("slow", &["--dns", SLOW]),
            ("silent", &["--dns", SILENT]),
            ("refusing", &["--dns", REFUSING]),
            ("stopped", &["--dns", STOPPED]),
            ("second", &["--dns", STOPPED, "--dns", HEALTHY]),
        ];
        let observe = async |(label, flags): (&str, &[&str])| {
            let sidecar = side.start(label, flags, &[]).await;
            let mut seen = vec![side.look_up(sidecar, label).await];
            if ["host", "healthy", "slow", "silent"].contains(&label) {
                // Turn the container into a VPN sidecar: start an application that shares its network namespace, and
                // block its outbound traffic.
                let (shared, app) =
                    (format!("container:{}", side.name(label)), format!("{label}-vpn"));
                let flags = ["--network", &shared];
                let pid = side.machine.container(&side.name(&app), &flags, &[]).await.unwrap();
                kill_switch(side.machine, sidecar).await;
                seen.push(side.look_up(pid, &app).await);
            }
            seen
        };
        join_all(cases.map(observe)).await.into_iter().flatten().collect()
    };
    let seen = compare(&mut engines, &[], observe).await;
    assert_eq!(seen["slow"], format!("{WEB_V4}, seen by [\"{SLOW} from 192.0.2.1\"]"));
    assert_eq!(seen["healthy-vpn"], "failed, seen by []");
}

on_old_and_new_docker!(network_options_apply_to_outbound_traffic_as_on_dockers_bridge, 1);
async fn network_options_apply_to_outbound_traffic_as_on_dockers_bridge(mut engines: Engines) {
    // Add a masquerading rule for the bridge network by hand, because before version 27 Docker doesn't masquerade IPv6
    // by default.
    let masquerade = "add table ip6 own; add chain ip6 own out { type nat hook postrouting priority 99; }; \
                      add rule ip6 own out ip6 saddr fd00:1::/64 masquerade";
    engines.machines[0].run(&["nft", masquerade]).await.unwrap();
    let observe = async |side: Side<'_>| {
        let pid = side.start("app", &[], &[]).await;
        until("the container has outbound IPv6", async || {
            run_in(side.machine, pid, &format!("curl -gsm1 http://[{WEB_V6}]/")).await
        })
        .await
        .unwrap();
        let mut seen = Observations::from([("exits".into(), side.exits(pid).await)]);
        let without =
            side.start("v4", &["--sysctl", "net.ipv6.conf.all.disable_ipv6=1"], &[]).await;
        seen.insert("exits without IPv6".into(), side.exits(without).await);
        run_in(side.machine, pid, "ip route del default; ip -6 route del default").await.unwrap();
        seen.insert("sources without a route".into(), side.usable_sources(pid).await);
        seen
    };
    let mtu = "com.docker.network.driver.mtu=1380";
    let seen =
        compare(&mut engines, &["--ipv6", "--subnet", "fd00:NET::/64", "--opt", mtu], observe)
            .await;
    assert_eq!(seen["exits"], "1; 1; from 192.0.2.1, MSS 1328; from 2001:db8::1, MSS 1308");
    assert_eq!(seen["sources without a route"], "");

    let (node, machine) = (&mut engines.cluster.nodes[0], &engines.machines[0]);
    machine.docker(&[&["network", "create"], DRIVERS[1].1, &["plain"]].concat()).await.unwrap();
    let pid = machine.container("moves", &["--network", "ours"], &[]).await.unwrap();
    for (verb, network) in [("connect", "plain"), ("disconnect", "ours")] {
        machine.docker(&["network", verb, network, "moves"]).await.unwrap();
    }
    assert_eq!(run_in(machine, pid, "ip -6 route show default").await.unwrap(), "");

    // Restart netnode, because at start-up it reconciles every container's configuration.
    node.terminate().await.unwrap();
    node.start().await.unwrap();
    machine.container("later", &["--network", "ours"], &[]).await.unwrap();
    let routes = "(ip route; ip -6 route) | grep default || true";
    assert_eq!(machine.docker(&["exec", "ours-app", "sh", "-c", routes]).await.unwrap(), "");
    // Exclude `eth0` from the check that IPv6 is disabled. Docker 28 itself enables IPv6 on `eth0`, because the plugin
    // has given that interface an address.
    let enabled = "grep -L 1 /proc/sys/net/ipv6/conf/*/disable_ipv6 | grep -v eth0 || true";
    assert_eq!(machine.docker(&["exec", "ours-v4", "sh", "-c", enabled]).await.unwrap(), "");
}

on_old_and_new_docker!(the_publish_label_behaves_like_dockers_publish_flag, 1);
async fn the_publish_label_behaves_like_dockers_publish_flag(mut engines: Engines) {
    let observe = async |side: Side<'_>| {
        let (port, publish) = match side.network {
            "ours" => (8082, ["--label", "netnode.publish=8082:80"]),
            _ => (8081, ["--publish", "8081:80"]),
        };
        let serve = "mkdir /www/cgi-bin; printf '#!/bin/sh\\necho; echo $REMOTE_ADDR' > /www/cgi-bin/who; \
                     chmod +x /www/cgi-bin/who; exec httpd -f -h /www -p 0.0.0.0:80";
        let pid = side.start("vpn", &publish, &["sh", "-c", serve]).await;
        let ask = format!("curl -sSm1 http://192.0.2.1:{port}/cgi-bin/who");
        let client =
            until("the port answers", async || by_hand(&side.outside.host.namespace, &ask));
        let mut seen = Observations::from([("client".into(), client.await.unwrap())]);
        seen.insert("exits".into(), side.exits(pid).await);
        run_in(side.machine, pid, "ip route del default").await.unwrap();
        seen.insert("exits without a route".into(), side.exits(pid).await);
        seen.insert("sources without a route".into(), side.usable_sources(pid).await);
        seen
    };
    let seen = compare(&mut engines, &[], observe).await;
    assert_eq!(seen["client"].trim(), "192.0.2.2");
    assert_eq!(seen["exits without a route"], "0; 0; failed; failed");
}

/// Docker 28 waits for netnode to finish before it starts the container's process. Older versions don't, so the
/// interfaces may appear late.
#[tokio::test]
async fn a_container_starts_with_all_its_interfaces_on_docker_28() {
    let systems = [Some(netdb_tests::engines::Debian::Forky)];
    let Some(engines) = Engines::start_on("interfaces", &systems).await.unwrap() else { return };
    let machine = &engines.machines[0];
    machine.docker(&[&["network", "create"], DRIVERS[1].1, &["ours"]].concat()).await.unwrap();
    for rules in ["netnode.egress=any", "netnode.egress=none"] {
        let labels = ["--label", "netnode.publish=8082:80", "--label", rules];
        let words =
            [&["run", "--rm", "--network", "ours"], &labels[..], &[IMAGE, "ls", "/sys/class/net"]];
        assert_eq!(machine.docker(&words.concat()).await.unwrap(), "eth0\neth1\ngw0\nlo");
    }
    let macvlan = [
        "--opt",
        "parent=eth0",
        "--opt",
        "netnode.driver=macvlan",
        "--subnet",
        "192.0.2.0/24",
        "lan",
    ];
    machine.docker(&[&["network", "create"], DRIVERS[1].1, &macvlan].concat()).await.unwrap();
    let words =
        ["run", "--rm", "--network", "lan", "--ip", "192.0.2.77", IMAGE, "ls", "/sys/class/net"];
    assert_eq!(machine.docker(&words).await.unwrap(), "lo\nnn0");
    until("no gateway link is left", async || {
        let links = machine.run(&["ip", "-o", "link", "show", "type", "bridge"]).await?;
        ensure!(!links.contains("nn-br"), "{links}");
        Ok(())
    })
    .await
    .unwrap();
}
