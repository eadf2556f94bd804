//! Checks which workspace crates may depend on which, and that the sans-IO core crates depend on no I/O crate.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    process::Command,
};

use serde_json::Value;

use crate::tree::{self, files, root};

/// The workspace packages that each package may have as normal or build dependencies. Unlisted packages may have none.
const ALLOWED: &[(&str, &[&str])] = &[
    ("netdb-gossip-core", &[]),
    ("netdb-gossip", &["netdb-gossip-core"]),
    ("netdb-core", &["netdb-gossip-core"]),
    ("netdb-embedded", &["netdb-core", "netdb-gossip", "netdb-gossip-core"]),
    ("netnode-fix", &[]),
    ("netnode-values", &[]),
    ("netnode-plan", &["netdb-core", "netdb-gossip-core", "netnode-fix", "netnode-values"]),
    (
        "netdb-sim",
        &["netdb-core", "netdb-gossip-core", "netnode-api", "netnode-lifecycle", "netnode-plan"],
    ),
    ("netnode-tunnel-control", &[]),
    // The tunnel must stay small, and independent of the daemon that starts it.
    ("netnode-tunnel", &["netnode-tunnel-control"]),
    ("netnode-kernel", &["netnode-plan", "netnode-tunnel-control"]),
    // The DNS server needs no tables, because its caller supplies all names.
    ("netnode-dns", &["netnode-values"]),
    ("netnode-api", &["netnode-fix", "netnode-values"]),
    ("netnode-version", &[]),
    ("netnode-lifecycle", &["netnode-api"]),
    ("netnode-cli", &["netnode-api", "netnode-lifecycle", "netnode-version"]),
    ("netnode-cni", &["netnode-api"]),
    ("netnode-runtime", &["netnode-api"]),
    ("netnode-docker", &["netnode-api", "netnode-lifecycle", "netnode-runtime"]),
    (
        "netnode",
        &[
            "netdb-embedded",
            "netnode-api",
            "netnode-dns",
            "netnode-docker",
            "netnode-kernel",
            "netnode-lifecycle",
            "netnode-plan",
            "netnode-runtime",
            "netnode-version",
        ],
    ),
    // The test harness runs the binaries as black boxes, so it may link only the API client.
    ("netdb-tests", &["netnode-api"]),
    // The fuzz crate may depend on many crates, because its targets cover every entry point for untrusted input.
    (
        "netdb-fuzz",
        &[
            "netdb-core",
            "netdb-embedded",
            "netdb-gossip",
            "netdb-gossip-core",
            "netnode",
            "netnode-api",
            "netnode-dns",
            "netnode-plan",
        ],
    ),
    ("xtask", &["netdb-tests", "netnode-api"]),
    ("netdb-microbench", &[]),
    (
        "xtask-bench",
        &[
            "netdb-core",
            "netdb-gossip",
            "netdb-gossip-core",
            "netdb-tests",
            "netnode-api",
            "netnode-plan",
            "xtask",
        ],
    ),
];

/// The sans-IO crates, which use no sockets, threads, clocks or sources of randomness.
const CORES: &[&str] =
    &["netdb-gossip-core", "netdb-core", "netnode-fix", "netnode-values", "netnode-plan"];
/// Crates that a core must not depend on, even transitively.
const NOT_IN_A_CORE: &[&str] = &["tokio", "mio", "socket2", "getrandom", "nix", "rustix"];
/// Daemon dependencies, which an API client must not have to build.
const NOT_IN_THE_API: &[&str] =
    &["axum", "chacha20poly1305", "foca", "redb", "snow", "tracing-subscriber", "x25519-dalek"];
/// The only package that may contain unsafe code, or link C code.
const TUNNEL: &str = "netnode-tunnel";
/// The most packages that an embedder of the library has to build, including our own.
const MAX_LIBRARY_PACKAGES: usize = 75;

struct Package {
    name: String,
    /// Relative to the workspace root.
    folder: String,
    /// The names of the package's normal and build dependencies, both workspace and third-party crates.
    uses: Vec<String>,
}

pub(crate) struct Workspace(Vec<Package>);

impl Workspace {
    pub(crate) fn read() -> Self {
        let text = cargo(&["metadata", "--no-deps", "--format-version", "1"]);
        let metadata: Value = serde_json::from_str(&text).expect("metadata is JSON");
        Self(metadata["packages"].as_array().unwrap().iter().map(package).collect())
    }

    /// The packages' names by their folders.
    pub(crate) fn folders(&self) -> BTreeMap<String, String> {
        self.0.iter().map(|package| (package.folder.clone(), package.name.clone())).collect()
    }

    fn has(&self, name: &str) -> bool {
        self.0.iter().any(|package| package.name == name)
    }
}

fn package(value: &Value) -> Package {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let manifest = text(&value["manifest_path"]);
    let folder = manifest
        .strip_prefix(&format!("{}/", root().display()))
        .and_then(|path| path.strip_suffix("/Cargo.toml"))
        .expect("every member lies in a folder of the tree");
    let uses = value["dependencies"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|dependency| dependency["kind"] != "dev")
        .map(|dependency| text(&dependency["name"]))
        .collect();
    Package { name: text(&value["name"]), folder: folder.to_owned(), uses }
}

