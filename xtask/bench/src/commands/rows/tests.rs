//! Checks that the table covers the command references and the API description.

use std::collections::BTreeSet;

use serde_json::Value;

use super::*;

const OLDER_CLUSTER: &str = "only a cluster that an older release created or still runs needs it";
const COPIED_MACHINE: &str = "it needs a copied machine, which only a test setting can simulate";
const KERNEL_WIREGUARD: &str = "it needs the WireGuard module, which the test machine lacks";
/// The commands and routes that have no row, each with the reason.
const LEFT_OUT: [(&str, &str); 22] = [
    ("netdbctl node rm", "it is another name for `netdbctl ipam reclaim`"),
    ("netdbctl compose agent", "the rows of `compose up`, `move` and `place --host` start it"),
    ("netdbctl authority create", OLDER_CLUSTER),
    ("POST /v1/authority", OLDER_CLUSTER),
    ("netdbctl authority trust", OLDER_CLUSTER),
    ("POST /v1/authority/trust", OLDER_CLUSTER),
    ("netdbctl upgrade finish", OLDER_CLUSTER),
    ("POST /v1/upgrade/finish", OLDER_CLUSTER),
    ("netdbctl service restrict", OLDER_CLUSTER),
    ("POST /v1/services/{service}/restrict", OLDER_CLUSTER),
    ("netdbctl node confirm restored", COPIED_MACHINE),
    ("netdbctl node confirm clone", COPIED_MACHINE),
    ("POST /v1/machine", COPIED_MACHINE),
    ("netdbctl device add", KERNEL_WIREGUARD),
    ("POST /v1/devices", KERNEL_WIREGUARD),
    ("netdbctl device update", KERNEL_WIREGUARD),
    ("POST /v1/devices/{device}", KERNEL_WIREGUARD),
    ("netdbctl device rm", KERNEL_WIREGUARD),
    ("DELETE /v1/devices/{device}", KERNEL_WIREGUARD),
    ("netnode kubernetes", "it is endless, and needs a Kubernetes cluster"),
    ("GET /v1/drivers/{driver}", "it is an endless stream for external drivers"),
    ("POST /v1/endpoints/{endpoint}/state", "only external drivers and failed starts call it"),
];

#[test]
fn every_command_of_the_references_is_timed_or_left_out_with_a_reason() {
    let commands = commands();
    let table = Table::load().unwrap();
    let lines = table.rows().filter_map(Step::line);
    let timed = lines.flat_map(|line| line.split(['|', ';', '&'])).filter_map(|part| {
        // `netdbctl compose up` must not count for `netdbctl compose` as well.
        let is_called = |it: &&String| format!(" {part} ").contains(&format!(" {it} "));
        commands.iter().filter(is_called).max_by_key(|it| it.len()).cloned()
    });
    assert_covered(&commands, &timed.collect(), |name| name.starts_with("net"));
}

#[test]
fn every_route_of_the_api_is_timed_or_left_out_with_a_reason() {
    let api: Value = serde_json::from_str(&read("docs/openapi.json")).unwrap();
    let routes = api["paths"].as_object().unwrap().iter().flat_map(|(path, methods)| {
        let methods = methods.as_object().unwrap().keys();
        methods.map(move |method| format!("{} {path}", method.to_uppercase()))
    });
    let table = Table::load().unwrap();
    let timed = table.rows().flat_map(|row| row.routes.split_terminator(", ").map(str::to_owned));
    assert_covered(&routes.collect(), &timed.collect(), |name| name.contains('/'));
}

#[test]
fn rows_have_different_names() {
    let (table, mut names) = (Table::load().unwrap(), BTreeSet::new());
    for name in table.rows().map(Step::name) {
        assert!(!name.is_empty() && names.insert(name), "name the row `{name}` in {PATH}");
    }
}

fn assert_covered(all: &BTreeSet<String>, timed: &BTreeSet<String>, is_kind: fn(&str) -> bool) {
    let left_out = LEFT_OUT.iter().map(|(name, _)| *name).filter(|name| is_kind(name));
    let left_out: BTreeSet<_> = left_out.map(str::to_owned).collect();
    let covered = timed | &left_out;
    let (missing, unknown, both) = (all - &covered, &covered - all, timed & &left_out);
    assert!(missing.is_empty(), "add a row to {PATH}, or a reason to `LEFT_OUT`: {missing:?}");
    assert!(unknown.is_empty(), "these commands or routes don't exist: {unknown:?}");
    assert!(both.is_empty(), "remove these from `LEFT_OUT`, because they are timed: {both:?}");
}

/// The commands that run without a further subcommand.
fn commands() -> BTreeSet<String> {
    let text = read("docs/reference/cli.md") + &read("docs/reference/netnode.md");
    let sections = text.split("\n##").skip(1);
    let headings = sections.filter_map(|section| {
        let usage = section.lines().find(|line| line.starts_with("Usage: "))?;
        let heading = section.lines().next()?.trim_start_matches(['#', ' ']);
        (!usage.ends_with("<COMMAND>")).then(|| heading.to_owned())
    });
    headings.collect()
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}
