//! The commands that set, list and explain network policies.

use std::{
    net::TcpStream,
    path::{Path, PathBuf},
    time::Duration,
};

use netnode_api::{
    endpoints::ChangeEndpoint,
    policies::{EndpointPolicy, Policy},
};
use nix::sys::signal::Signal;

use crate::{
    daemon::{Daemon, addresses, until, until_known},
    doctor::netdbctl_with_errors,
    lab::{inside, links},
    outbound::Site,
    talk::ask,
};

/// Runs a command, asserts its exit code and parts of its output, and returns stdout followed by stderr.
#[track_caller]
pub(crate) fn run(site: &Site, host: usize, line: &str, code: u8, parts: &[&str]) -> String {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (exit, out, err) = netdbctl_with_errors(&site.lab, host, &site.daemons[host], &words);
    let text = out + &err;
    assert!(exit == code && parts.iter().all(|it| text.contains(it)), "{line}: {exit}: {text}");
    text
}

/// Attaches a new container that answers on port 80.
#[track_caller]
pub(crate) fn attach(site: &Site, host: usize, name: &str, flags: &str) -> PathBuf {
    let sandbox = site.sandbox(&format!("{name}{host}"));
    run(
        site,
        host,
        &format!("endpoint attach {name} --netns {} {flags}", sandbox.display()),
        0,
        &[],
    );
    sandbox
}

fn policies(daemon: &Daemon) -> Vec<Policy> {
    daemon.ask(daemon.client.policies(None)).unwrap().policies
}

/// Sends a connection request without waiting for its timeout.
pub(crate) fn knock(from: &Path, to: &str) {
    inside(from, || {
        drop(TcpStream::connect_timeout(&to.parse().unwrap(), Duration::from_millis(20)));
    });
}

#[test]
fn policy_rules_added_by_command_are_validated_limited_in_number_and_removable() {
    let Some(site) =
        Site::new("policy_rules_added_by_command_are_validated_limited_in_number_and_removable", 1)
    else {
        return;
    };
    site.daemons[0].create("bridge", "local", false);
    let many = (1..=1025).map(|port| format!("lan:{port}")).collect::<Vec<_>>().join(" ");
    let long = |len| format!("policy egress web db {}.org", "a".repeat(len));
    for (line, code, text) in [
        ("policy allow web API db:5432/tcp", 0, "api matches no running container"),
        ("policy allow web fd00::/8 DB:53/udp", 0, "[fd00::/8]:53/udp api:5432"),
        ("policy allow web none db", 0, "does not override"),
        ("policy allow web api db:0", 2, "invalid rule"),
        ("policy allow web a,b db:80", 2, "one client"),
        ("policy allow web api 10.0.0.1:80", 2, "invalid subject"),
        ("policy egress web db lan internt", 2, "invalid rule \"internt\""),
        ("policy egress local db none", 5, "does not support policies"),
        ("network create -d bridge --isolate other", 2, "requires an overlay"),
        (&format!("policy egress web db {many}"), 1, "at most 1024"),
        (&long(225), 2, "at most 230"),
        ("policy rm web db --egress lan", 3, "no stored egress rule lan"),
        (&long(224), 0, "a.org"),
        ("policy rm web db", 2, "--all"),
        ("policy ls --network missing", 3, "missing"),
    ] {
        run(&site, 0, line, code, &[text]);
    }
    assert!(!run(&site, 0, "policy rm web db --allow API:5432/tcp", 0, &[]).contains("warning"));
    run(&site, 0, "policy rm web db --all", 0, &["every client", "policy egress web db none"]);
    assert_eq!(policies(&site.daemons[0]), []);

    run(&site, 0, "network create --isolate shop", 0, &[]);
    run(&site, 0, "policy isolate shop --off", 3, &["stays isolated"]);
    run(&site, 0, "policy allow shop api db", 0, &[]);
    assert_eq!(run(&site, 0, "policy rm shop db --all", 0, &[]), "", "db is still isolated");
    run(&site, 0, "policy egress shop any none", 0, &[]);
    run(
        &site,
        0,
        "policy ls -n shop",
        0,
        &["any\tallow\tnone\tisolate", "any\tegress\tnone\tcommand"],
    );
    let has_rows = || {
        let rows = run(&site, 0, "table dump --json", 0, &[]);
        rows.contains("\"policy-rules\"") || rows.contains("\"kept-policy-rules\"")
    };
    assert!(has_rows());
    run(&site, 0, "network rm shop", 0, &[]);
    assert!(!has_rows());
}

