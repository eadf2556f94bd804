//! Simulates a year of events in a small home cluster, with shortened timers. After every step, each running host must
//! be able to start a container. The only repair commands that the test runs are those that `netdbctl doctor` suggests.

use std::{fs, time::Duration};

use anyhow::ensure;
use netdb_tests::{
    engines::Engines,
    node::FAST_DETECTION,
    wait::{until, until_in},
};
use netnode_api::node::MemberState;
use nix::sys::signal::Signal;

use crate::docker::{CREATE, wait_ping};

const SERVER: usize = 0;
const LAPTOP: usize = 1;
const NEW_SERVER: usize = 2;
/// Timer settings that compress three days into a minute.
const TIMERS: [(&str, &str); 4] = [
    ("NETNODE_GIVE_UP_AFTER", "1m"),
    ("NETNODE_TAKEOVER_AFTER", "2s"),
    ("NETNODE_KEY_ROTATION", "1m"),
    ("NETNODE_KEY_RETIRE_AFTER", "1s"),
];
/// How long hosts may take to reconnect, or to expire a lost host.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_mins(3);

struct Lab {
    engines: Engines,
    running: Vec<usize>,
    /// The hosts have consecutive addresses, starting at 192.168.1.`first_address`.
    first_address: usize,
}

#[tokio::test]
async fn a_home_lab_recovers_from_power_cuts_and_host_replacements() {
    let Some(engines) =
        Engines::without_engines("a_home_lab_recovers_from_power_cuts_and_host_replacements", 3)
            .await
            .unwrap()
    else {
        return;
    };
    let mut lab = Lab::set_up(engines).await;
    for order in [[SERVER, LAPTOP], [LAPTOP, SERVER]] {
        println!("A power cut; host {} is up first.", order[0]);
        lab.power_cut().await;
        for host in order {
            lab.switch_on(host).await;
        }
        lab.until_connected().await;
    }

    println!("The laptop is off. A new server joins, and the two servers give the laptop up.");
    lab.switch_off(LAPTOP).await;
    lab.join(NEW_SERVER, SERVER).await;
    lab.until_state(SERVER, "n2", MemberState::Left).await;
    lab.start_containers().await;

    println!("A power cut, and a new router. The laptop comes home, and is up first.");
    lab.power_cut().await;
    lab.first_address = 21;
    for host in [LAPTOP, NEW_SERVER, SERVER] {
        lab.switch_on(host).await;
    }
    lab.until_connected().await;

    println!(
        "The laptop is off again. One server is installed again, and the other one is retired."
    );
    lab.switch_off(LAPTOP).await;
    lab.retire(NEW_SERVER).await;
    lab.join(NEW_SERVER, SERVER).await;
    lab.retire(SERVER).await;
    // Wait until the cluster has retired every key that the switched-off laptop holds. With a valid key, the laptop
    // would reconnect by itself, and the repair command from `doctor` would not be tested.
    lab.until_keys_replaced(NEW_SERVER).await;
    lab.start_containers().await;

    println!("The laptop knows no member any more.");
    lab.switch_on(LAPTOP).await;
    lab.follow_doctor(LAPTOP, NEW_SERVER).await;
    lab.until_connected().await;
}

impl Lab {
    /// Sets up the initial cluster, in which the server and the laptop each run a container that Docker restarts
    /// automatically.
    async fn set_up(mut engines: Engines) -> Self {
        // Start again with private addresses, because hosts with public ones don't search their LAN for each other.
        for node in &mut engines.cluster.nodes {
            node.client().force_leave().await.unwrap();
            node.wait_end().await.unwrap();
            fs::remove_dir_all(node.state_dir()).unwrap();
            node.set("NETNODE_LISTEN", &format!("0.0.0.0:{}", node.address().port()));
            node.add_flags(FAST_DETECTION);
            for (name, value) in TIMERS {
                node.set(name, value);
            }
        }
        let mut lab = Self { engines, running: vec![SERVER], first_address: 1 };
        for host in [SERVER, LAPTOP, NEW_SERVER] {
            lab.set_address(host).await;
        }
        let (machine, node) =
            (&mut lab.engines.machines[SERVER], &mut lab.engines.cluster.nodes[SERVER]);
        node.init().await.unwrap();
        node.start().await.unwrap();
        machine.start_docker(&[]).await.unwrap();
        machine.docker(&[&CREATE[..], &["null", "home"]].concat()).await.unwrap();
        lab.deploy(SERVER).await;
        lab.join(LAPTOP, SERVER).await;
        lab
    }

    async fn set_address(&self, host: usize) {
        let line = format!(
            "ip -4 address flush dev eth0; ip address add 192.168.1.{}/24 dev eth0; ip route add default via 192.168.1.254",
            self.first_address + host
        );
        self.engines.machines[host].shell(&line).await.unwrap();
    }

    async fn deploy(&self, host: usize) {
        let machine = &self.engines.machines[host];
        until("Docker has the network", async || {
            machine.docker(&["network", "inspect", "home"]).await
        })
        .await
        .unwrap();
        let flags = ["--network", "home", "--restart", "always"];
        machine.container(&format!("app-{host}"), &flags, &[]).await.unwrap();
    }

