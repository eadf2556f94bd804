//! Runs the manual's commands on hosts made of namespaces, and compares their output with the pages.

mod compare;
mod devices;
mod host;
mod page;
mod picture;

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use netdb_tests::{binaries::Binaries, hosts::Hosts, namespaces::set_apart, skips};

use self::{
    compare::Names,
    host::Host,
    page::{Step, steps},
    picture::Picture,
};

/// The host names in the manual.
const HOSTS: [&str; 4] = ["a", "b", "c", "d"];
/// Commands that are safe to retry until the cluster converges, because they are read-only or are refused until a lost
/// host is declared failed.
const RETRIED_COMMANDS: [&str; 9] =
    ["curl ", " --replace", " hosts", " status", " ls", " list", " inspect", " usage", " query"];
/// How long a command in `RETRIED_COMMANDS` is retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Suffixes of the commands whose output differs between a pipe and a terminal. The manual shows their terminal output.
const ON_TERMINAL: [&str; 4] = [" hosts", " status", " ls", " list"];
const TERMINAL_COLUMNS: usize = 120;
/// The guides that create the cluster and the service for the other guides.
const INSTALL: &str = "docs/guides/install.md";
const ATTACH: &str = "docs/guides/attach-namespace.md";
/// The section of [`ATTACH`] that removes the service again.
const CLEANUP_HEADING: &str = "## Clean up";

fn read(page: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page)).unwrap()
}

#[test]
fn readme_commands_work_as_documented() {
    typed("README", &[("README.md", None)]);
}

#[test]
fn getting_started_commands_work_as_documented() {
    typed("getting started", &[("docs/getting-started.md", None)]);
}

#[test]
fn attach_namespace_guide_commands_work_as_documented() {
    typed("attach a namespace", &[(INSTALL, None), (ATTACH, None)]);
}

#[test]
fn operations_documentation_commands_work_as_shown() {
    // The guides share one cluster, so the guides that remove hosts come last.
    typed(
        "operations",
        &[
            (INSTALL, None),
            (ATTACH, Some(CLEANUP_HEADING)),
            ("docs/guides/monitor.md", None),
            ("docs/guides/upgrade.md", None),
            ("docs/guides/back-up.md", None),
            ("docs/guides/rotate-keys.md", None),
            ("docs/guides/remove-host.md", None),
            ("docs/guides/replace-host.md", None),
        ],
    );
}

#[test]
fn documented_settings_pass_config_check() {
    let netnode = Binaries::find().unwrap().netnode;
    let page = read("docs/reference/hosts.md") + &read("docs/guides/monitor.md");
    let blocks: Vec<&str> = page.split("```toml\n").skip(1).collect();
    assert!(!blocks.is_empty());
    for block in blocks {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, block.split("```").next().unwrap()).unwrap();
        let mut check = std::process::Command::new(&netnode);
        let done = check.args(["config", "check", "--config"]).arg(file.path()).output().unwrap();
        assert!(done.status.success(), "{block}: {done:?}");
    }
}

/// Runs the commands of the given manual pages in order on simulated hosts, and checks their output.
fn typed(test: &str, pages: &[(&str, Option<&str>)]) {
    if let Err(why) = set_apart() {
        return skips::left_out(test, &why);
    }
    let wires = Hosts::new(4).unwrap();
    let binaries = Binaries::find().unwrap();
    let programs = binaries.netnode.parent().unwrap();
    let hosts = HOSTS
        .iter()
        .zip(&wires.hosts)
        .map(|(name, wire)| (*name, Host::new(name, &wire.namespace, programs).unwrap()));
    let mut hosts: BTreeMap<&str, Host> = hosts.collect();
    let (mut names, mut picture) = (Names::default(), Picture::default());
    for (page, until) in pages {
        for step in steps(&read(page), *until) {
            let done = follow(&step, &mut hosts, &mut names);
            let said = done.with_context(|| format!("{page}, line {}", step.line)).unwrap();
            picture.add(&step, &said);
        }
    }
    picture.save();
}

/// Runs one command, checks its output against the page, and returns the output.
fn follow(step: &Step, hosts: &mut BTreeMap<&str, Host>, names: &mut Names) -> Result<Vec<String>> {
    if step.command.is_empty() {
        let gone = hosts.remove(step.host.as_str()).context("there is no such host")?;
        drop(gone);
        return Ok(Vec::new());
    }
    let host = hosts.get_mut(step.host.as_str()).context("there is no such host")?;
    let mut command = names.typed(&step.command);
    if ON_TERMINAL.iter().any(|ending| command.ends_with(ending)) {
        command = format!(
            "NO_COLOR=1 script -qec 'stty rows 50 cols {TERMINAL_COLUMNS}; {command}' /dev/null"
        );
    }
    let mut output = &*step.output;
    if let [prompt, rest @ ..] = output
        && let Some(token) = prompt.strip_prefix("Join token: ")
    {
        (command, output) = (format!("echo {} | {command}", names.typed(token)), rest);
    }
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let said = host.enter(&command)?;
        if said.status == 0 && names.agree(output, &said.lines) {
            return Ok(said.lines);
        }
        if !RETRIED_COMMANDS.iter().any(|word| command.contains(word)) || Instant::now() > deadline
        {
            let (shown, told) = (step.output.join("\n"), said.lines.join("\n"));
            bail!("`{command}` ends with {}.\nShown:\n{shown}\nSaid:\n{told}", said.status);
        }
        thread::sleep(RETRY_DELAY);
    }
}
