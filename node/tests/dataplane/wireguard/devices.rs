//! Tests the access of devices in a cluster that uses WireGuard itself. The `e2e` tests follow the guide.

use std::{
    fs,
    net::{IpAddr, UdpSocket},
    path::{Path, PathBuf},
};

use netnode_api::devices::DeviceConfig;

use super::site::{Router, batch, behind, found, lab_with_module, router, until_path};
use crate::{
    daemon::{Daemon, addresses, until, until_known, until_slowly},
    doctor::netdbctl_with_errors,
    lab::{Lab, by_hand, in_shell, inside},
    names::dig_at,
    ping::answers,
    silence::{Fate, Probe, is_blocked},
    talk::{Call, Flow, serve_as},
    upstreams,
};

#[test]
fn wireguard_client_devices_reach_only_the_network_that_they_were_added_to() {
    let Some(lab) = lab_with_module(
        "wireguard_client_devices_reach_only_the_network_that_they_were_added_to",
        3,
    ) else {
        return;
    };
    let mut site = Site::new(&lab);
    site.a_port_in_use_leaves_nothing_behind();
    let router = router(&lab, 2, Router::Strict);
    let laptop = site.connect(behind(&lab, router, "laptop", 2), "laptop", "web");
    let phone = site.connect(behind(&lab, router, "phone", 3), "phone", "web");
    for address in &site.server {
        until("large packets pass", || answers(&laptop.namespace, *address, 3_000));
    }
    until("the phone connects", || answers(&phone.namespace, site.server[0], 56));
    site.nothing_else_is_reachable(&laptop, &phone);
    site.containers_reach_neither_devices_nor_their_dns(&laptop);
    site.external_names_resolve_without_egress(behind(&lab, router, "tablet", 4), &laptop);
    site.connections_survive_a_restart_and_another_removal(&laptop, &phone);
    site.cleanup_keeps_devices_and_leave_deletes_them(&laptop);
}

/// Two hosts with the network `web` and the internal network `vault`.
struct Site<'a> {
    lab: &'a Lab,
    /// The daemons of the two hosts. The WireGuard devices connect to the first host.
    daemons: [Daemon; 2],
    /// The addresses of a container of `web` on the second host.
    server: Vec<IpAddr>,
}

struct Device {
    namespace: PathBuf,
    config: DeviceConfig,
}

impl<'a> Site<'a> {
    fn new(lab: &'a Lab) -> Self {
        upstreams::serve(&lab.hosts[1].namespace, "192.0.2.2");
        let (cloud, token) = found(&lab.hosts[1].namespace, "cloud");
        let mut home = Daemon::anywhere(&lab.hosts[0].namespace, "home");
        home.set("NETNODE_DNS_RESOLVERS", "192.0.2.2");
        home.once(&["join", &token, "192.0.2.2:7117"]);
        home.start();
        until_path(&home, &cloud, "direct");
        let daemons = [home, cloud];
        for (network, internal) in [("web", false), ("vault", true)] {
            daemons[1].create("overlay", network, internal);
            until_known(&daemons, network);
        }
        let sandbox = lab.namespace("server");
        let server = addresses(&daemons[1].attach_slowly("web", "server", &sandbox));
        serve_as(&sandbox, "[::]:80", "server");
        Self { lab, daemons, server }
    }

    fn a_port_in_use_leaves_nothing_behind(&self) {
        let _taken = inside(self.host(), || UdpSocket::bind("0.0.0.0:7000").unwrap());
        let error = self.netdbctl("device add --network web --port 7000 laptop").unwrap_err();
        assert!(error.contains("already in use"), "{error}");
        let home = &self.daemons[0];
        assert_eq!(home.ask(home.client.devices()).unwrap(), []);
        assert_eq!(home.ask(home.client.endpoints()).unwrap(), []);
        self.assert_no_gateways();
    }

    /// Adds a device with its own key. Its user edits the file to send all traffic into the tunnel.
    fn connect(&self, namespace: PathBuf, name: &str, network: &str) -> Device {
        let folder = tempfile::tempdir().unwrap();
        let generate = "umask 077; wg genkey | tee private | wg pubkey >public";
        in_shell(&namespace, &format!("cd {} && {generate}", folder.path().display()));
        let [private, public] =
            ["private", "public"].map(|key| fs::read_to_string(folder.path().join(key)).unwrap());
        let add = format!("device add {name} --network {network} --public-key {public} --json");
        let added: serde_json::Value = self.netdbctl(&add).unwrap().parse().unwrap();
        let edit = |line: &str| match line.split(' ').next() {
            Some("PrivateKey") => format!("PrivateKey = {private}"),
            Some("AllowedIPs") => "AllowedIPs = 0.0.0.0/0, ::/0\n".to_owned(),
            // Drop the `DNS` line, because `wg-quick` would change the resolv.conf of the machine that runs the test.
            Some("DNS") => String::new(),
            _ => format!("{line}\n"),
        };
        let text: String = added["file"].as_str().unwrap().lines().map(edit).collect();
        let file = folder.path().join("tunnel.conf");
        fs::write(&file, text).unwrap();
        by_hand(&namespace, &format!("wg-quick up {}", file.display()));
        Device { namespace, config: serde_json::from_value(added).unwrap() }
    }