    async fn switch_off(&mut self, host: usize) {
        self.engines.cluster.nodes[host].kill().unwrap();
        let machine = &mut self.engines.machines[host];
        let container = machine.pid(&format!("app-{host}")).await.unwrap();
        machine.end("dockerd", Signal::SIGKILL).await.unwrap();
        let rest = format!("kill -9 {container}; ip -4 address flush dev eth0");
        machine.run(&["sh", "-c", &rest]).await.unwrap();
        self.running.retain(|other| *other != host);
    }

    async fn power_cut(&mut self) {
        for host in self.running.clone() {
            self.switch_off(host).await;
        }
    }

    /// Boots a host. Docker tries only once to restart a container, so netnode must allocate its address at the first
    /// request.
    async fn switch_on(&mut self, host: usize) {
        self.set_address(host).await;
        let machine = &mut self.engines.machines[host];
        self.engines.cluster.nodes[host].start().await.unwrap();
        machine.start_docker(&[]).await.unwrap();
        let app = format!("app-{host}");
        let error = machine.docker(&["inspect", "--format={{.State.Error}}", &app]).await.unwrap();
        assert_eq!(error, "", "Docker failed to restart {app}");
        wait_ping(machine, &app, &app).await;
        self.running.push(host);
        self.start_containers().await;
    }

    /// Returns the join token and the address that a new host needs to join through the host `member`.
    async fn invitation(&self, member: usize) -> [String; 2] {
        let client = self.engines.cluster.nodes[member].client();
        let token = until("there is a token", async || Ok(client.token().await?)).await.unwrap();
        [token.text, client.status().await.unwrap().address]
    }

    async fn join(&mut self, host: usize, member: usize) {
        let [token, address] = self.invitation(member).await;
        let node = &mut self.engines.cluster.nodes[host];
        node.netnode(&["join", &token, &address]).await.unwrap().succeeded().unwrap();
        node.start().await.unwrap();
        self.engines.machines[host].start_docker(&[]).await.unwrap();
        self.running.push(host);
        self.deploy(host).await;
        self.until_connected().await;
    }

    /// Takes a host out of the cluster, and wipes it.
    async fn retire(&mut self, host: usize) {
        let (machine, node) =
            (&mut self.engines.machines[host], &mut self.engines.cluster.nodes[host]);
        machine.docker(&["rm", "--force", &format!("app-{host}")]).await.unwrap();
        node.client().force_leave().await.unwrap();
        node.wait_end().await.unwrap();
        machine.end("dockerd", Signal::SIGTERM).await.unwrap();
        fs::remove_dir_all(node.state_dir()).unwrap();
        fs::remove_dir_all(machine.folder().join("docker/network")).unwrap();
        self.running.retain(|other| *other != host);
    }

    async fn follow_doctor(&self, host: usize, member: usize) {
        let node = &self.engines.cluster.nodes[host];
        let [token, address] = self.invitation(member).await;
        until("doctor says what to type", async || {
            let told = node.netdbctl(&["doctor"]).await?.stdout;
            ensure!(told.contains(&format!("`netnode join {address}`")), "{told}");
            Ok(())
        })
        .await
        .unwrap();
        node.netnode(&["join", &token, &address]).await.unwrap().succeeded().unwrap();
    }

    async fn until_state(&self, host: usize, other: &str, wanted: MemberState) {
        until_in(MEMBERSHIP_TIMEOUT, &format!("{other} is {wanted:?}"), async || {
            let state = self.engines.cluster.nodes[host].state_of(other).await?;
            ensure!(state == Some(wanted), "{state:?}");
            Ok(())
        })
        .await
        .unwrap();
    }

    /// Waits until a host has retired all the cluster keys that it holds now.
    async fn until_keys_replaced(&self, host: usize) {
        let client = self.engines.cluster.nodes[host].client();
        let newest = client.keys().await.unwrap().keys.iter().map(|key| key.epoch).max();
        until_in(MEMBERSHIP_TIMEOUT, "the cluster keys are replaced", async || {
            let keys = client.keys().await?.keys;
            ensure!(keys.iter().all(|key| Some(key.epoch) > newest), "{keys:?}");
            Ok(())
        })
        .await
        .unwrap();
    }

    async fn start_containers(&self) {
        for host in &self.running {
            let words = ["run", "--rm", "--network", "home", netdb_tests::engines::IMAGE, "true"];
            self.engines.machines[*host].docker(&words).await.unwrap();
        }
    }

    /// The containers of all running hosts reach each other by name.
    async fn until_connected(&self) {
        for (from, to) in self.running.iter().zip(self.running.iter().cycle().skip(1)) {
            let words =
                ["exec", &format!("app-{from}"), "ping", "-c1", "-W1", &format!("app-{to}")];
            let machine = &self.engines.machines[*from];
            until_in(MEMBERSHIP_TIMEOUT, &format!("host {from} reaches host {to}"), async || {
                machine.docker(&words).await
            })
            .await
            .unwrap();
        }
        self.start_containers().await;
    }
}
