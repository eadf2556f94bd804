//! Tests that a WireGuard device with several networks behaves correctly when a backup is restored, a network is
//! replaced, or the device moves to another host.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

use netnode_api::{
    devices::DeviceConfig,
    networks::{CreateNetwork, REPLACES_LABEL},
};

use super::site::{Router, behind, findings, lab_with_module, router};
use crate::{
    daemon::{Daemon, addresses, cluster, until, until_known, until_slowly},
    doctor::netdbctl_with_errors,
    lab::{Lab, by_hand, in_shell},
    names::dig_at,
    ping::answers,
    silence::{Fate, Probe},
};

#[test]
fn a_wireguard_client_keeps_its_key_when_networks_are_added_or_replaced_or_it_changes_host() {
    let test =
        "a_wireguard_client_keeps_its_key_when_networks_are_added_or_replaced_or_it_changes_host";
    let Some(lab) = lab_with_module(test, 3) else { return };
    let mut site = Site::new(&lab);
    let [shop, blog] = ["shop", "blog"].map(|network| site.start_db(network));
    let mut laptop = site.device("laptop", 2, "--network blog");
    let mut phone = site.device("phone", 3, "--network shop");
    laptop.until_db_is(blog);
    phone.until_db_is(shop);
    assert_eq!(laptop.config().endpoint, phone.config().endpoint);

    laptop.import(&site.run(0, "device update laptop --network shop --json"));
    assert!(laptop.config().warnings[0].contains("needs this new file"));
    until("the laptop reaches both networks", || answers(&laptop.namespace, shop, 1200));
    laptop.until_db_is(blog);
    assert_eq!(laptop.dig("+short db.shop.netnode.internal"), shop.to_string());
    // The phone connects through the same host as the laptop, but must not resolve names on the laptop's additional
    // network.
    assert!(phone.dig("db.blog.netnode.internal").contains("NXDOMAIN"));
    let probe = Probe::ping(&phone.namespace, blog, 56);
    until("the marker returns", || answers(&phone.namespace, shop, 56));
    assert_eq!(probe.fate(), Fate::Blocked);

    let shop = site.replace_shop();
    phone.until_db_is(shop);

    site.daemons[0].kill();
    phone.import(&site.run(1, "device update phone --move-here --json"));
    phone.until_db_is(shop);
    site.daemons[0].start();
    until("the first host gives the phone up", || {
        let devices = site.daemons[0].ask(site.daemons[0].client.devices()).unwrap();
        let mut phones = devices.iter().filter(|it| it.name == "phone");
        phones.next().is_some_and(|it| it.host == site.daemons[1].name) && phones.next().is_none()
    });
}

#[test]
fn a_removed_wireguard_client_stays_removed_after_a_backup_is_restored() {
    let Some(lab) =
        lab_with_module("a_removed_wireguard_client_stays_removed_after_a_backup_is_restored", 3)
    else {
        return;
    };
    let mut site = Site::new(&lab);
    let db = site.start_db("shop");
    let [laptop, phone] =
        [("laptop", 2), ("phone", 3)].map(|(name, last)| site.device(name, last, "--network shop"));
    phone.until_db_is(db);
    let file = site.daemons[0].state("devices.json");
    let backup = fs::read(&file).unwrap();
    let assert_only_the_laptop_connects = || {
        let probe = Probe::ping(&phone.namespace, db, 56);
        until_slowly("the laptop connects", || answers(&laptop.namespace, db, 56));
        assert_eq!(probe.fate(), Fate::Blocked);
    };
    until("the other host lists the phone", || site.run(1, "device ls").contains("phone"));
    site.run(1, "device rm phone");
    until("the removal arrives", || !site.run(0, "device ls").contains("phone"));
    assert_only_the_laptop_connects();

    site.daemons[0].stop();
    fs::write(&file, backup).unwrap();
    site.daemons[0].start();
    until("the removal applies again", || !site.run(0, "device ls").contains("phone"));
    assert_only_the_laptop_connects();

    for daemon in &mut site.daemons {
        daemon.stop();
    }
    site.daemons[0].start();
    until("doctor lists the devices that it can't confirm", || {
        findings(&site.daemons[0]).iter().any(|it| it.what.ends_with("these devices: laptop"))
    });
}

