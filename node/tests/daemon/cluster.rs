//! Two hosts: joining, seeing each other's rows, leaving.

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
