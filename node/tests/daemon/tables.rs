//! Reading and writing rows by command lines.

use serde_json::Value;

use crate::harness::{Host, json_lines, lines};

#[test]
fn rows_are_created_read_changed_and_deleted() {
    let host = Host::attached("a");
    assert!(host.ok("table create blue names web 10.0.0.1").starts_with("created "));
    assert_eq!(host.ok("table get blue names web --value"), "10.0.0.1");
    let again = host.ctl("table create blue names web 10.0.0.2");
    assert_eq!(again.code, 5, "{again:?}");
    assert!(again.err.contains("the row already exists"), "{again:?}");
    host.ok("table update blue names web 10.0.0.3");
    host.ok("table upsert blue names db 10.0.0.4");
    assert_eq!(host.ok("table get blue names web --value"), "10.0.0.3");
    host.ok("table delete blue names web");
    assert_eq!(host.ctl("table get blue names web").code, 3);
    let absent = host.ctl("table delete blue names web");
    assert!(absent.code == 3 && !absent.err.contains("upsert"), "{absent:?}");
    assert_eq!(host.ctl("table update blue names web x").code, 3);
    // `table get` needs the exact key, so a prefix of a key is not found.
    assert_eq!(host.ctl("table get blue names d").code, 3);
}

#[test]
fn binary_keys_and_values_round_trip() {
    let host = Host::attached("a");
    host.ok("table create blue bin 00ff f0f1f2 --hex");
    let row = &json_lines(&host.ok("table get blue bin 00ff --hex --jsonl"))[0];
    assert_eq!(row["key"]["encoding"], "base64");
    assert_eq!(row["value"]["data"], "8PHy");
    let shown = host.ok("table dump --network blue");
    assert!(shown.contains("0x00ff\t0xf0f1f2"), "{shown}");
    let value = vec![b'v'; 65_536];
    let done = host.ctl_with("table create blue big k -", &mut value.as_slice(), None);
    assert_eq!(done.code, 0, "{done:?}");
    assert_eq!(host.ok("table get blue big k --value").len(), 65_536);
}

#[test]
fn table_errors_have_an_exit_code_and_an_explanation() {
    let host = Host::attached("a");
    let told = |line: &str, code: u8, texts: &[&str]| {
        let done = host.ctl(line);
        assert_eq!(done.code, code, "{line}: {done:?}");
        for text in texts {
            assert!(done.err.contains(text), "{line}: {done:?}");
        }
    };
    told("table create red names web x", 3, &["not attached to scope red", "hint: run `netdbctl"]);
    told("table dump --network red", 3, &["not attached to scope red"]);
    told("table create bl/ue names web x", 2, &["invalid name"]);
    told("table create blue na/mes web x", 2, &["invalid name"]);
    told("table create blue _names web x", 1, &["_names"]);
    told("scope attach blue", 5, &["already attached to network blue"]);
    told("scope detach red", 3, &["not attached to scope red"]);
    told("table dump --owner nobody", 3, &["host nobody not found"]);
    let long = "k".repeat(257);
    told(&format!("table create blue names {long} x"), 2, &["1 to 256 bytes"]);
    let value = vec![b'v'; 65_537];
    let done = host.ctl_with("table create blue big k -", &mut value.as_slice(), None);
    assert_eq!(done.code, 1, "{done:?}");
    assert!(done.err.contains("the limit is 65536 bytes"), "{done:?}");
}

#[test]
fn dump_supports_filters_and_all_output_formats() {
    let host = Host::attached("a");
    host.ok("table create blue names web 1");
    host.ok("table create blue names web2 2");
    host.ok("table create blue endpoints web 3 --lifetime owner");
    let rows = |line: &str| json_lines(&host.ok(line));
    assert_eq!(rows("table dump --network blue --jsonl").len(), 3);
    assert_eq!(rows("table dump --network blue --table names --jsonl").len(), 2);
    assert_eq!(rows("table dump blue names --jsonl").len(), 2);
    assert_eq!(rows("table dump --network blue --prefix web2 --jsonl").len(), 1);
    assert_eq!(rows("table dump --network blue --owner a --jsonl").len(), 1);
    let owned = &rows("table dump --network blue --lifetime owner --failed --jsonl")[0];
    assert_eq!(owned["owner_name"], "a");
    assert_eq!(owned["state"], "alive");
    assert_eq!(owned["dot"]["sequence"], 1);
    let list: Value = serde_json::from_str(&host.ok("table dump --network blue --json")).unwrap();
    assert_eq!(list.as_array().unwrap().len(), 3);
    let empty = host.ok("table dump --network blue --table none --json");
    assert_eq!(serde_json::from_str::<Value>(&empty).unwrap(), Value::Array(vec![]));
    let plain = host.ok("table dump --network blue");
    let lines: Vec<Vec<&str>> = plain.lines().map(|line| line.split('\t').collect()).collect();
    assert_eq!(lines.len(), 4);
    assert!(lines.iter().all(|cells| cells.len() == 10), "{plain}");
    let sums = rows("table ls blue --jsonl");
    assert_eq!(sums.len(), 2);
    assert_eq!((&sums[1]["table"], &sums[1]["rows"]), (&"names".into(), &2.into()));
}

