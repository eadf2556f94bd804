//! A host starts containers while other hosts are off, and clashes are repaired when the hosts meet again.

use std::{collections::BTreeSet, fs, time::UNIX_EPOCH};

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{
    endpoints::{AttachEndpoint, Endpoint},
    networks::CreateNetwork,
    node::MemberState,
    services::{CreateService, PublishedPort},
};

use crate::{
    daemon::{Daemon, addresses, cluster, serving, until, until_known, until_slowly},
    lab::Lab,
    ping::answers,
    small_disk::SmallDisk,
    talk::{Call, serve_as},
};

pub(crate) fn until_alive(daemon: &Daemon, count: usize) {
    until_slowly(&format!("{} sees {count} live hosts", daemon.name), || {
        let members = daemon.ask(daemon.client.members()).unwrap();
        members.iter().filter(|member| member.state == MemberState::Alive).count() == count
    });
}

pub(crate) fn warnings(daemon: &Daemon) -> String {
    daemon.ask(daemon.client.status()).unwrap().warnings.join("\n")
}

fn attach_at(daemon: &Daemon, lab: &Lab, (name, sandbox): (&str, &str), address: &str) -> Endpoint {
    let netns = lab.namespace(sandbox).to_str().unwrap().to_owned();
    let (network, name, addresses) = ("web".into(), name.into(), vec![address.into()]);
    let wanted = AttachEndpoint { network, name, netns, addresses, ..AttachEndpoint::default() };
    daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap()
}

/// Creates a service on `web` that publishes these ports, and returns its IPv4 address.
fn create_service(daemon: &Daemon, name: &str, published: &[u16]) -> String {
    let port = |published: &u16| PublishedPort {
        published: *published,
        target: 80,
        protocol: "tcp".into(),
        mode: "ingress".into(),
        bind: None,
        count: None,
    };
    let (name, network, ports) = (name.into(), "web".into(), published.iter().map(port).collect());
    let wanted = CreateService { name, network, ports, ..CreateService::default() };
    daemon.ask(daemon.client.create_service(&wanted)).unwrap().vips.remove(0)
}

/// Allocates an address, a subnet and a VNI on a host, so that it owns and has stored a range of each kind.
fn until_stocked(daemon: &Daemon, lab: &Lab) {
    let name = format!("first-{}", daemon.name);
    daemon.attach("web", &name, &lab.namespace(&name));
    daemon.create("overlay", &name, false);
}

#[test]
fn host_restarting_alone_gives_containers_their_previous_addresses() {
    use_fast_detection();
    let test = "host_restarting_alone_gives_containers_their_previous_addresses";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    let sandbox = lab.namespace("before");
    let had = addresses(&daemons[1].attach("web", "app", &sandbox));
    attach_at(&daemons[1], &lab, ("db", "db"), "10.0.16.77");
    daemons[1].ask(daemons[1].client.detach_endpoint("web", "db")).unwrap();
    until_stocked(&daemons[1], &lab);
    for daemon in &mut daemons {
        daemon.kill();
    }
    lab.remove_namespace(&sandbox);
    daemons[1].start();
    let alone = &daemons[1];
    assert_eq!(addresses(&alone.attach("web", "app", &lab.namespace("after"))), had);
    attach_at(alone, &lab, ("db", "db-again"), "10.0.16.77");
    create_service(alone, "api", &[]);
    alone.create("overlay", "new", false);
    let new = lab.namespace("new");
    alone.attach("new", "one", &new);
    until("it says that it can't check its ranges", || {
        warnings(alone).contains("Containers can still start")
    });
    daemons[0].start();
    until_known(&daemons, "new");
    let other = addresses(&daemons[0].attach("new", "two", &lab.namespace("other")))[0];
    assert!(answers(&new, other, 56));
    until("the warning ends", || !warnings(&daemons[1]).contains("Containers can still start"));
}

#[test]
fn two_of_four_hosts_can_create_and_use_a_network_after_a_power_cut() {
    use_fast_detection();
    let test = "two_of_four_hosts_can_create_and_use_a_network_after_a_power_cut";
    let Some(lab) = Lab::new(test, 4) else { return };
    let mut daemons = cluster(&lab, 4);
    daemons[..2].iter().for_each(|daemon| until_stocked(daemon, &lab));
    for daemon in &mut daemons {
        daemon.kill();
    }
    daemons[..2].iter_mut().for_each(Daemon::start);
    daemons[..2].iter().for_each(|daemon| until_alive(daemon, 2));
    daemons[0].create("overlay", "new", false);
    until_known(&daemons[..2], "new");
    for network in ["web", "new"] {
        let [here, there] = [0, 1].map(|host| lab.namespace(&format!("{network}-{host}")));
        daemons[0].attach(network, "here", &here);
        assert!(answers(&here, addresses(&daemons[1].attach(network, "there", &there))[0], 56));
    }
}