#[test]
fn invalid_policy_rules_fail_an_attach_and_block_traffic_if_set_on_a_running_container() {
    let test =
        "invalid_policy_rules_fail_an_attach_and_block_traffic_if_set_on_a_running_container";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, unused) = (&site.daemons[0], site.lab.namespace("unused"));
    daemon.create("bridge", "local", false);
    let line = format!("endpoint attach job --netns {}", unused.display());
    run(&site, 0, &format!("{line} -n web --allow api:http"), 2, &["invalid rule"]);
    run(&site, 0, &format!("{line} -n local --egress none"), 5, &["does not support"]);
    run(
        &site,
        0,
        "endpoint attach me --netns host -n web --allow none",
        5,
        &["only to containers"],
    );
    assert_eq!(links(&unused), ["lo"]);

    let job = attach(&site, 0, "job", "-n web");
    for (label, is_open) in [("lan", true), (&"none,".repeat(2000), true), ("lna", false)] {
        let policy =
            Some(EndpointPolicy { egress: Some(label.into()), ..EndpointPolicy::default() });
        let change = ChangeEndpoint { policy, ..ChangeEndpoint::default() };
        let error = daemon.ask(daemon.client.change_endpoint("job", &change)).err();
        assert_eq!(
            error.is_some_and(|it| it.to_string().contains("4096 bytes")),
            label.len() > 4096
        );
        assert_eq!(ask(&job, "192.0.2.2:80").is_some(), is_open, "{label:.9}");
    }
    run(&site, 0, "policy ls", 0, &["invalid-rule", "of job has an invalid rule \"lna\""]);
    run(&site, 0, "doctor", 1, &["netnode.egress of job"]);
}

#[test]
fn denial_counts_cover_all_hosts_and_an_endpoint_moved_off_a_stopped_host_keeps_its_rules() {
    let test =
        "denial_counts_cover_all_hosts_and_an_endpoint_moved_off_a_stopped_host_keeps_its_rules";
    let Some(mut site) = Site::new(test, 2) else { return };
    run(&site, 0, "network create --isolate shop", 0, &[]);
    until_known(&site.daemons, "shop");
    let client = attach(&site, 0, "client", "-n shop");
    let db = attach(&site, 1, "db", "-n shop --allow api:80 --allow client:81 --egress none");
    let endpoint = site.daemons[1].ask(site.daemons[1].client.endpoint("db")).unwrap();
    let address = format!("{}:80", addresses(&endpoint)[0]);
    let denied = || policies(&site.daemons[0]).iter().map(|it| it.denied > 0).collect::<Vec<_>>();
    assert_eq!(denied(), [false; 3]);
    until("ingress is counted", || {
        knock(&client, &address);
        denied() == [true, true, false]
    });
    assert_eq!(ask(&db, "192.0.2.3:80"), None);
    assert_eq!(denied(), [true; 3]);
    assert!(!run(&site, 0, "policy allow shop client db:80", 0, &[]).contains("warning"));
    until("the rule is enforced", || ask(&client, &address).is_some());

    site.daemons[1].stop();
    run(&site, 0, "policy ls", 0, &["api:80 client:81\tlabel\t1", "no response from n1"]);
    let moved = attach(&site, 0, "db", "-n shop --move");
    run(&site, 0, "endpoint inspect db", 0, &["api:80,client:81", "egress       none"]);
    assert_eq!(ask(&moved, "192.0.2.3:80"), None);
    run(&site, 0, "policy egress shop db lan:80", 0, &[]);
    assert!(ask(&moved, "192.0.2.3:80").is_some());
}

