//! Stored policy rules on a full disk.

use crate::{
    access_commands::run, doctor::netdbctl_with_errors, lab::Lab, outbound::Site,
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
