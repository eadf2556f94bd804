//! The output of `nft list ruleset` on a host must load again, or the host boots without the administrator's firewall.

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

use netnode_api::{
    doctor::Cause,
    endpoints::AttachEndpoint,
    policies::EndpointPolicy,
    services::{CreateService, PublishedPort},
};
use netnode_kernel::{SentCounter, TestTable};

use netnode_plan::{
    host::firewall::probes::{PacketKind, TestPacket, Transport},
    records::LinkName,
};

use crate::{
    daemon::{Daemon, cluster, serving, until},
    lab::{Lab, by_hand, in_shell, inside, list_if_present},
    talk::{ask, serve},
};

/// Checks that a host's ruleset loads in an empty namespace, as at boot, and on the host itself after `flush ruleset`.
pub(crate) fn assert_it_loads(host: &Path) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let Some(saved) = save(host, file.path()) else { return };
    let mut at_boot = Command::new("unshare");
    at_boot.args(["--net", "nft", "--file"]);
    // With `--check`, the kernel validates the transaction without committing it.
    let mut in_place = Command::new("nft");
    in_place.args(["--check", "--file"]);
    for mut load in [at_boot, in_place] {
        let Output { status, stderr, .. } =
            inside(host, || load.arg(file.path()).output().unwrap());
        let errors = String::from_utf8_lossy(&stderr);
        assert!(status.success(), "{load:?} rejects the saved ruleset:\n{errors}\n{saved}");
    }
}

/// Saves netnode's tables as an administrator would, and returns them. Returns `None` if there are none.
fn save(host: &Path, file: &Path) -> Option<String> {
    let list = inside(host, || Command::new("nft").args(["list", "ruleset"]).output()).ok()?;
    let all = String::from_utf8(list.stdout).unwrap();
    // The tables of iptables may use extensions that `nft` can't parse.
    let is_ours = |table: &&str| table.lines().next().is_some_and(|line| line.contains(" netnode"));
    let ours: String = all.split_inclusive("\n}\n").filter(is_ours).collect();
    fs::write(file, format!("flush ruleset\n{ours}")).unwrap();
    (!ours.is_empty()).then_some(ours)
}

/// Publishes a service at port 8080, whose only backend has policy rules and runs on the second host.
fn publish_service(lab: &Lab, daemons: &[Daemon]) {
    let port = PublishedPort {
        protocol: "tcp".into(),
        published: 8080,
        target: 80,
        mode: "ingress".into(),
        bind: None,
        count: None,
    };
    let service = CreateService {
        name: "api".into(),
        network: "web".into(),
        ports: vec![port],
        ..Default::default()
    };
    daemons[0].ask(daemons[0].client.create_service(&service)).unwrap();
    let sandbox = lab.namespace("backend");
    serve(&sandbox, "[::]:80");
    let policy = EndpointPolicy { egress: Some("lan:80,example.com".into()), ..Default::default() };
    let backend = AttachEndpoint { policy, ..serving("web", "backend", &sandbox) };
    daemons[1].ask(daemons[1].client.attach_endpoint(&backend)).unwrap();
}

