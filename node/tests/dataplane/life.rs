//! Events in the life of a small cluster: a dead daemon, a new LAN, a power cut and damaged files.

use std::fs;

use netdb_tests::blocking::use_fast_detection;
use netnode_api::node::MemberState;

use crate::{
    access_commands::{attach, run},
    access_records::addresses_of,
    daemon::{Daemon, until, until_known, until_slowly},
    lab::{Lab, by_hand, in_shell},
    names::short,
    outbound::Site,
    talk::ask,
};

pub(crate) fn until_failed(site: &Site, observer: usize) {
    let daemon = &site.daemons[observer];
    until("the other host has failed", || {
        daemon
            .ask(daemon.client.members())
            .unwrap()
            .iter()
            .any(|it| it.state == MemberState::Failed)
    });
}

#[test]
fn containers_of_a_dead_daemon_stay_resolvable_and_reachable_while_they_answer_probes() {
    use_fast_detection();
    let test = "containers_of_a_dead_daemon_stay_resolvable_and_reachable_while_they_answer_probes";
    let Some(mut site) = Site::new(test, 2) else { return };
    run(&site, 0, "service create db --network web", 0, &[]);
    let app = attach(&site, 0, "app", "-n web");
    attach(&site, 0, "aaa", "-n web");
    attach(&site, 1, "db-1", "-n web --service db --allow app:80");
    let job = attach(&site, 1, "job", "-n web");
    let reaches = |name: &str| {
        short(&app, &format!("{name} A"))
            .first()
            .is_some_and(|at| ask(&app, &format!("{at}:80")).is_some())
    };
    until("the names work", || ["db", "db-1", "job"].into_iter().all(reaches));

    site.daemons[1].kill();
    until_failed(&site, 0);
    until("the names still work", || ["db", "db-1", "job"].into_iter().all(reaches));
    let said = run(&site, 0, "doctor", 1, &["netnode on host n1 is not running"]);
    assert!(!said.contains("switched off") && !said.contains("isolated"), "{said}");

    by_hand(&job, "ip link set eth0 down");
    until("a container that is gone loses its name", || short(&app, "job A").is_empty());
    assert!(reaches("db"));
    run(&site, 0, "host rm n1 --yes --no-wait", 0, &[]);
    until("a removed host is not used", || short(&app, "db-1 A").is_empty());
    assert!(!run(&site, 0, "service ps db", 0, &[]).contains("db-1"));
}

#[test]
fn a_running_host_whose_netnode_was_stopped_is_a_fault_until_it_is_switched_off() {
    use_fast_detection();
    let test = "a_running_host_whose_netnode_was_stopped_is_a_fault_until_it_is_switched_off";
    let Some(mut site) = Site::new(test, 2) else { return };
    run(&site, 0, "service create db --network web", 0, &[]);
    let app = attach(&site, 0, "app", "-n web");
    attach(&site, 1, "db-1", "-n web --service db");
    until("the name resolves", || !short(&app, "db-1 A").is_empty());
    let is_shut_down = |daemon: &Daemon| {
        daemon.ask(daemon.client.members()).unwrap().iter().any(|it| it.shut_down_us.is_some())
    };
    let until_reported = |site: &Site| {
        let (daemon, command) = (&site.daemons[0], "systemctl restart netnode");
        until_slowly("the fault is reported", || {
            let all = daemon.ask(daemon.client.findings()).unwrap();
            all.iter().any(|it| it.is_fault && it.command.as_deref() == Some(command))
        });
        let said = run(site, 0, "doctor", 1, &["netnode on host n1 is not running", command]);
        assert!(!said.contains("shut down") && !said.contains("isolated"), "{said}");
        assert!(!is_shut_down(daemon));
        for to in ["db", "db-1"] {
            run(site, 0, &format!("why new {to}:80"), 1, &["netnode is not running", command]);
        }
    };

    site.daemons[1].stop();
    let resolv_conf = site.daemons[0].state("resolv.conf");
    attach(&site, 0, "new", &format!("-n web --resolv-conf {}", resolv_conf.display()));
    until_reported(&site);
    // After a restart, this host no longer knows the other host's containers.
    site.daemons[0].stop();
    site.daemons[0].start();
    until_reported(&site);
    // A host that boots without netnode has no tunnel.
    site.daemons[0].stop();
    by_hand(site.host(1), "ip link del nn-wg");
    site.daemons[0].start();
    until_reported(&site);

    site.lab.set_connected(1, false);
    until("the host is shut down", || is_shut_down(&site.daemons[0]));
    assert!(!run_doctor(&site).contains("not running"));
}

#[test]
fn container_names_stop_resolving_when_their_host_is_switched_off() {
    use_fast_detection();
    let Some(mut site) =
        Site::new("container_names_stop_resolving_when_their_host_is_switched_off", 2)
    else {
        return;
    };
    let app = attach(&site, 0, "app", "-n web");
    attach(&site, 1, "db", "-n web");
    until("the name resolves", || !short(&app, "db A").is_empty());
    by_hand(site.host(1), "ip link set eth0 down");
    site.daemons[1].kill();
    until_failed(&site, 0);
    until("the name is gone", || short(&app, "db A").is_empty());
    run(&site, 0, "doctor", 1, &["may be switched off"]);
}

