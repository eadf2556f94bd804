//! Two hosts: joining, seeing each other's rows, leaving.

use netdb_tests::blocking::use_fast_detection;
use serde_json::Value;

use netdb_tests::command::Ended;

use crate::harness::{Host, json_lines, until};

fn address(host: &Host) -> String {
    let status: Value = serde_json::from_str(&host.ok("status --json")).unwrap();
    status["address"].as_str().unwrap().to_owned()
}

fn join(host: &Host, token: &str, peer: &str) -> Ended {
    host.netnode(&["join", token, peer])
}

#[test]
fn a_second_node_joins_sees_rows_and_leaves() {
    let one = Host::attached("one");
    one.ok("table create blue t k 1 --lifetime owner");
    let mut two = Host::bare("two");
    let joined = join(&two, one.ok("token show").trim(), &address(&one));
    assert_eq!(joined.code, Some(0), "{}", joined.stderr);
    assert!(joined.stdout.starts_with("joined cluster "));
    two.start(&[]);
    two.ok("scope attach blue --wait");
    until("the row arrives", || two.ctl("table get blue t k").code == 0);
    let row = &json_lines(&two.ok("table get blue t k --jsonl"))[0];
    assert_eq!(row["owner_name"], "one");
    until("both know both", || {
        let alive = |host: &Host| host.ok("members").matches("\talive\t").count();
        alive(&one) == 2 && alive(&two) == 2
    });
    assert_eq!(one.ok("scope peers blue --jsonl").lines().count(), 2);
    // Leaving needs confirmation or --yes, stops the process, and is permanent.
    assert_eq!(two.ctl("leave").code, 2);
    two.ok("leave --yes");
    assert!(two.ended().success(), "{}", two.log());
    until("the other sees it gone", || !one.ok("members").contains("two\talive"));
    let again = two.netnode(&[]);
    assert_eq!(again.code, Some(1));
    assert!(again.stderr.contains("does not belong to a cluster"), "{}", again.stderr);
}

#[test]
fn a_first_attach_is_not_called_in_sync_while_the_host_with_the_rows_is_down() {
    use_fast_detection();
    let mut one = Host::attached("one");
    one.ok("table create blue t k 1 --lifetime cluster");
    let two = Host::joined("two", &one);
    one.stop();
    until("the host is down", || !two.ok("members").contains("one\talive"));
    let attached = two.ctl("scope attach blue --wait");
    assert!(attached.code == 1 && attached.err.contains("host one is down"), "{}", attached.err);
    one.start(&[]);
    until("the row arrives", || two.ctl("table get blue t k --lifetime cluster").code == 0);
}

#[test]
fn doctor_reports_a_host_only_while_it_runs_an_unsupported_release() {
    const FAULT: &str = "release on host two is older than 0.5.0";
    let one = Host::running("one");
    let mut two = Host::joined("two", &one);
    let status: Value = serde_json::from_str(&two.ok("status --json")).unwrap();
    let row =
        format!("_cluster features {} --hex --lifetime owner", status["node"].as_str().unwrap());
    let has_row = || one.ctl(&format!("table get {row}")).code == 0;
    let is_reported = || one.ok("status --json").contains(FAULT);
    // Release 0.4.0 advertises the number 5.
    let imitate_old_release = |host: &Host| {
        host.ok(&format!("table upsert {row} 05"));
        until("the host is reported", is_reported);
    };
    until("the row arrives", has_row);
    assert!(!is_reported());

    imitate_old_release(&two);
    let doctor = one.ctl("doctor --json");
    let diagnosis: Value = serde_json::from_str(&doctor.out).unwrap();
    let mut findings = diagnosis["findings"].as_array().unwrap().iter();
    let finding = findings.find(|it| it["what"].as_str().unwrap().contains(FAULT)).unwrap();
    assert!(finding["is_fault"] == true && doctor.code != 0, "{finding}");
    assert!(doctor.out.contains("Upgrade netnode on host two"), "{finding}");

    // A host that is starting has no row, and neither has a program that embeds the library.
    two.ok(&format!("table delete {row}"));
    until("the deletion arrives", || !has_row());
    assert!(!is_reported());

    // The row of a stopped host stays visible, because the host may be restarting for its upgrade.
    imitate_old_release(&two);
    let old_row = one.ok(&format!("table get {row}"));
    two.stop();
    until("the host is down", || !one.ok("members").contains("two\talive"));
    assert!(!is_reported());
    two.start(&[]);
    until("the host is up", || one.ok("members").contains("two\talive"));
    assert!(!is_reported());

    // Release 0.1.0 has neither row.
    until("the host has written its row again", || {
        let found = one.ctl(&format!("table get {row}"));
        found.code == 0 && found.out != old_row
    });
    two.ok(&format!("table delete {row}"));
    two.ok(&format!("table delete {}", row.replace("owner", "cluster")));
    until("the host without rows is reported", is_reported);
}

#[test]
fn join_with_an_invalid_token_fails_and_writes_no_state() {
    let one = Host::running("one");
    let old = one.ok("token show").trim().to_owned();
    one.ok("token rotate");
    let two = Host::bare("two");
    for token in ["nonsense", old.as_str()] {
        let refused = join(&two, token, &address(&one));
        assert_eq!(refused.code, Some(1), "{token}");
        let told = refused.stderr;
        assert!(told.starts_with("netnode: error: ") && told.contains("token"), "{told}");
    }
    assert!(!two.path("state").join("netdb.redb").exists());
}

#[test]
fn a_key_rotation_is_logged_once() {
    let mut host = Host::bare("one");
    host.init();
    host.start(&["--key-retire-after", "1s"]);
    host.ok("keys rotate --wait");
    until("the rotation is logged", || host.log().contains("cluster keys changed"));
    assert_eq!(host.log().matches("cluster keys changed").count(), 1, "{}", host.log());
}
