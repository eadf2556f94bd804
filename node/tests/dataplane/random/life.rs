//! Random events in the life of two hosts. After each event, either the containers on running hosts reach each other by
//! name, or `doctor` reports a fault whose advice fixes that.

use std::{fs, path::PathBuf};

use netdb_tests::{blocking::use_fast_detection, effort::few_or_many};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::number;
use crate::{
    access_commands::{attach, run},
    daemon::{until, until_slowly},
    doctor::faults,
    hosts_off::until_alive,
    lab::{by_hand, in_shell},
    life::until_failed,
    names::short,
    outbound::Site,
    talk::ask,
};

#[derive(Clone, Copy, Debug)]
enum Event {
    DaemonDies,
    /// The host loses its containers, and stays off for one check.
    PowerCut,
    /// Like `PowerCut`, and a state file is zeroed.
    Damage(&'static str),
    /// The host creates a network and loses power. The other host then uses that network.
    CreatorOff,
    /// The host's new LAN overlaps the network, and a container starts.
    LanInNetwork,
    /// The host's new LAN includes the address of the containers' gateway.
    LanInGateway,
    /// The hosts are disconnected, and each replaces its container.
    Apart,
}

const EVENTS: [Event; 8] = [
    Event::DaemonDies,
    Event::PowerCut,
    Event::Damage("endpoints.json"),
    Event::Damage("founder"),
    Event::CreatorOff,
    Event::LanInNetwork,
    Event::LanInGateway,
    Event::Apart,
];

struct Life {
    site: Site,
    /// The name and namespace of each host's container, or `None` while the host is off.
    containers: [Option<(String, PathBuf)>; 2],
    has_daemon: [bool; 2],
    started: usize,
}

impl Life {
    fn start_container(&mut self, host: usize, network: &str) -> (String, PathBuf) {
        self.started += 1;
        let name = format!("c{}", self.started);
        let sandbox = attach(&self.site, host, &name, &format!("-n {network}"));
        (name, sandbox)
    }

    fn replace_container(&mut self, host: usize) {
        let new = self.start_container(host, "web");
        if let Some((old, _)) = self.containers[host].replace(new) {
            run(&self.site, host, &format!("endpoint detach {old}"), 0, &[]);
        }
    }

    fn power_off(&mut self, host: usize) {
        self.site.lab.set_connected(host, false);
        self.site.daemons[host].kill();
        self.has_daemon[host] = false;
        let (_, sandbox) = self.containers[host].take().unwrap();
        for namespace in self.site.daemons[host].namespaces().iter().chain([&sandbox]) {
            self.site.lab.remove_namespace(namespace);
        }
        let links = "ip -o link | grep -o ' nn[^:@]*' | xargs -r -n1 ip link delete; true";
        in_shell(self.site.host(host), links);
    }

    fn power_on(&mut self, host: usize) {
        self.site.lab.set_connected(host, true);
        self.start_daemon(host);
        self.replace_container(host);
    }

    fn start_daemon(&mut self, host: usize) {
        self.site.daemons[host].start();
        self.has_daemon[host] = true;
        self.site.daemons.iter().for_each(|it| until_alive(it, 2));
    }

    /// Connects a host to an additional LAN that overlaps an address of its container. The address is the one after the
    /// text `after` in the container's `ip route` output.
    fn visit_lan(&self, host: usize, after: &str) {
        let routes = by_hand(&self.containers[host].as_ref().unwrap().1, "ip -4 route");
        let line = routes.lines().find(|it| it.contains(after)).unwrap();
        let address = line.split_once(after).unwrap().1.split_whitespace().next().unwrap();
        let (lan, _) = address.rsplit_once('.').unwrap();
        let line = format!(
            "ip address flush label eth0:v; ip address add {lan}.250/24 dev eth0 label eth0:v"
        );
        in_shell(self.site.host(host), &line);
    }

    fn take(&mut self, event: Event, host: usize) {
        match event {
            Event::DaemonDies => {
                self.site.daemons[host].kill();
                self.has_daemon[host] = false;
                until_failed(&self.site, 1 - host);
            }
            Event::PowerCut | Event::Damage(_) => {
                self.power_off(host);
                if let Event::Damage(file) = event {
                    fs::write(self.site.daemons[host].state(file), [0; 64]).unwrap();
                }
                until_failed(&self.site, 1 - host);
                self.replace_container(1 - host);
                self.check();
                self.power_on(host);
            }
            Event::CreatorOff => {
                let network = format!("net{}", self.started);
                run(&self.site, host, &format!("network create {network}"), 0, &[]);
                self.power_off(host);
                let (name, _) = self.start_container(1 - host, &network);
                run(&self.site, 1 - host, &format!("endpoint detach {name}"), 0, &[]);
                self.power_on(host);
            }
            Event::LanInNetwork => {
                self.visit_lan(host, "dev eth0 proto kernel scope link src");
                self.replace_container(host);
            }
            Event::LanInGateway => self.visit_lan(host, "default via"),
            Event::Apart => {
                self.site.lab.set_connected(host, false);
                until_failed(&self.site, 1 - host);
                (0..2).for_each(|it| self.replace_container(it));
                self.site.lab.set_connected(host, true);
                self.site.daemons.iter().for_each(|it| until_alive(it, 2));
            }
        }
    }

    /// Whether the container on `host` reaches every container by name, and a server outside of the cluster.
    fn reaches_all(&self, host: usize) -> bool {
        let Some((_, from)) = &self.containers[host] else { return true };
        let reaches = |name: &str| {
            short(from, &format!("{name} A"))
                .first()
                .is_some_and(|at| ask(from, &format!("{at}:80")).is_some())
        };
        self.containers.iter().flatten().all(|(name, _)| reaches(name))
            && ask(from, "192.0.2.3:80").is_some()
    }

    fn check(&mut self) {
        for host in (0..2).filter(|it| self.has_daemon[*it]) {
            until_slowly("a host with a daemon reaches all containers", || self.reaches_all(host));
        }
        let Some(host) = (0..2).find(|it| !self.has_daemon[*it] && self.containers[*it].is_some())
        else {
            return;
        };
        // Without its daemon, this host's containers can't resolve names, so `doctor` on the other host must report
        // that.
        until("doctor advises to restart netnode", || {
            let all = faults(&self.site.daemons[1 - host]);
            all.iter().any(|it| it.command.as_deref() == Some("systemctl restart netnode"))
        });
        self.start_daemon(host);
        self.check();
    }
}

#[test]
fn after_random_events_containers_reach_each_other_or_doctor_suggests_a_working_fix() {
    use_fast_detection();
    let test = "after_random_events_containers_reach_each_other_or_doctor_suggests_a_working_fix";
    let Some(site) = Site::new(test, 2) else { return };
    let mut life = Life { site, containers: [None, None], has_daemon: [true; 2], started: 0 };
    (0..2).for_each(|host| life.replace_container(host));
    let seed = super::first_seed();
    let mut draws = ChaCha8Rng::seed_from_u64(seed);
    for _ in 0..number("NETDB_STEPS").unwrap_or_else(|| few_or_many(6, 60) as u64) {
        let (event, host) = (*EVENTS.choose(&mut draws).unwrap(), draws.random_range(0..2));
        println!("NETDB_SEED={seed}: {event:?} on n{host}");
        life.take(event, host);
        life.check();
    }
}
