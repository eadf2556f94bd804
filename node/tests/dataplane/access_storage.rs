//! Stored policy rules on a full disk, and beside a host with an older release.

use netnode_api::Payload;
use netnode_plan::records::{Direction, FEATURES, Feature, POLICY_RULES, StoredRule};

use crate::{
    access_commands::{add_first_rule, run},
    daemon::until,
    doctor::netdbctl_with_errors,
    lab::Lab,
    outbound::Site,
    small_disk::SmallDisk,
};

/// Starts a host with the overlay `web`, whose state directory is on a small disk.
fn on_small_disk(test: &str) -> Option<(Site, SmallDisk)> {
    let lab = Lab::new(test, 1)?;
    let (daemon, disk) = SmallDisk::start_daemon(&lab, 16);
    daemon.create("overlay", "web", false);
    Some((Site { lab, daemons: vec![daemon] }, disk))
}

/// Fills the disk, and runs the commands until one of them fails. `check` receives the standard error of each command, and
/// the command's number.
fn run_on_full_disk(
    (site, disk): (&Site, &SmallDisk),
    lines: impl Iterator<Item = String>,
    check: impl Fn(&Site, &str, usize),
) {
    let outputs = lines.map(|line| {
        disk.fill();
        let words: Vec<_> = line.split(' ').collect();
        netdbctl_with_errors(&site.lab, 0, &site.daemons[0], &words)
    });
    let failure = outputs
        .enumerate()
        .inspect(|(number, (_, _, err))| check(site, err, *number))
        .find(|(_, (code, ..))| *code != 0);
    assert!(failure.is_some_and(|(_, (_, _, err))| err.contains("disk")));
}

/// A command that adds enough rules to need new pages on the disk.
fn add_many_rules(subject: u8) -> String {
    let rules = (1..=250).map(|port| format!("lan:{port}")).collect::<Vec<_>>().join(" ");
    format!("policy egress web db{subject} {rules}")
}

#[test]
fn removing_the_last_rule_on_a_full_disk_warns_about_open_access() {
    let test = "removing_the_last_rule_on_a_full_disk_warns_about_open_access";
    let Some((site, disk)) = on_small_disk(test) else { return };
    for subject in 0..4 {
        run(&site, 0, &add_many_rules(subject), 0, &[]);
    }
    let lines = (0..4).map(|subject| format!("policy rm web db{subject} --all"));
    // The disk may fail before or after the last of a command's writes, and then rejects further writes.
    run_on_full_disk((&site, &disk), lines, |site, err, subject| {
        let (_, listed, _) =
            netdbctl_with_errors(&site.lab, 0, &site.daemons[0], &["policy", "ls", "--json"]);
        let is_open = !listed.contains(&format!("db{subject}"));
        let expected =
            if is_open { "so every destination is allowed" } else { "so repeat the command" };
        assert!(err.contains(expected), "{err}");
    });
}

#[test]
fn adding_rules_on_a_full_disk_prints_their_warnings() {
    let Some((site, disk)) = on_small_disk("adding_rules_on_a_full_disk_prints_their_warnings")
    else {
        return;
    };
    run_on_full_disk((&site, &disk), (0..4).map(add_many_rules), |_, err, _| {
        assert!(err.contains("matches no running container"), "{err}");
    });
}

/// Stops the second host, and records that it runs release 0.4.0.
fn roll_back_second_host(site: &mut Site) {
    let daemon = &mut site.daemons[1];
    let node = daemon.ask(daemon.client.status()).unwrap().node;
    daemon.stop();
    let feature = Feature::ComposeProjects as u8;
    run(site, 0, &format!("table upsert _cluster {FEATURES} {node} {feature:02x} --hex"), 0, &[]);
}

/// The key of the row in which release 0.4.0 looks for a rule of the network `web`.
fn key_of(site: &Site, subject: &str, direction: Direction, rule: &str) -> String {
    let daemon = &site.daemons[0];
    let network = daemon.ask(daemon.client.network("web")).unwrap().network.id.parse().unwrap();
    let rule = StoredRule { network, subject: subject.into(), direction, rule: rule.into() };
    Payload(rule.key()).to_hex()
}

fn count_findings(site: &Site, text: &str) -> usize {
    let findings = site.daemons[0].ask(site.daemons[0].client.findings()).unwrap();
    findings.iter().filter(|it| it.what.contains(text)).count()
}

#[test]
fn doctor_reports_the_rules_that_older_hosts_do_not_enforce() {
    let test = "doctor_reports_the_rules_that_older_hosts_do_not_enforce";
    let Some(mut site) = Site::new(test, 2) else { return };
    add_first_rule(&site);
    let rules: Vec<_> = (1..=23).map(|port| format!("lan:{port}")).collect();
    let add = format!("policy egress web db {}", rules.join(" "));
    run(&site, 0, &add, 0, &[]);
    roll_back_second_host(&mut site);
    // A host that recreates the network before it has received these rules leaves the same rows missing.
    for rule in &rules {
        let key = key_of(&site, "db", Direction::Egress, rule);
        run(&site, 0, &format!("table delete _cluster {POLICY_RULES} {key} --hex"), 0, &[]);
    }
    until("doctor counts the rules that it omits", || count_findings(&site, "3 more rules") == 1);
    assert_eq!(count_findings(&site, "don't enforce the egress rule lan:"), 20);
    run(&site, 0, &add, 0, &[]);
    assert_eq!(count_findings(&site, "don't enforce"), 0);
}

#[test]
fn a_removed_rule_that_an_older_host_stores_again_is_reported() {
    let test = "a_removed_rule_that_an_older_host_stores_again_is_reported";
    let Some(mut site) = Site::new(test, 2) else { return };
    add_first_rule(&site);
    run(&site, 0, "policy allow web any job", 0, &[]);
    roll_back_second_host(&mut site);
    run(&site, 0, "policy rm web job --allow any", 0, &["has not reached host n1"]);
    // Release 0.4.0 writes a row without a value, both for a command and for a copy.
    let key = key_of(&site, "job", Direction::Ingress, "any");
    let words = ["table", "upsert", "_cluster", POLICY_RULES, &key, "", "--hex"];
    for remedy in ["policy rm web job --allow any", "policy allow web any job"] {
        assert_eq!(netdbctl_with_errors(&site.lab, 0, &site.daemons[0], &words).0, 0);
        until("doctor names the rule", || count_findings(&site, "rule any of job") == 1);
        run(&site, 0, remedy, 0, &[]);
        assert_eq!(count_findings(&site, "rule any of job"), 0);
    }
}