#[test]
fn new_host_without_address_ranges_shows_a_warning() {
    use_fast_detection();
    let Some(lab) = Lab::new("new_host_without_address_ranges_shows_a_warning", 4) else { return };
    let mut daemons = cluster(&lab, 3);
    until_stocked(&daemons[0], &lab);
    for daemon in &mut daemons {
        daemon.kill();
    }
    daemons[0].start();
    until_alive(&daemons[0], 1);
    let token = daemons[0].ask(daemons[0].client.token()).unwrap().text;
    let mut new = Daemon::anywhere(&lab.hosts[3].namespace, "new");
    new.once(&["join", &token, &daemons[0].address().to_string()]);
    new.start();
    until("it says why", || warnings(&new).contains("no address ranges yet"));
    daemons[1].start();
    until_slowly("it has got some", || !warnings(&new).contains("no address ranges yet"));
    new.attach("web", "app", &lab.namespace("app"));
}

#[test]
fn healed_partition_merges_ingress_networks_and_replaces_a_duplicate_vni() {
    use_fast_detection();
    let test = "healed_partition_merges_ingress_networks_and_replaces_a_duplicate_vni";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    until_stocked(&daemons[1], &lab);
    lab.set_connected(1, false);
    for daemon in &daemons {
        until_alive(daemon, 1);
    }
    let mut sandboxes = Vec::new();
    for (daemon, port) in daemons.iter().zip([8080, 8081]) {
        let (name, backend) = (daemon.name.as_str(), lab.namespace(&format!("backend-{port}")));
        create_service(daemon, name, &[port]);
        let wanted =
            AttachEndpoint { service: Some(name.into()), ..serving("web", name, &backend) };
        daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap();
        serve_as(&backend, "0.0.0.0:80", name);
        let options = [("vni".into(), "2000000".into())].into();
        let network = CreateNetwork { name: name.into(), options, ..CreateNetwork::default() };
        daemon.ask(daemon.client.create_network(&network)).unwrap();
        let sandbox = lab.namespace(name);
        daemon.attach(name, "first", &sandbox);
        sandboxes.push(sandbox);
    }
    lab.set_connected(1, true);
    for daemon in &daemons {
        until_slowly("one ingress network is left, and no conflict", || {
            let all = daemon.ask(daemon.client.networks()).unwrap();
            let count = |name: &str| all.iter().filter(|network| network.name == name).count();
            ["ingress", "n0", "n1"].map(count) == [1; 3]
                && all.iter().all(|it| it.conflicts.is_empty())
        });
    }
    for (from, to, name) in [(0, "192.0.2.2:8080", "n0"), (1, "192.0.2.1:8081", "n1")] {
        until("the mesh leads to the other host", || {
            let call = Call::to(&lab.hosts[from].namespace, to.parse().unwrap());
            call.is_ok_and(|call| call.hello.starts_with(name))
        });
    }
    let second = addresses(&daemons[0].attach("n1", "second", &lab.namespace("second")))[0];
    until("the renumbered network works", || answers(&sandboxes[1], second, 56));
}