pub(crate) fn cargo(args: &[&str]) -> String {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo).args(args).current_dir(root()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "cargo {}: {errors}", args.join(" "));
    String::from_utf8(output.stdout).unwrap()
}

/// Every crate that a package is linked with, by name.
fn linked(package: &str) -> Vec<String> {
    let tree = ["tree", "--edges", "normal", "--prefix", "none", "--package", package];
    cargo(&tree)
        .lines()
        .filter_map(|line| line.split_whitespace().next().map(str::to_owned))
        .collect()
}

#[test]
fn packages_depend_only_on_allowed_packages() {
    let workspace = Workspace::read();
    let mut offences = Vec::new();
    for package in &workspace.0 {
        let Some((_, allowed)) = ALLOWED.iter().find(|(name, _)| *name == package.name) else {
            offences.push(format!("{}: say in {} what it may use", package.name, file!()));
            continue;
        };
        for used in package.uses.iter().filter(|used| workspace.has(used)) {
            if !allowed.contains(&used.as_str()) {
                offences.push(format!("{} must not depend on {used}", package.name));
            }
        }
    }
    tree::none(&offences);
}

#[test]
fn sans_io_core_crates_depend_on_no_io_or_os_crates() {
    let mut offences = Vec::new();
    for core in CORES {
        for name in linked(core) {
            if NOT_IN_A_CORE.contains(&name.as_str()) {
                offences.push(format!("{core} is linked with {name}: `cargo tree -i {name}`"));
            }
        }
    }
    tree::none(&offences);
}

#[test]
fn sans_io_core_crates_are_no_std() {
    let workspace = Workspace::read();
    // `netnode-lifecycle` links I/O crates through the API's client, of which it uses only the types.
    for core in CORES.iter().chain(&["netnode-lifecycle"]) {
        let package = workspace.0.iter().find(|package| package.name == *core).unwrap();
        let top = fs::read_to_string(root().join(&package.folder).join("src/lib.rs")).unwrap();
        assert!(top.lines().any(|line| line == "#![no_std]"), "{core} lacks #![no_std]");
    }
}

#[test]
fn the_api_crate_links_no_daemon_dependencies() {
    let offences: Vec<String> = linked("netnode-api")
        .into_iter()
        .filter(|name| NOT_IN_THE_API.contains(&name.as_str()) || name.starts_with("netdb"))
        .map(|name| format!("netnode-api is linked with {name}"))
        .collect();
    tree::none(&offences);
}

#[test]
fn the_embedded_library_stays_within_its_dependency_limit() {
    let tree = cargo(&["tree", "--edges=normal", "--prefix=none", "--package=netdb-embedded"]);
    let packages: BTreeSet<_> = tree.lines().map(|line| line.trim_end_matches(" (*)")).collect();
    assert!(packages.len() <= MAX_LIBRARY_PACKAGES, "{} packages: {packages:#?}", packages.len());
}

/// A nested `clippy.toml` would replace the root file entirely, which silently disables the root's bans.
#[test]
fn there_is_one_clippy_configuration() {
    let nested: Vec<String> = files(&["toml"])
        .into_iter()
        .filter(|file| file.stem() == "clippy" && file.path != "clippy.toml")
        .map(|file| format!("{}: move it to the root's clippy.toml", file.path))
        .collect();
    tree::none(&nested);
}

/// A package that doesn't inherit the workspace's lints would silently escape all of them.
#[test]
fn every_package_inherits_the_workspace_lints() {
    let mut offences = Vec::new();
    for package in Workspace::read().0.iter().filter(|package| package.name != TUNNEL) {
        let path = format!("{}/Cargo.toml", package.folder);
        if !fs::read_to_string(root().join(&path)).unwrap().contains("[lints]\nworkspace = true\n")
        {
            offences.push(format!("{path}: lacks `[lints]` with `workspace = true`"));
        }
    }
    tree::none(&offences);
}

/// Cargo can't override a single inherited lint, so the tunnel has a copy of the list.
#[test]
fn the_tunnel_differs_from_the_workspace_lints_only_in_permitting_unsafe_code() {
    let read =
        |path| fs::read_to_string(root().join(path)).unwrap().parse::<toml::Table>().unwrap();
    let mut expected = read("Cargo.toml")["workspace"]["lints"].clone();
    expected["rust"]["unsafe_code"] = "deny".into();
    assert_eq!(read("node/tunnel/Cargo.toml")["lints"], expected);
}

/// `deny.toml` permits ring and second versions of crates below gotatun.
#[test]
fn only_the_tunnel_depends_on_gotatun() {
    let users = cargo(&["tree", "--workspace", "--prefix=none", "--invert=gotatun"]);
    let users: Vec<_> = users.lines().filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(users, ["gotatun", TUNNEL]);
}
