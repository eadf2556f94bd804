//! Loses or ages each file of the state directory in turn, as a damaged disk or a partial restore does.
//!
//! Afterwards the host must work as before, or else refuse to start or report what is wrong. A denied connection must
//! never get through.

use std::{collections::BTreeMap, fs, path::PathBuf, thread};

use netnode_runtime::state_dir::{Owner, StateEntry};

use crate::{
    access_commands::{attach, run},
    daemon::{Daemon, addresses, until},
    outbound::Site,
    silence::is_blocked,
    talk::ask,
};

/// The content of each file in the state directory.
type Files = BTreeMap<String, Vec<u8>>;

/// Two hosts. The first has gained a network, a container, a service and a rule since `older` was copied.
struct UsedSite {
    site: Site,
    older: Files,
    /// A container on the second host.
    client: PathBuf,
    /// The addresses of the containers on the first host that accept and deny the client.
    allowed: Vec<String>,
    denied: String,
}

#[test]
fn a_host_that_has_lost_a_state_file_works_as_before_or_says_what_is_wrong() {
    for_each_file(
        "a_host_that_has_lost_a_state_file_works_as_before_or_says_what_is_wrong",
        |_| None,
    );
}

#[test]
fn a_host_with_one_outdated_state_file_works_as_before_or_says_what_is_wrong() {
    for_each_file(
        "a_host_with_one_outdated_state_file_works_as_before_or_says_what_is_wrong",
        |older| older,
    );
}

#[test]
fn leaving_deletes_exactly_the_files_of_the_cluster() {
    let Some(mut used) = UsedSite::new("leaving_deletes_exactly_the_files_of_the_cluster") else {
        return;
    };
    let before = read_files(&used.site.daemons[0]);
    run(&used.site, 0, "leave --yes --force", 0, &[]);
    used.site.daemons[0].ended();
    let after = read_files(&used.site.daemons[0]);
    assert!(!used.site.daemons[0].state("endpoints.json.spare").exists());
    for name in before.keys() {
        let is_kept = after.contains_key(name);
        match entry_of(name).unwrap().owner() {
            Owner::Netdb | Owner::Cluster => assert!(!is_kept, "{name} was kept"),
            Owner::Host => assert!(is_kept, "{name} was deleted"),
            Owner::Runtime => {}
        }
    }
}

/// Replaces each file with what `replacement` returns for its older content, on a new site each time.
fn for_each_file(test: &str, replacement: fn(Option<&Vec<u8>>) -> Option<&Vec<u8>>) {
    // Each site moves its thread into new namespaces.
    let apart = |case: &(dyn Fn(UsedSite) -> Files + Sync)| {
        thread::scope(|scope| scope.spawn(|| UsedSite::new(test).map(case)).join().unwrap())
    };
    let changed_files = |used: UsedSite| {
        let mut files = read_files(&used.site.daemons[0]);
        files.retain(|name, now| replacement(used.older.get(name)) != Some(now));
        files
    };
    let Some(files) = apart(&changed_files) else { return };
    assert!(files.contains_key(StateEntry::Endpoints.name()), "{:?}", files.keys());
    for entry in files.keys().map(|name| entry_of(name)) {
        apart(&|mut used| {
            let daemon = &mut used.site.daemons[0];
            daemon.stop();
            let name =
                &read_files(daemon).into_keys().find(|name| entry_of(name) == entry).unwrap();
            println!("replacing {name}");
            match replacement(used.older.get(name)) {
                Some(content) => fs::write(daemon.state(name), content).unwrap(),
                None => fs::remove_file(daemon.state(name)).unwrap(),
            }
            used.check(name);
            Files::new()
        });
    }
}

/// Reads the files of the state directory, and fails if the directory has an entry that is not listed.
fn read_files(daemon: &Daemon) -> Files {
    let mut files = Files::new();
    for found in fs::read_dir(daemon.state_dir()).unwrap().map(Result::unwrap) {
        let name = found.file_name().into_string().unwrap();
        // A running daemon writes a temporary file before it replaces a file, and never reads a spare.
        let name = name.trim_end_matches(".new").trim_end_matches(".spare");
        assert!(entry_of(name).is_some(), "{name} is not a StateEntry");
        files.extend(fs::read(daemon.state(name)).ok().map(|content| (name.to_owned(), content)));
    }
    files
}

fn entry_of(name: &str) -> Option<StateEntry> {
    let is_prefix =
        |entry: &StateEntry| *entry == StateEntry::Authority && name.starts_with(entry.name());
    StateEntry::ALL.iter().copied().find(|entry| name == entry.name() || is_prefix(entry))
}

impl UsedSite {
    fn new(test: &str) -> Option<Self> {
        let mut site = Site::new(test, 2)?;
        let client = attach(&site, 1, "client", "-n web");
        attach(&site, 0, "old", "-n web");
        site.daemons[0].stop();
        let older = read_files(&site.daemons[0]);
        site.daemons[0].start();
        site.daemons[0].create("bridge", "local", false);
        run(&site, 0, "policy allow web none db", 0, &[]);
        run(&site, 0, "service create -n web --publish 8080:80 api", 0, &[]);
        attach(&site, 0, "new", "-n web --service api");
        attach(&site, 0, "db", "-n web");
        attach(&site, 0, "job", "-n local");
        let address = |name| {
            let daemon = &site.daemons[0];
            format!("{}:80", addresses(&daemon.ask(daemon.client.endpoint(name)).unwrap())[0])
        };
        let (allowed, denied) = (vec![address("old"), address("new")], address("db"));
        let used = Self { site, older, client, allowed, denied };
        until("the site works", || used.works());
        Some(used)
    }

    fn works(&self) -> bool {
        let daemon = &self.site.daemons[0];
        ["web", "local"].iter().all(|it| daemon.ask(daemon.client.network(it)).is_ok())
            && ["old", "new", "db", "job"]
                .iter()
                .all(|it| daemon.ask(daemon.client.endpoint(it)).is_ok())
            && daemon.ask(daemon.client.service("api")).is_ok()
            && self.allowed.iter().all(|to| ask(&self.client, to).is_some())
    }

    /// Starts the daemon after `file` was lost or replaced.
    fn check(&mut self, file: &str) {
        let daemon = &mut self.site.daemons[0];
        let report = match entry_of(file).unwrap() {
            StateEntry::Identity | StateEntry::Store if !daemon.state(file).exists() => {
                let error = daemon.netnode(&[]).failed_with(1).unwrap().stderr;
                assert!(error.contains(file) && error.contains("from a backup"), "{error}");
                return assert!(is_blocked(&self.client, &self.denied), "{file}");
            }
            StateEntry::Endpoints => Some("endpoints.json lacks"),
            StateEntry::LocalNetworks => Some("still has endpoints (job)"),
            _ => None,
        };
        daemon.start();
        let daemon = &self.site.daemons[0];
        match report {
            None => until(&format!("the host works despite {file}"), || self.works()),
            Some(text) => until(&format!("doctor says `{text}`"), || {
                let findings = daemon.ask(daemon.client.findings()).unwrap();
                findings.iter().any(|it| it.what.contains(text))
            }),
        }
        assert!(is_blocked(&self.client, &self.denied), "{file}");
    }
}
