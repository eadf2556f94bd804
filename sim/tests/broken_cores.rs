//! Mutation tests: the simulator must detect a deliberate bug in the protocol cores within a few seeds, and must report
//! nothing for the unchanged cores with the same seeds.
//!
//! The cores have no hooks for this. The test copies the source tree, replaces one expression, and builds the simulator
//! from the copy.
// Test helpers may panic, but clippy allows `expect` only in functions that are marked as tests.
#![allow(clippy::expect_used)]

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Output},
};

/// A mutation: an expression in the protocol cores, and its faulty replacement.
struct Break {
    what: &'static str,
    file: &'static str,
    rule: &'static str,
    broken: &'static str,
    /// A scenario of the standard suite that, at its default size, detects the mutation within [`SEEDS`] seeds.
    shows: &'static str,
}

/// This mutation is quick to build and to detect, so every test run includes it.
const LOSER_WINS: Break = Break {
    what: "merge: the older write wins",
    file: "netdb/core/src/replica/mod.rs",
    rule: "!entry.beats(old)",
    broken: "entry.beats(old)",
    shows: "update",
};

/// Each of these mutations needs a separate build, so only long runs include them.
const OTHERS: [Break; 22] = [
    Break {
        what: "merge: the write that arrives last wins",
        file: "netdb/core/src/replica/mod.rs",
        rule: "|old| !entry.beats(old)",
        broken: "|_| false",
        shows: "long-partition",
    },
    Break {
        what: "tombstones: they expire at once",
        file: "netdb/core/src/replica/tombstone_expiry.rs",
        rule: "self.life.checked_sub(age)",
        broken: "Duration::ZERO.checked_sub(age)",
        shows: "churn",
    },
    Break {
        what: "tombstones: they are not held for a member that is away",
        file: "netdb/core/src/replica/tombstone_expiry.rs",
        rule: "arrived >= since",
        broken: "arrived < since",
        shows: "later-deletion",
    },
    Break {
        what: "digest: a write counts as received together with all before it",
        file: "netdb/core/src/digest.rs",
        rule: "sequence == self.contiguous + 1",
        broken: "sequence > self.contiguous",
        shows: "write-after-join",
    },
    Break {
        what: "ring: a holder allocates from a range that it has promised",
        file: "node/plan/src/numbers/ring/ledger.rs",
        rule: "            && row.state == State::Held\n            && !self.writes",
        broken: "            && !self.writes",
        shows: "addresses",
    },
    Break {
        what: "in sync: a node that started alone stays in sync when others return",
        file: "netdb/core/src/node/store/peers.rs",
        rule: "here.all(|peer| peer == self.id || known.binary_search(&peer).is_ok())",
        broken: "here.all(|peer| peer == self.id || known.len() < usize::MAX)",
        shows: "start-alone",
    },
    Break {
        what: "moves: of two nodes that took an endpoint over at once, both give it up",
        file: "node/plan/src/host/overlay/clash.rs",
        rule: "is_some_and(|moves| record.moves > *moves)",
        broken: "is_some_and(|moves| record.moves >= *moves)",
        shows: "moves",
    },
    Break {
        what: "names: answers include endpoints of failed nodes",
        file: "node/plan/src/host/dns/zone.rs",
        rule: "OwnerStatus::Failed => continue,",
        broken: "OwnerStatus::Failed => &mut *late,",
        shows: "names",
    },
    Break {
        what: "names: an endpoint keeps its old names",
        file: "node/plan/src/host/dns/zone.rs",
        rule: "            self.unindex_endpoint(id, &before);",
        broken: "            let _ = before;",
        shows: "names",
    },
    Break {
        what: "balances: backends of failed nodes get new connections",
        file: "node/plan/src/host/lb/chosen.rs",
        rule: "_ if state == OwnerState::Failed => Some(Idle::Failed),",
        broken: "_ if state == OwnerState::Failed && backend.weight == 0 => Some(Idle::Failed),",
        shows: "names",
    },
    Break {
        what: "keyring: the old key is removed while others still use it",
        file: "netdb/core/src/node/keys/rotation.rs",
        rule: "if step.is_finished() && keyring",
        broken: "if step.stage >= KeyStage::Use && keyring",
        shows: "rotation",
    },
    Break {
        what: "rules: a host that has never seen a removed network lacks its rules",
        file: "node/plan/src/stored_rules/mod.rs",
        rule: "row.origin.existing().is_none().then(",
        broken: "(row.origin == Origin::Removed).then(",
        shows: "lifecycle",
    },
    Break {
        what: "rules: a removal misses an earlier addition that has not arrived",
        file: "node/plan/src/stored_rules/mod.rs",
        rule: "it.commanded_us >= row.commanded_us",
        broken: "it.commanded_us == u64::MAX",
        shows: "lifecycle",
    },
    Break {
        what: "copies: `down` and `up` on the first host move the names to the copy",
        file: "node/lifecycle/src/service_names/containers.rs",
        rule: "Instance { has_copy, original, choice, ..own.record }",
        broken: "Instance { has_copy: false, original: None, choice, ..own.record }",
        shows: "lifecycle",
    },
    Break {
        what: "data: `down` gives the names to an empty database on another host",
        file: "node/lifecycle/src/service_names/containers.rs",
        rule: "own.record.is_lasting || is_recreated",
        broken: "is_recreated",
        shows: "lifecycle",
    },
    Break {
        what: "holders: a second container starts after `down` has removed the holder's network",
        file: "node/lifecycle/src/service_names/starts.rs",
        rule: "named.filter(|_| is_alone)",
        broken: "named.filter(|_| !is_alone)",
        shows: "holders",
    },
    Break {
        what: "holders: the upgrade elects a host",
        file: "node/lifecycle/src/service_names/containers.rs",
        rule: "if row.origin == InstanceOrigin::Starting {",
        broken: "if row.origin != InstanceOrigin::Start {",
        shows: "holders",
    },
    Break {
        what: "holders: `promote` loses against an earlier promotion that has not arrived",
        file: "node/lifecycle/src/service_names/commands.rs",
        rule: ".min(now_us.saturating_neg())",
        broken: ".min(-1)",
        shows: "holders",
    },
    Break {
        what: "shared names: a client gets another project's service while its own is stopped",
        file: "node/plan/src/host/dns/shared_names.rs",
        rule: "any(|(_, it)| own.includes(it))",
        broken: "any(|(_, it)| own.includes(it) && has_backends(it))",
        shows: "shared-names",
    },
    Break {
        what: "shared names: an alias moves to other data while the oldest service is stopped",
        file: "node/plan/src/host/dns/shared_names.rs",
        rule: "Kind::Alias => it.has_data ||",
        broken: "Kind::Alias =>",
        shows: "shared-names",
    },
    Break {
        what: "reuse: a reboot makes released addresses look unused",
        file: "node/plan/src/numbers/allocator/commands.rs",
        rule: "ring.restore_released(number)",
        broken: "ring.holder_of(number)",
        shows: "address-reuse",
    },
    Break {
        what: "pins: the address of a stopped service counts as free",
        file: "node/plan/src/numbers/allocator/open.rs",
        rule: "self.users.values().find_map(|users|",
        broken: "self.users.range(..Source::Pins).find_map(|(_, users)|",
        shows: "address-reuse",
    },
];