#[test]
fn containers_can_start_after_the_host_joins_a_lan_that_overlaps_their_subnets() {
    let Some(site) =
        Site::new("containers_can_start_after_the_host_joins_a_lan_that_overlaps_their_subnets", 1)
    else {
        return;
    };
    let app = attach(&site, 0, "app", "-n web");
    let gateway = || {
        by_hand(&app, "ip -4 route show default").split(' ').nth(2).unwrap_or_default().to_owned()
    };
    let (router, [own, _]) = (gateway(), addresses_of(&site, 0, "app"));
    assert!(!own.starts_with("10.0.0.") && router != "172.16.0.1", "{own} {router}");

    let (overlay, _) = own.rsplit_once('.').unwrap();
    in_shell(
        site.host(0),
        &format!(
            "ip address add {overlay}.57/24 dev eth0 && ip route add default via {overlay}.250"
        ),
    );
    attach(&site, 0, "later", "-n web");
    assert!(run_doctor(&site).contains("overlaps the subnet of this host's interface eth0"));

    by_hand(site.outside(), &format!("ip address add {router}/24 dev eth0"));
    by_hand(
        site.host(0),
        &format!("ip address add {}.57/24 dev eth0", router.rsplit_once('.').unwrap().0),
    );
    until("the host and its container reach the router", || {
        gateway() != router
            && [site.host(0), &app].iter().all(|it| ask(it, &format!("{router}:80")).is_some())
    });
}

fn run_doctor(site: &Site) -> String {
    crate::doctor::netdbctl(&site.lab, 0, &site.daemons[0], &["doctor"]).1
}

#[test]
fn a_peer_can_allocate_addresses_even_if_the_networks_creator_dies_immediately() {
    let Some(mut site) =
        Site::new("a_peer_can_allocate_addresses_even_if_the_networks_creator_dies_immediately", 2)
    else {
        return;
    };
    attach(&site, 1, "first", "-n web");
    for name in ["a", "b", "c"] {
        run(&site, 0, &format!("network create {name}"), 0, &[]);
    }
    site.daemons[0].kill();
    for name in ["a", "b", "c"] {
        attach(&site, 1, name, &format!("-n {name}"));
    }
}

#[test]
fn a_moved_and_then_detached_endpoint_does_not_reappear_when_its_old_host_returns() {
    use_fast_detection();
    let test = "a_moved_and_then_detached_endpoint_does_not_reappear_when_its_old_host_returns";
    let Some(site) = Site::new(test, 2) else { return };
    let app = attach(&site, 0, "app", "-n web");
    attach(&site, 1, "db", "-n web");
    until("the name resolves", || !short(&app, "db A").is_empty());
    by_hand(site.host(1), "ip link set eth0 down");
    until_failed(&site, 0);
    attach(&site, 0, "db", "-n web --move");
    run(&site, 0, "endpoint detach db", 0, &[]);
    by_hand(site.host(1), "ip link set eth0 up");
    until("the old host has detached it and deleted the record", || {
        !run(&site, 1, "ps", 0, &[]).contains("db")
            && !run(&site, 0, "table dump --json", 0, &[]).contains("endpoint-moves")
    });
}

#[test]
fn a_corrupt_state_file_is_renamed_and_ignored_unless_that_would_disconnect_containers() {
    let test =
        "a_corrupt_state_file_is_renamed_and_ignored_unless_that_would_disconnect_containers";
    let Some(mut site) = Site::new(test, 1) else { return };
    let app = attach(&site, 0, "app", "-n web");
    let path = |site: &Site, name: &str| site.daemons[0].state_dir().join(name);
    site.daemons[0].kill();
    let whole = fs::read(path(&site, "endpoints.json")).unwrap();
    for name in ["founder", "endpoints.json"] {
        fs::write(path(&site, name), [0; 64]).unwrap();
    }
    let ended = crate::lab::inside(site.host(0), || site.daemons[0].command(&[]).output().unwrap());
    let said = String::from_utf8_lossy(&ended.stderr);
    assert!(
        said.contains("endpoints.json: the file is damaged") && said.contains("reboot this host"),
        "{said}"
    );
    assert!(ask(&app, "192.0.2.2:80").is_some());

    fs::write(path(&site, "endpoints.json"), whole).unwrap();
    site.daemons[0].start();
    assert_eq!(fs::read(path(&site, "founder.damaged")).unwrap(), [0; 64]);
    run(&site, 0, "endpoint detach app", 0, &[]);
    until("nothing is attached", || {
        !crate::lab::links(site.host(0)).iter().any(|it| it.starts_with("nn-") && it != "nn-wg")
    });
    site.daemons[0].kill();
    fs::write(path(&site, "endpoints.json"), [0; 64]).unwrap();
    site.daemons[0].start();
    until_known(&site.daemons, "web");
    attach(&site, 0, "again", "-n web");
    run(&site, 0, "doctor", 0, &["endpoints.json.damaged is damaged"]);
}

#[test]
fn ipv6_only_hosts_form_a_cluster_with_the_default_settings() {
    let Some(lab) = Lab::new("ipv6_only_hosts_form_a_cluster_with_the_default_settings", 2) else {
        return;
    };
    let mut daemons = [0, 1].map(|number| {
        in_shell(&lab.hosts[number].namespace, "ip -4 address flush dev eth0");
        let mut daemon = Daemon::anywhere(&lab.hosts[number].namespace, &format!("n{number}"));
        daemon.use_default_listen();
        daemon
    });
    daemons[0].once(&["init"]);
    daemons[0].start();
    let token = daemons[0].ask(daemons[0].client.token()).unwrap();
    assert_eq!(token.address, format!("[{}]:7940", lab.hosts[0].v6));
    daemons[1].once(&["join", &token.text, &token.address]);
    daemons[1].start();
    until("the hosts see each other", || {
        let members = daemons[0].ask(daemons[0].client.members()).unwrap();
        members.iter().filter(|it| it.state == MemberState::Alive).count() == 2
    });
}
