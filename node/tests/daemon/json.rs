//! `--json` on every command of netdbctl: the output is JSON, and nothing else.

use std::{collections::BTreeSet, io::Cursor};

use clap::CommandFactory;
use netnode_cli::args::Args;
use serde_json::Value;

use crate::harness::Host;

/// Commands whose output is for a shell or for `man`.
const TEXT_COMMANDS: [&str; 2] = ["completions", "man"];

/// Commands that change or enter a network namespace: the data plane's tests run them in namespaces of their own.
const NAMESPACE_COMMANDS: [&str; 7] = [
    "dns query",
    "endpoint attach",
    "endpoint detach",
    "endpoint drain",
    "endpoint health",
    "endpoint inspect",
    "why",
];

/// Commands that go on until they are interrupted.
const LONG_RUNNING_COMMANDS: [&str; 1] = ["dashboard"];

/// The eviction-related commands that this test skips, because they need another cluster or special input. The module
/// `evict` tests them.
const EVICTIONS: [&str; 3] = ["authority create", "authority import", "authority trust"];

/// Commands that need WireGuard: the data plane's tests run them in a virtual machine.
const WIREGUARD: [&str; 4] = ["wireguard on", "device add", "device update", "device rm"];

/// Commands that need Docker: the modules `vendor_networks`, `placement` and `deploy` of the engine tests run them.
const COMPOSE: [&str; 11] = [
    "compose",
    "compose agent",
    "compose allow-copies",
    "compose exec",
    "compose logs",
    "compose move",
    "compose place",
    "compose promote",
    "compose ps",
    "compose undo",
    "compose up",
];

/// Commands that need a state directory from another machine: the data plane's test `wireguard::cloned` runs them.
const COPIED_STATE: [&str; 2] = ["node confirm clone", "node confirm restored"];

/// An example invocation of each `netdbctl` command, ordered so that each can succeed after the previous ones.
const COMMAND_LINES: [&str; 71] = [
    "status",
    "version",
    "members",
    "node ls",
    "network create -o mtu=1400 web",
    "network ls",
    "network keep web",
    "network inspect web",
    "policy allow web proxy api:80",
    "policy egress web api none",
    "policy isolate web",
    "policy ls",
    "policy denied",
    "policy learn web",
    "policy suggest web",
    "policy rm web api --all",
    "device ls",
    "ipam usage",
    "service create --network web -p 8080:80 api",
    "service ls",
    "service inspect api",
    "service update api --label-add tier=front --endpoint-mode vip",
    "service ps api",
    "service claim api 8080",
    "service restrict api",
    "lb show api",
    "service rm api",
    "network rm web",
    "endpoint ls",
    "ps",
    "find a",
    "events --since 1h --count 1",
    "scope attach blue --wait",
    "scope",
    "scope ls",
    "scope peers blue",
    "table create blue t k v",
    "table update blue t k w",
    "table upsert blue t k x",
    "table load blue t -",
    "table ls",
    "table dump",
    "table get blue t k",
    "table watch --network blue --count 1",
    "table delete blue t k",
    "diff a b",
    "doctor",
    "keys list",
    "keys rotate --wait",
    "upgrade status",
    "upgrade finish",
    "wireguard status",
    "wireguard off",
    "authority show",
    "authority export",
    "node evict --yes b",
    "node evicted",
    "token show",
    "token rotate --expires 1h",
    "join",
    "complete blue",
    "config show",
    "reload",
    "stats",
    "metrics",
    "debug",
    "top --once --interval 1",
    "scope detach blue",
    "ipam reclaim --yes gone",
    "node rm --yes gone",
    "leave --yes",
];

/// Collects every runnable command: those without subcommands, and those whose subcommand is optional.
fn commands(command: &clap::Command, path: &str, found: &mut BTreeSet<String>) {
    let mut below = command.get_subcommands().filter(|sub| sub.get_name() != "help").peekable();
    if !path.is_empty() && (below.peek().is_none() || !command.is_subcommand_required_set()) {
        found.insert(path.trim().to_owned());
    }
    for sub in below {
        commands(sub, &format!("{path} {}", sub.get_name()), found);
    }
}

#[test]
fn every_command_supports_json_output() {
    let mut all = BTreeSet::new();
    commands(&Args::command(), "", &mut all);
    let mut host = Host::bare("a");
    host.init();
    host.start(&["--key-retire-after", "1s"]);
    let _other = Host::joined("b", &host);
    let mut gone = Host::joined("gone", &host);
    for line in COMMAND_LINES {
        let named = |command: &&String| {
            line.split(' ').take(command.split(' ').count()).eq(command.split(' '))
        };
        let command = all.iter().filter(named).max_by_key(|command| command.len()).unwrap().clone();
        all.remove(&command);
        // `table watch` prints an endless stream, so it uses JSON Lines, with one document for each event.
        let flag = if command == "table watch" { "--jsonl" } else { "--json" };
        let mut input = Cursor::new(b"a\t1\nb\t2\n");
        let done = host.ctl_with(&format!("{line} {flag}"), &mut input, None);
        assert!(done.code == 0 || (command == "diff" && done.code == 1), "{line}: {done:?}");
        let parsed: Result<Value, _> = serde_json::from_str(&done.out);
        assert!(parsed.is_ok(), "{line}: {done:?}");
        // Let the other host leave only after `keys rotate`. Leaving starts a key rotation some seconds later, which
        // would conflict with that command.
        if command == "keys rotate" {
            gone.ok("leave --yes");
            assert!(gone.ended().success());
        }
    }
    let elsewhere = [
        &TEXT_COMMANDS[..],
        &NAMESPACE_COMMANDS,
        &EVICTIONS,
        &LONG_RUNNING_COMMANDS,
        &WIREGUARD,
        &COMPOSE,
        &COPIED_STATE,
    ]
    .concat();
    all.retain(|command| !elsewhere.contains(&&**command));
    assert!(all.is_empty(), "not tried: {all:?}");
    assert!(host.ended().success());
}
