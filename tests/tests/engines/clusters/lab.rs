//! Three hosts that share one placed Compose project, and the logs that its clients write.

use std::{
    env, fs,
    net::UdpSocket,
    thread,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Result;
use netdb_tests::{
    engines::{Debian, Engines, SERVERS},
    namespaces::{by_hand, inside},
    node::LAN_PROFILE,
    skips,
    wait::until_in,
};
use nix::sys::signal::Signal;
use serde_json::{Map, Value, json};

use crate::{
    guides::shell_in, outside::HOSTS_RESOLVER, vendor_guide::PACK,
    vendor_networks::install_netdbctl,
};

pub(super) const HOSTS: [usize; 3] = [0, 1, 2];
pub(super) const CLIENT_HOST: usize = 0;
const PROJECT: &str = "stack";
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// The pause between two checks, which start many processes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// netnode asks systemd whether the host is shutting down. This script installs a stand-in that says so.
const ANNOUNCE_SHUTDOWN: &str = r"mkdir -p /run/systemd/system /run/bin
printf '#!/bin/sh\necho stopping\n' >/run/bin/systemctl; chmod +x /run/bin/systemctl";
const EVIDENCE: &str = "netdbctl doctor; netdbctl ps; docker compose ps --all; docker compose logs --timestamps --tail 40";

pub(super) struct Lab {
    pub(super) engines: Engines,
}

/// A Compose service that runs a bash script, and has a volume at `/data`.
pub(super) struct Service {
    pub(super) host: usize,
    pub(super) name: String,
    pub(super) script: String,
}

/// A line of a client's log.
pub(super) struct Response {
    pub(super) at_s: f64,
    pub(super) text: String,
}

impl Lab {
    /// Starts the hosts, and places and starts the services. Their image has bash and these programs of Debian 13.
    pub(super) async fn start(test: &str, programs: &str, services: &[Service]) -> Option<Self> {
        let Ok(servers) = env::var(SERVERS) else {
            skips::left_out(test, &format!("${SERVERS} is not set: the lane `engines` sets it"));
            return None;
        };
        let systems = HOSTS.map(|_| Some(Debian::Trixie));
        let mut engines = Engines::start_on(test, &systems).await.unwrap()?;
        install_netdbctl(&engines).await;
        start_upstream_resolver(&mut engines);
        for node in &mut engines.cluster.nodes {
            node.add_flags(LAN_PROFILE);
            node.set("PATH", "/run/bin:/usr/sbin:/usr/bin");
            node.terminate().await.unwrap();
            node.start().await.unwrap();
        }
        engines.cluster.wait_whole().await.unwrap();
        let pack = format!("servers='{servers}'\n{PACK}\npack app '' 'usr/bin/bash {programs}' ''");
        for machine in &engines.machines {
            machine.shell(&pack).await.unwrap();
            let folder = machine.folder().join(PROJECT);
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join("compose.yml"), compose_file(services)).unwrap();
        }
        let lab = Self { engines };
        for host in HOSTS.into_iter().rev() {
            let own = services.iter().filter(|it| it.host == host);
            let names = own.map(|it| it.name.as_str()).collect::<Vec<_>>().join(" ");
            let place = format!("netdbctl compose place {names} && docker compose up -d");
            lab.run(host, &place).await.unwrap();
        }
        Some(lab)
    }

    /// Runs a command in the project's directory.
    pub(super) async fn run(&self, host: usize, command: &str) -> Result<String> {
        shell_in(&self.engines.machines[host], PROJECT, command).await
    }

    /// Runs a bash script in the service `client`.
    pub(super) async fn run_in_client(&self, script: &str) -> Result<String> {
        let words = ["exec", &format!("{PROJECT}-client-1"), "bash", "-ec", script];
        Ok(self.engines.machines[CLIENT_HOST].docker(&words).await?.replace('\r', ""))
    }

    /// Stops Docker and netnode in the order in which systemd does, and switches the host off.
    pub(super) async fn shut_down(&mut self, host: usize) {
        let machine = &mut self.engines.machines[host];
        machine.end("dockerd", Signal::SIGTERM).await.unwrap();
        machine.shell(ANNOUNCE_SHUTDOWN).await.unwrap();
        self.engines.cluster.nodes[host].terminate().await.unwrap();
        self.engines.power_off(&[host]).unwrap();
    }

    /// Reads the file `/data/LOG` of the service `client`. Each line starts with the time in seconds.
    pub(super) fn responses(&self, log: &str) -> Vec<Response> {
        let path = format!("docker/volumes/{PROJECT}_client/_data/{log}");
        let lines = fs::read_to_string(self.engines.machines[CLIENT_HOST].folder().join(path));
        let parse = |line: &str| {
            let (time, text) = line.strip_suffix('\n')?.split_once(' ')?;
            Some(Response { at_s: time.parse().unwrap(), text: text.to_owned() })
        };
        lines.unwrap_or_default().split_inclusive('\n').filter_map(parse).collect()
    }

    pub(super) async fn print_evidence(&self) {
        for host in HOSTS {
            let evidence = self.run(host, EVIDENCE).await.unwrap_or_else(|error| error.to_string());
            println!("--- host {} ---\n{evidence}", host + 1);
        }
    }
}

/// Repeats a check until it passes.
pub(super) async fn eventually<T>(what: &str, check: impl AsyncFn() -> Result<T>) -> Result<T> {
    until_in(RECOVERY_TIMEOUT, what, async || {
        let result = check().await;
        if result.is_err() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        result
    })
    .await
}

/// The time on the clock that the clients use for their logs.
pub(super) fn now_s() -> f64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

/// The longest time without a response between `since_s` and now.
pub(super) fn longest_stall_s(responses: &[Response], since_s: f64) -> f64 {
    let times = responses.iter().map(|it| it.at_s).filter(|at_s| *at_s > since_s);
    let times: Vec<_> = [since_s].into_iter().chain(times).chain([now_s()]).collect();
    times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max)
}

fn compose_file(services: &[Service]) -> String {
    let (mut definitions, mut volumes) = (Map::new(), Map::new());
    for Service { name, script, .. } in services {
        let definition = json!({
            "image": "app",
            "restart": "always",
            // These are glibc's defaults, which the hosts' `resolv.conf` shortens.
            "dns_opt": ["timeout:5", "attempts:2"],
            "command": ["bash", "-c", script.replace('$', "$$")],
            "volumes": [format!("{name}:/data")],
        });
        definitions.insert(name.clone(), definition);
        volumes.insert(name.clone(), Value::Null);
    }
    json!({ "services": definitions, "volumes": volumes }).to_string()
}

/// Answers all queries for external names with NXDOMAIN. Redis resolves names in its only thread, so a silent resolver
/// would be another outage.
fn start_upstream_resolver(engines: &mut Engines) {
    let namespace = engines.hosts.add().unwrap().namespace;
    by_hand(&namespace, &format!("ip address add {HOSTS_RESOLVER}/32 dev eth0")).unwrap();
    let socket = inside(&namespace, || UdpSocket::bind((HOSTS_RESOLVER, 53))).unwrap().unwrap();
    thread::spawn(move || {
        let mut message = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut message) {
            message[2..4].copy_from_slice(&[0x81, 0x83]);
            // The client's host may have been switched off.
            let _ = socket.send_to(&message[..length], client);
        }
    });
}