#[test]
fn the_why_command_names_the_denying_rules_and_suggests_a_label() {
    let Some(mut site) =
        Site::new("the_why_command_names_the_denying_rules_and_suggests_a_label", 1)
    else {
        return;
    };
    site.daemons[0].stop();
    site.daemons[0].set("NETNODE_DNS_RESOLVERS", "192.0.2.2");
    site.daemons[0].start();
    let file = site.daemons[0].state("resolv.conf");
    attach(
        &site,
        0,
        "app-1",
        &format!("-n web --service app --egress none --resolv-conf {}", file.display()),
    );
    attach(&site, 0, "db", "-n web -p 8080:80 --allow 198.51.100.0/24:80");
    for (line, code, parts) in [
        (
            "app-1 db:80",
            1,
            ["no rule of db allows", "netnode.allow: \"198.51.100.0/24:80,app:80\""],
        ),
        (
            "app-1 192.0.2.2:80",
            1,
            ["netnode.egress is \"none\"", "netnode.egress: \"192.0.2.2:80\""],
        ),
        ("app-1 www.example:443", 1, ["DNS queries", "netnode.egress: \"www.example:443\""]),
        ("outside db", 0, ["only some external clients", ",CLIENT-ADDRESS:80"]),
    ] {
        run(&site, 0, &format!("why {line}"), code, &parts);
    }
    run(&site, 0, "policy allow web app db:80", 0, &[]);
    attach(&site, 0, "shop_admin", "-n web -p 8081:80 --allow client");
    attach(&site, 0, "client", "-n web");
    run(&site, 0, "why outside shop_admin", 1, &["netnode.allow: \"client,any:80\""]);
    run(&site, 0, "why client 192.0.2.1:8081", 1, &["Connect to shop_admin:80"]);
    run(&site, 0, "policy ls", 0, &["shop_admin publishes 8081:80/tcp, but"]);
    run(&site, 0, "policy allow web none admin", 3, &["would not apply to shop_admin"]);
    run(&site, 0, "endpoint detach shop_admin", 0, &[]);
    run(&site, 0, "why app-1 db:80", 0, &["the rules of db allow"]);
    run(&site, 0, "policy egress web app lan:80", 0, &[]);
    run(&site, 0, "why app-1 192.0.2.2:80", 0, &["the rules of app-1 allow"]);
    run(
        &site,
        0,
        "why app-1 192.0.2.1:80",
        1,
        &["network web has the egress rules \"lan:80\" for app"],
    );
    assert!(policies(&site.daemons[0]).iter().all(|it| it.endpoints == 1 && it.notes.is_empty()));
}

#[test]
fn a_policy_rule_is_preserved_if_another_host_removes_its_network_concurrently() {
    let test = "a_policy_rule_is_preserved_if_another_host_removes_its_network_concurrently";
    let Some(mut site) = Site::new(test, 2) else { return };
    run(&site, 0, "network create other", 0, &[]);
    remove_network_without_its_newest_rule(&mut site);
    run(&site, 0, "network rm --force other", 0, &[]);
    until_the_missed_rule_is_kept(&site);
}

#[test]
fn a_removed_networks_rule_survives_a_restart_right_after_the_hosts_reconnect() {
    let test = "a_removed_networks_rule_survives_a_restart_right_after_the_hosts_reconnect";
    let Some(mut site) = Site::new(test, 2) else { return };
    remove_network_without_its_newest_rule(&mut site);
    // A clean stop ensures that the removal is on disk, so that the host doesn't receive it again.
    site.daemons[0].stop();
    site.daemons[1].kill();
    site.daemons.iter_mut().for_each(Daemon::start);
    until_the_missed_rule_is_kept(&site);
}

#[test]
fn a_host_that_starts_alone_does_not_bring_back_a_removed_networks_deleted_rule() {
    let test = "a_host_that_starts_alone_does_not_bring_back_a_removed_networks_deleted_rule";
    let Some(mut site) = Site::new(test, 2) else { return };
    remove_network_without_its_newest_rule(&mut site);
    until_the_missed_rule_is_kept(&site);
    site.daemons[0].stop();
    run(&site, 1, "policy rm web db --all", 0, &[]);
    site.daemons[1].stop();
    site.daemons[0].start();
    run(&site, 0, "network create web", 0, &[]);
    assert_eq!(policies(&site.daemons[0]).len(), 1, "the host has missed the removal");
    site.daemons[1].start();
    until("the rule stays deleted", || site.daemons.iter().all(|it| policies(it).is_empty()));
}

