//! The service's fallback to its last valid configuration file. The lane `twin` tests it with the real systemd.

use std::{fs, io::Write, process::Command};

use crate::harness::Host;

const VALID: &str = "host_access = \"shop\"";
const BROKEN: &str = "host_access = *";
const FAULT: &str = "configuration file is not in force";

fn edit(host: &Host, text: impl AsRef<[u8]>) {
    fs::write(host.path("netnode.toml"), text).unwrap();
}

/// Runs netnode with the variables of its systemd unit.
fn service(host: &Host) -> Command {
    let mut command = host.command(&[]);
    command.env("NETNODE_CONFIG", host.path("netnode.toml"));
    command.env("NOTIFY_SOCKET", host.path("notify")).env("STATE_DIRECTORY", host.path(""));
    command
}

fn start(host: &mut Host) {
    let command = service(host);
    host.start_by(command);
}

/// A stopped host whose service has run with a valid file.
fn with_copy() -> Host {
    let mut host = Host::bare("a");
    host.init();
    edit(&host, VALID);
    start(&mut host);
    host.stop();
    host
}

#[track_caller]
fn assert_rejected(host: &mut Host, adjust: impl FnOnce(&mut Command) -> &mut Command) {
    let mut command = service(host);
    adjust(&mut command);
    host.spawn(command);
    assert_eq!(host.ended().code(), Some(2), "{}", host.log());
}

#[test]
fn the_service_starts_with_its_last_valid_settings_and_only_the_access_in_the_edited_file() {
    let mut host = with_copy();
    let (closed, lines) = ("host_access = \"\"", |mistake| format!("{mistake}\n{VALID}"));
    for (mistake, reason, access) in [
        (BROKEN.to_owned(), "line 1, column 15", closed),
        ("log_level = debug".to_owned(), "line 1, column 13", closed),
        ("\0".repeat(2 << 20), "the file is larger", closed),
        (format!("{VALID} except blog"), "line 1", closed),
        (format!("{VALID}\nhost_access = []"), "line 2", closed),
        (lines("mtu =\nwireguard_relay = 'off'"), "line 1", "wireguard_relay = \"off\""),
        (lines("mtu =\nlabels = 'core'"), "line 1", "labels = \"core\""),
        (lines("log_level = debug"), "line 1, column 13", VALID),
        (lines("log_level = 'debug"), "line 1, column 19", VALID),
        (lines("log_levl = 1"), "did you mean log_level?", VALID),
        (lines("socket_group = 'no-such-group'"), "no-such-group does not exist", VALID),
        ("host_access = [\n'blog',\n]\nmtu =".to_owned(), "line 4", "host_access = \"blog\""),
    ] {
        edit(&host, mistake);
        start(&mut host);
        let status = host.ctl("status").out;
        let parts = [FAULT, reason, access, "socket_group = \"\"", "listen = \"127."];
        assert!(parts.iter().all(|part| status.contains(part)), "{status}");
        assert!(host.log().contains(FAULT));
        host.stop();
    }
}

#[test]
fn a_value_that_does_not_work_fails_the_check_but_not_the_service() {
    let mut host = with_copy();
    edit(&host, "labels = 'zone = a'\ndocker_engine = 'unix:///run/docker.sock'");
    assert_rejected(&mut host, |it| it.args(["config", "check"]));
    start(&mut host);
    let doctor = host.ctl("doctor");
    assert!(doctor.code != 0 && doctor.out.contains("edge,zone=a"), "{doctor:?}");
    let shown = service(&host).args(["config", "show"]).output().unwrap().stdout;
    assert!(String::from_utf8(shown).unwrap().contains("docker_engine = \"/run/docker.sock\""));
}

#[test]
fn the_fault_lasts_until_the_corrected_file_is_loaded() {
    let mut host = with_copy();
    edit(&host, BROKEN);
    start(&mut host);
    edit(&host, "mtu = 1000");
    host.ok("reload");
    assert!(host.ctl("status").out.contains("Restart netnode to apply it"));
    edit(&host, "");
    assert!(host.ctl("status").out.contains(FAULT));
    host.ok("reload");
    assert!(!host.ctl("status").out.contains(FAULT));
}

#[test]
fn access_that_a_reload_has_withdrawn_does_not_return_with_the_copy() {
    let mut host = with_copy();
    start(&mut host);
    edit(&host, "");
    host.ok("reload");
    edit(&host, BROKEN);
    assert!(host.ctl("doctor").out.contains(FAULT), "the file is checked without a reload");
    assert_ne!(host.ctl("reload").code, 0);
    host.kill();
    start(&mut host);
    assert!(host.ctl("status").out.contains("host_access = \"\""));
}

#[test]
fn the_copy_replaces_only_an_invalid_file_of_the_service() {
    let mut host = with_copy();
    assert_rejected(&mut host, |it| it.args(["--mtu", "1"]));
    assert_rejected(&mut host, |it| it.env("NETNODE_MTU", "1"));
    assert_rejected(&mut host, |it| it.env("NETNODE_CONFIG", "/nonexistent.toml"));
    edit(&host, BROKEN);
    assert_rejected(&mut host, |it| it.args(["config", "check"]));
    assert_rejected(&mut host, |it| it.env_remove("NOTIFY_SOCKET"));
    start(&mut host);
}

#[test]
fn the_copy_is_discarded_after_an_earlier_release_has_run() {
    let mut host = with_copy();
    fs::write(host.path("state/lock"), "4194303\n").unwrap();
    // A start that fails late overwrites the earlier release's lock file, but saves no new copy.
    fs::write(host.path("state/netdb.redb"), "damaged").unwrap();
    host.spawn(service(&host));
    assert_eq!(host.ended().code(), Some(1));
    assert_ne!(fs::read(host.path("state/lock")).unwrap(), b"4194303\n");
    edit(&host, BROKEN);
    assert_rejected(&mut host, |it| it);
}

#[test]
fn an_outdated_copy_is_removed_if_it_cannot_be_replaced() {
    let mut host = with_copy();
    fs::create_dir(host.path("last-valid.toml.new")).unwrap();
    edit(&host, "");
    start(&mut host);
    assert!(host.ctl("doctor").out.contains("failed to save a copy of the configuration file"));
    host.stop();
    edit(&host, BROKEN);
    assert_rejected(&mut host, |it| it);
}

#[test]
fn a_failed_start_with_the_copy_also_reports_the_mistake_in_the_file() {
    let mut host = with_copy();
    edit(&host, BROKEN);
    fs::write(host.path("state/networks.json"), "{").unwrap();
    host.spawn(service(&host));
    assert_eq!(host.ended().code(), Some(1));
    let error = host.ctl("doctor").err;
    assert!(error.contains("networks.json") && error.contains(FAULT), "{error}");
}

#[test]
fn an_invalid_configuration_from_a_pipe_is_rejected() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(BROKEN.as_bytes()).unwrap();
    drop(writer);
    let host = Host::bare("a");
    let output = host.command(&["--config", "/dev/stdin"]).stdin(reader).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}

#[test]
fn a_failed_start_without_the_copy_does_not_claim_to_use_earlier_settings() {
    let error = Host::bare("a").netnode(&["--socket-group", "no-such-group"]).stderr;
    assert!(error.contains("no-such-group does not exist") && !error.contains(FAULT), "{error}");
}