/// Faulty removals of networks. Together they ignore each source of evidence once, which shows that a law needs it. Only
/// long runs include them.
const REMOVALS: [Break; 17] = [
    Break {
        what: "removal: the response of a host whose rows are late is ignored",
        file: "node/lifecycle/src/removal/mod.rs",
        rule: "Some(Self::InUse) => Self::InUse",
        broken: "Some(Self::InUse) => Self::Idle",
        shows: "removal",
    },
    Break {
        what: "removal: a host that has forgotten an absent host's rows can't replace a network",
        file: "node/lifecycle/src/removal/traces.rs",
        rule: "RemovalIntent::Replaced => false",
        broken: "RemovalIntent::Replaced => has_range && !is_host_only && !self.remembered.contains(host)",
        shows: "removal",
    },
    Break {
        what: "removal: a restored host doesn't correct its list when its later list arrives",
        file: "sim/src/scenario/lifecycle/lab.rs",
        rule: "            self.advertise_uses(host)?;\n",
        broken: "",
        shows: "removal",
    },
    Break {
        what: "removal: the list of endpoints outside Docker is ignored",
        file: "node/lifecycle/src/removal/traces.rs",
        rule: "self.outside_docker.contains(host)",
        broken: "false",
        shows: "removal",
    },
    Break {
        what: "removal: an absent host's attachment is ignored",
        file: "node/lifecycle/src/removal/traces.rs",
        rule: "self.attached.contains(host)",
        broken: "false",
        shows: "removal",
    },
    Break {
        what: "removal: `host_access` counts as a use",
        file: "node/lifecycle/src/removal/traces.rs",
        rule: "self.host_only.contains(host)",
        broken: "false",
        shows: "removal",
    },
    Break {
        what: "removal: the rows of a host that has just failed are not trusted",
        file: "node/lifecycle/src/removal/traces.rs",
        rule: "self.remembered.contains(host)",
        broken: "false",
        shows: "removal",
    },
    Break {
        what: "removal: every absent host counts as having the network",
        file: "node/lifecycle/src/removal/traces.rs",
        rule: "self.range_owners.contains(host)",
        broken: "true",
        shows: "removal",
    },
    Break {
        what: "removal: an unused network doesn't wait for an absent host",
        file: "node/lifecycle/src/removal/traces.rs",
        rule: "RemovalIntent::Unused => has_range",
        broken: "RemovalIntent::Unused => false",
        shows: "removal",
    },
    Break {
        what: "removal: a host whose rows are forgotten counts as idle",
        file: "node/lifecycle/src/removal/traces.rs",
        rule: "has_range && !is_host_only",
        broken: "false",
        shows: "removal",
    },
    Break {
        what: "removal: an endpoint that is attached after its host's response is ignored",
        file: "node/lifecycle/src/removal/mod.rs",
        rule: "evidence.endpoint_owners.clone()",
        broken: "&evidence.endpoint_owners & &[evidence.cluster.own.clone()].into()",
        shows: "removal",
    },
    Break {
        what: "removal: a host that was shut down counts as idle although its Docker has the network",
        file: "node/lifecycle/src/removal/mod.rs",
        rule: "with_engines.contains(it)",
        broken: "false",
        shows: "removal",
    },
    Break {
        what: "removal: a kept network is not protected",
        file: "node/lifecycle/src/removal/engines.rs",
        rule: "is_kept(cluster, &network.id)",
        broken: "false",
        shows: "removal",
    },
    Break {
        what: "removal: Docker's claims are ignored",
        file: "node/lifecycle/src/removal/engines.rs",
        rule: "cluster.claims_of(&network.id)",
        broken: "cluster.claims_of(\"\")",
        shows: "removal",
    },
    Break {
        what: "removal: the hosts of a project are ignored",
        file: "node/lifecycle/src/removal/engines.rs",
        rule: "cluster.projects.users_of(&network.id)",
        broken: "cluster.projects.users_of(\"\")",
        shows: "removal",
    },
    Break {
        what: "removal: Podman's claims are ignored",
        file: "node/lifecycle/src/removal/engines.rs",
        rule: "it.0 == network.id",
        broken: "it.0.is_empty()",
        shows: "removal",
    },
    Break {
        what: "removal: a restored host replaces a network before it has caught up",
        file: "node/lifecycle/src/removal/engines.rs",
        rule: "!evidence.cluster.is_synced",
        broken: "false",
        shows: "removal",
    },
];