#[test]
fn a_resumed_host_does_not_bring_back_a_removed_networks_deleted_rule() {
    let test = "a_resumed_host_does_not_bring_back_a_removed_networks_deleted_rule";
    let Some(mut site) = Site::new(test, 2) else { return };
    remove_network_without_its_newest_rule(&mut site);
    until_the_missed_rule_is_kept(&site);
    site.daemons[0].signal(Signal::SIGSTOP).unwrap();
    site.lab.set_connected(0, false);
    run(&site, 1, "policy rm web db --all", 0, &[]);
    site.daemons[0].signal(Signal::SIGCONT).unwrap();
    site.lab.set_connected(0, true);
    until("the rule stays deleted", || site.daemons.iter().all(|it| policies(it).is_empty()));
}

#[test]
fn a_host_that_starts_alone_gives_a_recreated_network_the_rule_that_the_remover_missed() {
    let test =
        "a_host_that_starts_alone_gives_a_recreated_network_the_rule_that_the_remover_missed";
    let Some(mut site) = Site::new(test, 2) else { return };
    remove_network_without_its_newest_rule(&mut site);
    site.daemons[1].kill();
    site.daemons[0].stop();
    site.daemons[0].start();
    run(&site, 0, "network create web", 0, &[]);
    let rules = policies(&site.daemons[0]);
    assert!(rules.iter().any(|it| it.subject == "db" && it.status == Policy::UNUSED), "{rules:?}");
}

#[test]
fn a_rule_that_is_added_again_survives_an_earlier_removal_on_another_host() {
    let test = "a_rule_that_is_added_again_survives_an_earlier_removal_on_another_host";
    let Some(mut site) = Site::new(test, 2) else { return };
    add_first_rule(&site);
    site.daemons[0].stop();
    run(&site, 1, "policy rm web job --all", 0, &[]);
    run(&site, 1, "policy allow web none marker", 0, &[]);
    site.daemons[1].stop();
    site.daemons[0].start();
    run(&site, 0, "policy allow web none job", 0, &[]);
    site.daemons[1].start();
    until("both hosts have both rules", || site.daemons.iter().all(|it| policies(it).len() == 2));
}

/// Adds a rule for `job`, and waits until both hosts have it.
fn add_first_rule(site: &Site) {
    until("both hosts support rules", || {
        netdbctl_with_errors(
            &site.lab,
            0,
            &site.daemons[0],
            &["policy", "allow", "web", "none", "job"],
        )
        .0 == 0
    });
    until("the other host has the rule", || policies(&site.daemons[1]).len() == 1);
}

/// Adds a rule for `db` on host 0, removes the network on host 1 without that rule, and reconnects the hosts.
fn remove_network_without_its_newest_rule(site: &mut Site) {
    add_first_rule(site);
    site.daemons[1].stop();
    run(site, 0, "policy allow web none db", 0, &[]);
    site.daemons[0].stop();
    // The name must be on disk already, because the removal can arrive before the daemon reads the network's row.
    let names = std::fs::read_to_string(site.daemons[0].state("removed-networks.json")).unwrap();
    assert!(names.contains("web"), "{names}");
    site.daemons[1].start();
    run(site, 1, "network rm --force web", 0, &[]);
    site.daemons[0].start();
    until("the first host has seen the removal", || {
        let daemon = &site.daemons[0];
        daemon.ask(daemon.client.networks()).unwrap().iter().all(|it| it.name != "web")
    });
}

fn until_the_missed_rule_is_kept(site: &Site) {
    until(
        "only the missed rule is kept",
        || matches!(&policies(&site.daemons[1])[..], [it] if it.subject == "db" && it.status == Policy::KEPT),
    );
}