#[test]
fn a_host_restored_from_backup_can_allocate_addresses_and_duplicate_vips_are_replaced() {
    use_fast_detection();
    let test = "a_host_restored_from_backup_can_allocate_addresses_and_duplicate_vips_are_replaced";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    daemons[0].stop();
    let (store, backup) = (daemons[0].state("netdb.redb"), daemons[0].path("backup"));
    fs::copy(&store, &backup).unwrap();
    daemons[0].start();
    let lost = ["one", "two"].map(|name| create_service(&daemons[0], name, &[]));
    until("the other host has both", || daemons[1].ask(daemons[1].client.service("two")).is_ok());
    let generation = daemons[0].ask(daemons[0].client.status()).unwrap().generation;
    for daemon in &mut daemons {
        daemon.stop();
    }
    // Wait for the clock to advance. A node that starts from a backup gets a newer generation number only from the
    // clock.
    until("the clock has moved on", || UNIX_EPOCH.elapsed().unwrap().as_secs() > generation);
    fs::copy(&backup, &store).unwrap();
    daemons[0].start();
    let restored = &daemons[0];
    let automatic = addresses(&restored.attach("web", "any", &lab.namespace("any")))[0];
    assert!(!lost.contains(&automatic.to_string()), "{automatic} was allocated after the backup");
    attach_at(restored, &lab, ("fixed", "fixed"), &lost[0]);
    let vips = vec![lost[1].clone()];
    let three = CreateService {
        name: "three".into(),
        network: "web".into(),
        vips,
        ..CreateService::default()
    };
    restored.ask(restored.client.create_service(&three)).unwrap();
    until("it warns", || warnings(restored).contains("restored from a backup"));
    daemons[1].start();
    until_slowly("every address has one user", || {
        let all = daemons[1].ask(daemons[1].client.services()).unwrap();
        let vips: Vec<&String> = all.iter().flat_map(|service| &service.vips).collect();
        vips.len() == 6
            && vips.iter().collect::<BTreeSet<_>>().len() == 6
            && !vips.contains(&&lost[0])
    });
    let older = daemons[1].ask(daemons[1].client.service("two")).unwrap();
    assert_eq!(older.service.vips[0], lost[1]);
}

#[test]
fn full_disk_blocks_neither_attaches_nor_backend_withdrawal_nor_startup() {
    let test = "full_disk_blocks_neither_attaches_nor_backend_withdrawal_nor_startup";
    let Some(lab) = Lab::new(test, 1) else { return };
    let (mut daemon, disk) = SmallDisk::start_daemon(&lab, 8);
    daemon.create("overlay", "web", false);
    let vip = format!("{}:80", create_service(&daemon, "api", &[]));
    let [client, stays, ends] = ["client", "stays", "ends"].map(|name| lab.namespace(name));
    daemon.attach("web", "client", &client);
    for (name, sandbox) in [("stays", &stays), ("ends", &ends)] {
        daemon.ask(daemon.client.attach_endpoint(&serving("web", name, sandbox))).unwrap();
    }
    serve_as(&stays, "0.0.0.0:80", "stays");
    disk.fill();
    lab.remove_namespace(&ends);
    for round in 0..3 {
        until("the backend is withdrawn, and the new endpoints were saved", || {
            daemon.ask(daemon.client.endpoints()).unwrap().len() == 2 + round
        });
        until("no connection goes to it", || {
            (0..10).all(|_| Call::to(&client, vip.parse().unwrap()).is_ok())
        });
        disk.fill();
        let name = format!("new{round}");
        daemon.attach("web", &name, &lab.namespace(&name));
        daemon.kill();
        disk.fill();
        daemon.start();
    }
}

#[test]
fn the_first_container_of_a_host_is_attached_on_a_full_disk() {
    let test = "the_first_container_of_a_host_is_attached_on_a_full_disk";
    let Some(lab) = Lab::new(test, 1) else { return };
    let (daemon, disk) = SmallDisk::start_daemon(&lab, 8);
    // An internal network needs no gateway bridge, which would be a new network. Docker's containers need none either.
    daemon.create("overlay", "web", true);
    disk.fill();
    daemon.attach("web", "first", &lab.namespace("first"));
}

#[test]
fn dropping_a_test_daemon_removes_its_state_directory() {
    let Some(lab) = Lab::new("dropping_a_test_daemon_removes_its_state_directory", 1) else {
        return;
    };
    let daemon = cluster(&lab, 1).remove(0);
    daemon.attach("web", "one", &lab.namespace("one"));
    let state = daemon.state_dir().to_owned();
    drop(daemon);
    assert!(!state.exists());
}

#[test]
fn doctor_names_an_absent_host_that_has_missed_more_deletions_than_are_kept() {
    use_fast_detection();
    let test = "doctor_names_an_absent_host_that_has_missed_more_deletions_than_are_kept";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    daemons[1].stop();
    daemons[0].stop();
    daemons[0].add_flags(&["--max-tombstones", "1"]);
    daemons[0].start();
    let daemon = &daemons[0];
    for name in ["one", "two"] {
        create_service(daemon, name, &[]);
        daemon.ask(daemon.client.remove_service(name)).unwrap();
    }
    until_slowly("doctor has a note about the absent host", || {
        let findings = daemon.ask(daemon.client.findings()).unwrap();
        findings.iter().any(|it| !it.is_fault && it.what.contains("n1 may have missed deletions"))
    });
}