/// The number of seeds within which a mutation must be detected.
const SEEDS: u64 = 12;

fn root() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent();
    root.expect("the simulator is a room of the tree").to_path_buf()
}

#[test]
fn every_mutation_pattern_occurs_exactly_once_in_its_file() {
    for Break { what, file, rule, .. } in OTHERS.iter().chain(&REMOVALS).chain([&LOSER_WINS]) {
        let text = fs::read_to_string(root().join(file)).expect("the file is there");
        assert_eq!(text.matches(rule).count(), 1, "{what}: in {file} there must be one {rule:?}");
    }
}

#[test]
fn the_copied_workspace_has_every_package_that_the_simulator_needs() {
    let output = cargo()
        .args(["metadata", "--offline", "--no-deps", "--format-version=1"])
        .current_dir(copy("copied-cores"))
        .output()
        .expect("cargo starts");
    assert!(output.status.success(), "add the missing package to `ROOMS`: {}", text(&output));
}

#[test]
fn the_simulator_detects_mutations_of_the_cores() {
    let long = env::var_os("NETDB_LONG").is_some();
    let others = OTHERS.iter().chain(&REMOVALS).filter(|_| long);
    let sound = Path::new(env!("CARGO_BIN_EXE_netdb-sim"));
    for broken in [&LOSER_WINS].into_iter().chain(others) {
        let simulator = build(broken);
        let (seed, said) = (1..=SEEDS)
            .find_map(|seed| Some((seed, complaint(&simulator, broken, seed)?)))
            .unwrap_or_else(|| panic!("{}: not noticed in {SEEDS} seeds", broken.what));
        assert!(said.contains("BROKEN"), "{}: {said}", broken.what);
        for seed in 1..=seed {
            assert_eq!(complaint(sound, broken, seed), None, "the cores as they are, seed {seed}");
        }
    }
}

/// Runs the simulator with the mutation's scenario and `seed`. Returns its output if the run fails.
fn complaint(simulator: &Path, Break { shows, .. }: &Break, seed: u64) -> Option<String> {
    let output = Command::new(simulator)
        .args(["run", "--seed", &seed.to_string(), "--scenario", shows])
        .output()
        .expect("it starts");
    (!output.status.success()).then(|| text(&output))
}