#[test]
fn netnode_replaces_a_stale_copy_of_its_tables_and_keeps_the_administrators_rules() {
    let test = "netnode_replaces_a_stale_copy_of_its_tables_and_keeps_the_administrators_rules";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut daemons = cluster(&lab, 2);
    publish_service(&lab, &daemons);
    let (host, client) = (&lab.hosts[1].namespace, &lab.hosts[2].namespace);
    let is_served = || ask(client, "192.0.2.1:8080").is_some();
    until("the port is open", is_served);
    let old = daemons[1].publish("web", "old", &lab.namespace("old"), &["7070:80"]).unwrap();
    by_hand(host, "nft add rule inet netnode user tcp dport 2222 drop");
    let counter = inside(host, SentCounter::start).unwrap();
    assert_it_loads(host);
    let file = daemons[1].path("nftables.conf");
    save(host, &file).unwrap();
    drop(counter);
    daemons[1].ask(daemons[1].client.detach_endpoint("web", &old.name)).unwrap();

    let load = || in_shell(host, &format!("nft -f {}", file.display()));
    let is_replaced = || {
        // Compare whole words, because the names of chains contain random IDs.
        list_if_present(host, "nft list table inet netnode").is_some_and(|rules| {
            !rules.split(|letter: char| !letter.is_alphanumeric()).any(|word| word == "7070")
        })
    };
    // Attach the host itself to the network, so that netnode also runs a DNS server in the host's namespace.
    daemons[1].attach("web", "host", Path::new("host"));
    let query = || {
        inside(host, || {
            Command::new("dig")
                .args(["+short", "+time=1", "+tries=1", "@127.0.0.11", "backend"])
                .output()
                .unwrap()
        })
    };
    let resolves = || query().stdout.starts_with(b"10.");
    until("the host resolves names", resolves);
    by_hand(host, "nft flush ruleset");
    until("the host resolves names again", resolves);
    load();
    until("the running daemon has replaced the copy", is_replaced);
    until("the host resolves names with the copy", resolves);
    until("the port is open", is_served);
    daemons[1].stop();
    load();
    assert!(!is_replaced());
    daemons[1].start();
    until("the restarted daemon has replaced the copy", is_replaced);
    until("the port is open", is_served);
    let rules = by_hand(host, "nft list ruleset");
    assert!(rules.contains("tcp dport 2222 drop") && !rules.contains("netnode-sent"), "{rules}");

    // Simulate a rollback by adding the nftables table of an earlier release. After a real rollback, the inherited DNS
    // sockets own that table, so netnode must replace the sockets.
    let header = || {
        let table = list_if_present(host, "nft -a list table ip netnode-host-names")?;
        table.lines().next().map(str::to_owned)
    };
    until("the host resolves names", resolves);
    let before = header().unwrap();
    daemons[1].stop();
    by_hand(host, "nft add table ip netnode-names");
    daemons[1].start();
    until("the host has a new redirect", || header().is_some_and(|now| now != before));
    until("the host resolves names", resolves);
}

#[test]
fn an_nftables_ruleset_saved_while_netnode_probes_the_firewall_can_be_loaded_again() {
    let Some(lab) = Lab::new(
        "an_nftables_ruleset_saved_while_netnode_probes_the_firewall_can_be_loaded_again",
        1,
    ) else {
        return;
    };
    let mut packets = Vec::new();
    for (client, server) in [("192.0.2.9", "192.0.2.1:80"), ("2001:db8::9", "[2001:db8::1]:80")] {
        let (client, server) = (client.parse().unwrap(), server.parse().unwrap());
        for transport in [Transport::Tcp, Transport::Udp] {
            for kind in [PacketKind::Published(server), PacketKind::Decrypted] {
                let link = LinkName::new("eth0").unwrap();
                packets.push(TestPacket { link, client, server, transport, kind });
            }
        }
    }
    let host = &lab.hosts[0].namespace;
    let _table = inside(host, || TestTable::create(&packets, [7; 8])).unwrap();
    assert!(by_hand(host, "nft list ruleset").contains("dnat"));
    assert_it_loads(host);
}

#[test]
fn doctor_reports_a_failed_nftables_service() {
    let Some(lab) = Lab::new("doctor_reports_a_failed_nftables_service", 1) else { return };
    let programs = tempfile::tempdir().unwrap();
    let (systemctl, state) = (programs.path().join("systemctl"), programs.path().join("state"));
    let script = format!(
        "#!/bin/sh\n[ \"$*\" = 'is-failed nftables.service' ] && /bin/cat {}\n",
        state.display()
    );
    fs::write(&state, "active\n").unwrap();
    in_shell(
        &lab.hosts[0].namespace,
        &format!("cat >{0} <<'END'\n{script}END\nchmod +x {0}", systemctl.display()),
    );
    let daemons = crate::daemon::members_with(
        &lab,
        &[[("PATH", &*programs.path().to_str().unwrap().to_owned().leak())]],
    );
    let faults = || {
        let findings = daemons[0].ask(daemons[0].client.doctor()).unwrap().findings.into_iter();
        findings
            .filter(|it| it.is_fault && it.cause == Cause::Firewall)
            .map(|it| it.what)
            .collect::<Vec<_>>()
    };
    assert_eq!(faults(), [""; 0]);
    fs::write(&state, "failed\n").unwrap();
    assert!(matches!(&faults()[..], [what] if what.contains("nftables.service has failed")));
}