#[test]
fn table_dump_decodes_internal_tables_and_redacts_the_join_token() {
    let host = Host::running("a");
    let rows = json_lines(&host.ok("table dump --network _cluster --jsonl"));
    let of = |table: &str| rows.iter().find(|row| row["table"] == table).unwrap();
    assert_eq!(of("_nodes")["decoded"]["name"], "a");
    assert_eq!(of("_admitted")["decoded"]["admitted"], "true");
    assert_eq!(of("_tokens")["value"]["data"], "");
    let shown = host.ok("table dump --network _cluster --table _nodes");
    assert!(shown.contains("name=a"), "{shown}");
    let raw = host.ok("table dump --network _cluster --table _nodes --raw");
    assert!(!raw.contains("name=a") && raw.contains("0x"), "{raw}");
}

#[test]
fn json_output_escapes_terminal_control_characters() {
    let host = Host::attached("a");
    let text = "a\u{9b}31m\u{202e}b";
    host.ok(&format!("table create blue t k {text}"));
    for line in ["table dump --network blue --json", "table get blue t k --jsonl"] {
        let shown = host.ok(line);
        assert!(shown.contains(r"a\u009b31m\u202eb") && shown.is_ascii(), "{line}: {shown}");
    }
    assert_eq!(json_lines(&host.ok("table get blue t k --jsonl"))[0]["value"]["data"], text);
}

#[test]
fn table_commands_accept_a_networks_name_in_place_of_its_id() {
    let host = Host::running("a");
    let id = host.ok("network create --subnet 10.9.0.0/24 shop");
    let id = id.trim();
    let done = host.ctl("table dump --network shop");
    assert!(
        done.code == 3 && done.err.contains("hint: run `netdbctl scope attach shop"),
        "{done:?}"
    );
    assert!(host.ok("scope attach shop --wait").contains(id));
    host.ok("table create shop names web 10.9.0.2");
    assert_eq!(host.ok(&format!("table get {id} names web --value")), "10.9.0.2");
    assert!(host.ok("table dump --network shop").contains("10.9.0.2"));
    for line in ["table ls shop", "table dump shop", "table watch shop --count 1"] {
        let shown = host.ok(line);
        assert!(shown.contains("shop") && !shown.contains(id), "{line}: {shown}");
        assert!(host.ok(&format!("{line} --jsonl")).contains(id), "{line}");
    }
    assert!(host.ok("table dump shop --raw").contains(id));
    assert!(host.ok("debug --network shop --json").contains(id));
    // A scope's own name takes precedence, so a network with the same name is shown by its ID.
    host.ok("scope attach blue --wait");
    let blue = host.ok("network create --subnet 10.8.0.0/24 blue");
    let blue = blue.trim();
    host.ok(&format!("scope attach {blue} --wait"));
    host.ok(&format!("table create {blue} t k v"));
    assert!(host.ok("table dump --table t").contains(blue));
    assert!(host.ok("scope peers shop").contains("alive"));
    host.ok("scope detach shop");
    // For a mistyped network name, the hint must be `scope ls` rather than `scope attach`, which would create an empty
    // scope.
    let done = host.ctl("table dump --network shpo");
    assert!(done.err.contains("hint: run `netdbctl scope ls"), "{done:?}");
}

#[test]
fn dump_to_a_closed_pipe_exits_successfully_without_errors() {
    let host = Host::attached("a");
    let rows = lines(3000, |n| format!("key-{n}\tvalue\n"));
    let done = host.ctl_with("table load blue many -", &mut rows.as_bytes(), None);
    assert_eq!(done.code, 0, "{done:?}");
    let done = host.ctl_with("table dump --network blue", &mut std::io::empty(), Some(1000));
    assert_eq!((done.code, done.err.as_str()), (0, ""));
    assert!(done.out.len() < 10_000);
}

#[test]
fn netnodes_own_rows_are_decoded_without_secrets_and_other_rows_are_not() {
    let host = Host::attached("a");
    let id = host.ok("network create --subnet 10.9.0.0/24 shop");
    host.ok("scope attach shop --wait");
    host.ok("service create --network shop web");
    for row in json_lines(&host.ok("table dump --jsonl")) {
        assert!(row["decoded"].is_object(), "{row}");
    }
    let dump = host.ok("table dump");
    for field in ["name=shop", "prefix=10.9.0.0/24", "network=shop", "pool=shop range=10.9.0."] {
        assert!(dump.contains(field), "{field} is missing from {dump}");
    }
    let decoded = |place: &str, value: &str| {
        host.ok(&format!("table upsert {place} {value}"));
        json_lines(&host.ok(&format!("table get {place} --jsonl")))[0]["decoded"].clone()
    };
    let project = format!(r#"{{"networks":["{}"]}}"#, id.trim());
    assert_eq!(decoded("_cluster compose-projects p/h", &project)["networks"], "shop");
    let container = r#"{"container":{"labels":{"auth":"secret"}}}"#;
    assert_eq!(decoded("shop docker-containers k", container).to_string(), r#"{"labels":"auth"}"#);
    let large = format!(r#"{{"project":"{}"}}"#, "x".repeat(32 * 1024));
    for (place, value) in [
        ("blue docker-containers k", container),
        ("shop devices k", container),
        ("shop endpoints k", "damaged"),
        ("_cluster compose-volumes p/h", &large),
    ] {
        assert!(decoded(place, value).is_null(), "{place}");
    }
}