    fn nothing_else_is_reachable(&self, laptop: &Device, phone: &Device) {
        let other = self.daemons[0].attach_slowly("vault", "safe", &self.lab.namespace("safe"));
        let hosts = self.lab.hosts[..2].iter().flat_map(|host| [&host.v4, &host.v6]);
        let hosts = hosts.map(|address| address.parse().unwrap());
        assert_eq!(self.ping(&laptop.namespace, self.server[0], &[laptop]), Fate::Answered);
        for to in hosts.chain(addresses(&other)).chain(phone.config.addresses.clone()) {
            assert_eq!(self.ping(&laptop.namespace, to, &[laptop, phone]), Fate::Blocked, "{to}");
        }
        assert!(laptop.dig("safe.vault.netnode.internal").contains("NXDOMAIN"));
    }

    fn containers_reach_neither_devices_nor_their_dns(&self, laptop: &Device) {
        let (home, sandbox) = (&self.daemons[0], self.lab.namespace("neighbour"));
        home.attach_slowly("web", "neighbour", &sandbox);
        let all = home.ask(home.client.endpoints()).unwrap();
        let gateway = addresses(all.iter().find(|it| it.name.starts_with("devices-")).unwrap());
        for (via, device) in gateway.iter().zip(&laptop.config.addresses) {
            until("the gateway answers", || answers(&sandbox, *via, 56));
            batch(&sandbox, "ip", &format!("route add {device} via {via}"));
            assert_eq!(self.ping(&sandbox, *device, &[laptop]), Fate::Blocked, "{device}");
        }
        batch(&sandbox, "ip", &format!("route add {} via {}", laptop.dns(), gateway[0]));
        for server in [laptop.dns(), gateway[0]] {
            assert!(is_blocked(&sandbox, &format!("{server}:53")));
            let flow = Flow::to(&sandbox, (server, 53).into());
            assert_eq!(Probe::datagram(&sandbox, &flow).fate(), Fate::Blocked, "{server}");
        }
    }

    fn external_names_resolve_without_egress(&self, tablet: PathBuf, laptop: &Device) {
        for network in ["web", "vault"] {
            self.netdbctl(&format!("policy egress {network} any none")).unwrap();
        }
        for device in [&self.connect(tablet, "tablet", "vault"), laptop] {
            for query in ["+short udp.example", "+short +tcp tcp.example"] {
                until(query, || device.dig(query) == "198.51.100.1");
            }
        }
    }

    fn connections_survive_a_restart_and_another_removal(
        &mut self,
        laptop: &Device,
        phone: &Device,
    ) {
        let call = |address: &IpAddr| Call::to(&laptop.namespace, (*address, 80).into()).unwrap();
        let mut calls: Vec<_> = self.server.iter().map(call).collect();
        let mut use_calls = || calls.iter_mut().try_for_each(Call::goes_on).unwrap();
        self.daemons[0].stop();
        use_calls();
        self.daemons[0].start();
        until("names resolve", || laptop.dig("+short server AAAA") == self.server[1].to_string());
        use_calls();

        let flow = Flow::to(&phone.namespace, (self.server[0], 80).into());
        until("the phone has an open flow", || flow.poll().is_ok());
        self.netdbctl("device rm phone").unwrap();
        let probe = Probe::datagram(&phone.namespace, &flow);
        use_calls();
        assert_eq!(probe.fate(), Fate::Blocked);
    }

    fn cleanup_keeps_devices_and_leave_deletes_them(&mut self, laptop: &Device) {
        self.daemons[0].stop();
        self.daemons[0].once(&["cleanup"]);
        self.assert_no_gateways();
        let home = &mut self.daemons[0];
        home.start();
        until_slowly("the laptop reconnects", || answers(&laptop.namespace, self.server[0], 56));
        home.ask(home.client.leave()).unwrap();
        assert!(home.ended().success());
        assert!(!home.state("devices.json").exists());
        self.assert_no_gateways();
    }

    #[track_caller]
    fn assert_no_gateways(&self) {
        assert_eq!(self.daemons[0].namespaces(), [] as [PathBuf; 0]);
        for port in [7950, 7951] {
            inside(self.host(), || UdpSocket::bind(("0.0.0.0", port))).unwrap();
        }
    }

    /// Sends a probe and returns its fate. A successful ping through each of `tunnels` first proves that WireGuard has
    /// finished processing the probe.
    fn ping(&self, from: &Path, to: IpAddr, tunnels: &[&Device]) -> Fate {
        let probe = Probe::ping(from, to, 56);
        for device in tunnels {
            until("the marker returns", || answers(&device.namespace, self.server[0], 56));
        }
        probe.fate()
    }

    fn netdbctl(&self, line: &str) -> Result<String, String> {
        let words: Vec<_> = line.split_whitespace().collect();
        let (code, out, err) = netdbctl_with_errors(self.lab, 0, &self.daemons[0], &words);
        if code == 0 { Ok(out) } else { Err(err) }
    }

    fn host(&self) -> &Path {
        &self.lab.hosts[0].namespace
    }
}

impl Device {
    fn dns(&self) -> IpAddr {
        self.config.dns.as_ref().unwrap().server
    }

    fn dig(&self, query: &str) -> String {
        dig_at(&self.namespace, &self.dns().to_string(), query).concat()
    }
}