fn cargo() -> Command {
    Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

fn text(output: &Output) -> String {
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    format!("{out}{err}")
}

/// Builds the simulator with one mutation applied to its source, and returns the path of the program.
fn build(Break { what, file, rule, broken, .. }: &Break) -> PathBuf {
    let tree = copy("broken-cores");
    let path = tree.join(PLACE).join(file);
    let text_before = fs::read_to_string(&path).expect("it was copied");
    assert_eq!(text_before.matches(rule).count(), 1, "{what}");
    fs::write(&path, text_before.replace(rule, broken)).expect("the copy is ours");

    // Reuse the normal target directory, which has all dependencies built. The builds don't collide, because the copied
    // program has another name and its packages have other paths.
    let sound = Path::new(env!("CARGO_BIN_EXE_netdb-sim"));
    let profile = sound.parent().expect("programs are in a directory");
    let release = profile.file_name().is_some_and(|name| name == "release");
    let output = cargo()
        .args(["build", "--offline", "--quiet", "--package", COPY])
        .args(release.then_some("--release"))
        .env("CARGO_TARGET_DIR", profile.parent().expect("profiles are in a directory"))
        // Consecutive builds differ in only a few expressions.
        .env("CARGO_INCREMENTAL", "1")
        // Don't optimise the mutated cores: that would take minutes, and the simulator only runs for seconds.
        // Dependencies keep their settings.
        .args(
            ["netdb-core", "netdb-gossip-core"]
                .map(|core| format!("--config=profile.dev.package.{core}.opt-level=0")),
        )
        .current_dir(&tree)
        .output()
        .expect("cargo starts");
    assert!(output.status.success(), "{what}: {}", text(&output));
    profile.join(format!("{COPY}{}", env::consts::EXE_SUFFIX))
}

/// The name of the simulator binary that is built from the mutated copy of the source.
const COPY: &str = "netdb-sim-broken";
/// The subdirectory that holds the packages in the mutated copy of the source. Cargo distinguishes packages by their
/// path, so this keeps their builds apart from the originals.
const PLACE: &str = "broken";
/// The packages that the simulator is built from.
const ROOMS: [&str; 8] = [
    "gossip/core",
    "netdb/core",
    "node/fix",
    "node/values",
    "node/api",
    "node/lifecycle",
    "node/plan",
    "sim",
];

/// Copies the simulator's source packages, so that they can be mutated. Unchanged files are not written again, so that
/// Cargo rebuilds little.
fn copy(directory: &str) -> PathBuf {
    let (from, to) = (root(), Path::new(env!("CARGO_TARGET_TMPDIR")).join(directory));
    for room in ROOMS {
        let (here, there) = (from.join(room), to.join(PLACE).join(room));
        copy_directory(&here.join("src"), &there.join("src"));
        copy_file(&here.join("Cargo.toml"), &there.join("Cargo.toml"), |text| {
            let text = text.replace("name = \"netdb-sim\"", &format!("name = \"{COPY}\""));
            if room == "sim" { text + "\n[lib]\nname = \"netdb_sim\"\n" } else { text }
        });
    }
    copy_file(&from.join("Cargo.toml"), &to.join("Cargo.toml"), |text| {
        let members: Vec<String> = ROOMS.iter().map(|r| format!("\"{PLACE}/{r}\"")).collect();
        let members = format!("members = [{}]", members.join(", "));
        let line = |line: &str| {
            let line = if line.starts_with("members = ") { &members } else { line };
            line.replace("path = \"", &format!("path = \"{PLACE}/")) + "\n"
        };
        text.lines().map(line).collect()
    });
    if !to.join("Cargo.lock").exists() {
        copy_file(&from.join("Cargo.lock"), &to.join("Cargo.lock"), |text| text);
    }
    // Copy the Cargo configuration only if the copy is outside the source tree. Inside it, the configuration would
    // apply twice.
    if !to.starts_with(&from) {
        let config = ".cargo/config.toml";
        copy_file(&from.join(config), &to.join(config), |text| text);
    }
    to
}

fn copy_directory(from: &Path, to: &Path) {
    // Remove files left from an earlier copy, which could make module paths ambiguous.
    for stale in fs::read_dir(to).into_iter().flatten().flatten() {
        if !from.join(stale.file_name()).exists() {
            let removed =
                fs::remove_dir_all(stale.path()).or_else(|_| fs::remove_file(stale.path()));
            removed.expect("the copy is ours");
        }
    }
    for entry in fs::read_dir(from).expect("it is there") {
        let path = entry.expect("it can be read").path();
        let name = path.file_name().expect("entries have names");
        if path.is_dir() {
            copy_directory(&path, &to.join(name));
        } else {
            copy_file(&path, &to.join(name), |text| text);
        }
    }
}

fn copy_file(from: &Path, to: &Path, change: impl FnOnce(String) -> String) {
    let text = change(fs::read_to_string(from).expect("the tree holds text"));
    if fs::read_to_string(to).is_ok_and(|there| there == text) {
        return;
    }
    fs::create_dir_all(to.parent().expect("files are in directories")).expect("it can be made");
    fs::write(to, text).expect("it can be written");
}