/// Two hosts, and the router of the devices. The containers run on the second host.
struct Site<'a> {
    lab: &'a Lab,
    daemons: Vec<Daemon>,
    router: &'a Path,
}

impl<'a> Site<'a> {
    fn new(lab: &'a Lab) -> Self {
        Self { lab, daemons: cluster(lab, 2), router: router(lab, 2, Router::Strict) }
    }

    /// Creates a network with a container named `db`, and returns the container's address.
    fn start_db(&self, network: &str) -> IpAddr {
        self.daemons[1].create("overlay", network, false);
        until_known(&self.daemons, network);
        addresses(&self.daemons[1].attach_slowly(network, "db", &self.lab.namespace(network)))[0]
    }

    /// Replaces the network `shop` as the Docker plugin does, and returns the address of its new container.
    fn replace_shop(&self) -> IpAddr {
        let host = &self.daemons[1];
        let old = host.ask(host.client.network("shop")).unwrap().network;
        self.run(1, "endpoint detach --network shop db");
        host.ask(host.client.remove_replaced_network("shop")).unwrap();
        let new = CreateNetwork {
            name: old.name,
            subnets: old.subnets.into_iter().map(|it| it.subnet).collect(),
            internal: true,
            labels: [(REPLACES_LABEL.to_owned(), old.id)].into(),
            ..CreateNetwork::default()
        };
        host.ask(host.client.create_network(&new)).unwrap();
        addresses(&host.attach_slowly("shop", "db", &self.lab.namespace("new-shop")))[0]
    }

    /// Adds a device on the first host, and connects it.
    fn device(&self, name: &str, last: u8, options: &str) -> Device {
        let added = self.run(0, &format!("device add {name} {options} --json"));
        let key =
            file_of(&added).lines().find(|line| line.starts_with("PrivateKey")).unwrap().into();
        let namespace = behind(self.lab, self.router, name, last);
        let mut device = Device { namespace, key, json: String::new() };
        device.import(&added);
        device
    }

    #[track_caller]
    fn run(&self, host: usize, line: &str) -> String {
        let words: Vec<_> = line.split_whitespace().collect();
        let (code, out, err) = netdbctl_with_errors(self.lab, host, &self.daemons[host], &words);
        assert_eq!(code, 0, "{line}: {err}");
        out
    }
}

struct Device {
    namespace: PathBuf,
    /// The `PrivateKey` line of the device's first WireGuard configuration file.
    key: String,
    /// The output of the latest `device add` or `device update`.
    json: String,
}

impl Device {
    /// Restarts the tunnel with a new configuration file, after adding `10.0.0.0/8` to `AllowedIPs` as a user would to
    /// cover all automatically allocated subnets.
    fn import(&mut self, json: &str) {
        let edit = |line: &str| match line.split(' ').next() {
            Some("PrivateKey") => format!("{}\n", self.key),
            Some("AllowedIPs") => format!("{line}, 10.0.0.0/8\n"),
            // Drop the `DNS` line, because `wg-quick` would change the resolv.conf of the machine that runs the test.
            Some("DNS") => String::new(),
            _ => format!("{line}\n"),
        };
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("tunnel.conf");
        fs::write(&file, file_of(json).lines().map(edit).collect::<String>()).unwrap();
        in_shell(&self.namespace, "ip link del tunnel 2>/dev/null; true");
        by_hand(&self.namespace, &format!("wg-quick up {}", file.display()));
        json.clone_into(&mut self.json);
    }

    fn config(&self) -> DeviceConfig {
        serde_json::from_str(&self.json).unwrap()
    }

    fn dig(&self, query: &str) -> String {
        dig_at(&self.namespace, &self.config().dns.unwrap().server.to_string(), query).concat()
    }

    fn until_db_is(&self, address: IpAddr) {
        until_slowly("db answers", || answers(&self.namespace, address, 56));
        until("db resolves", || self.dig("+short db") == address.to_string());
    }
}

fn file_of(json: &str) -> String {
    json.parse::<serde_json::Value>().unwrap()["file"].as_str().unwrap().to_owned()
}
