//! The lanes that package the libraries and use them from outside the workspace. They must never publish anything.
//!
//! The outside program is the example in the library's README, with the dependencies that the README lists.

mod lowest;
mod registry;

use std::{fmt::Write as _, fs, path::Path, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use netdb_tests::{address::Addresses, binaries::Binaries, cluster::Cluster};
use tempfile::TempDir;

use super::{Lane, Size, Verdict, inputs};
use crate::shell::{Shell, cargo, output, root, target_dir};

pub(super) const CRATES: Lane = Lane {
    name: "crates",
    size: Size::Ci,
    about: "`cargo package` accepts the libraries, and each archive has its README and licences",
    inputs: inputs::WHOLE_TREE,
    limit: Duration::from_mins(5),
    run: |shell| package_into(shell, TempDir::new()?.path()).map(|()| Verdict::Passed),
};

pub(super) const LANE: Lane = Lane {
    name: "library",
    size: Size::Long,
    about: "the library works from packages, git and a path, and with its lowest dependencies; `cargo install --git` works",
    inputs: &[
        inputs::PROGRAMS,
        inputs::OTHER_TESTS,
        inputs::DAEMON_TESTS,
        inputs::MANUAL,
        inputs::Input::LastCommit,
    ],
    limit: Duration::from_mins(40),
    run: |shell| {
        use_packages(shell)?;
        lowest::check(shell)?;
        // Cargo clones this URL, so it tests the last commit without any uncommitted changes.
        let url = format!("file://{}", root().display());
        let from_git = program(Some(&format!("git = '{url}'")), "")?;
        shell.run(within(&from_git, &mut cargo(["run"])))?;
        registry::check(shell, &url)?;
        let from_path =
            program(Some(&format!("path = '{}/netdb/embedded'", root().display())), "")?;
        shell.run(within(&from_path, &mut cargo(["run"])))?;
        install(shell, &url)?;
        Ok(Verdict::Passed)
    },
};

const PUBLISHED: [&str; 4] = ["netdb-gossip-core", "netdb-gossip", "netdb-core", "netdb-embedded"];
const README: &str = "netdb/embedded/README.md";

/// Builds and runs the README's example program against the packaged library crates. Then checks that the crates and
/// their tests compile.
fn use_packages(shell: &Shell) -> Result<()> {
    let program = program(None, &workspace_tables()?)?;
    package_into(shell, program.path())?;
    shell.run(within(&program, &mut cargo(["run"])))?;
    shell.run(within(&program, &mut cargo(["check", "--workspace", "--all-targets"])))
}

/// The TOML tables of a workspace in which the unpacked libraries depend on each other.
fn workspace_tables() -> Result<String> {
    let mut tables =
        format!("[workspace]\nresolver = '3'\nmembers = {PUBLISHED:?}\n[patch.crates-io]\n");
    for name in PUBLISHED {
        writeln!(tables, "{name}.path = '{name}'")?;
    }
    Ok(tables)
}

/// Packages the libraries without building them, and unpacks each archive into `folder/NAME`.
fn package_into(shell: &Shell, folder: &Path) -> Result<()> {
    let mut package = cargo(["package", "--no-verify", "--allow-dirty", "--locked"]);
    shell.run(package.args(PUBLISHED.map(|name| format!("--package={name}"))))?;
    for name in PUBLISHED {
        let archive = format!("package/{name}-{}.crate", env!("CARGO_PKG_VERSION"));
        let unpacked = folder.join(name);
        fs::create_dir(&unpacked)?;
        // Use `--touch`: archived files have a fixed date, so Cargo would otherwise reuse the build of an older
        // archive.
        let mut tar = Command::new("tar");
        tar.args(["--touch", "--strip-components=1", "-xf"]).arg(target_dir().join(archive));
        shell.run(tar.arg("-C").arg(&unpacked))?;
        ensure!(unpacked.join("README.md").is_file(), "{name} has no README.md");
        for licence in ["LICENSE-APACHE", "LICENSE-MIT"] {
            ensure!(
                fs::read(unpacked.join(licence)).ok() == Some(fs::read(root().join(licence))?),
                "{name} lacks the text of {licence}: add a symbolic link to the file in the repository's root"
            );
        }
    }
    Ok(())
}

/// Creates a temporary Cargo package from the README's example, and appends the TOML text `tables` to its manifest. If
/// `source` is set, the package takes `netdb-embedded` from there instead of from the registry.
fn program(source: Option<&str>, tables: &str) -> Result<TempDir> {
    let readme = fs::read_to_string(root().join(README))?;
    let mut manifest = "[package]\nname = 'embedder'\nedition = '2024'\n".to_owned();
    for line in first_block(&readme, "toml")?.lines() {
        match source.filter(|_| line.starts_with("netdb-embedded")) {
            Some(source) => {
                writeln!(manifest, "netdb-embedded = {{ features = ['json'], {source} }}")?;
            }
            None => writeln!(manifest, "{line}")?,
        }
    }
    let folder = TempDir::new()?;
    fs::write(folder.path().join("Cargo.toml"), manifest + tables)?;
    fs::create_dir(folder.path().join("src"))?;
    fs::write(folder.path().join("src/main.rs"), first_block(&readme, "rust")?)?;
    Ok(folder)
}

fn first_block<'a>(readme: &'a str, language: &str) -> Result<&'a str> {
    let rest = readme.split_once(&format!("```{language}\n"));
    let block = rest.and_then(|(_, rest)| rest.split_once("```"));
    Ok(block.with_context(|| format!("{README} has no {language} block"))?.0)
}

/// Installs the daemon, its tunnel and its client from git, and writes and reads a row.
fn install(shell: &Shell, url: &str) -> Result<()> {
    let profile = if shell.long() { "--profile=release" } else { "--profile=dev" };
    // Clean first, because with a shared target directory `cargo install --git` would reuse the build of an earlier
    // commit.
    shell.run(outside(&mut cargo(["clean", "--workspace", profile])))?;
    let prefix = TempDir::new()?;
    let mut install = cargo(["install", "--locked", "--git", url]);
    install
        .args(["netnode", "netnode-cli", "netnode-tunnel"])
        .arg("--root")
        .arg(prefix.path())
        .arg(profile);
    shell.run(outside(&mut install))?;
    ensure_built_from_head(&prefix.path().join("bin/netnode"))?;
    let binaries = Binaries::within(&prefix.path().join("bin"))?;
    tokio::runtime::Runtime::new().context("starting a runtime")?.block_on(async {
        let mut cluster = Cluster::found(binaries, Addresses::apart(), &[]).await?;
        cluster.attach("shop", &[0]).await?;
        let node = cluster.nodes.first_mut().context("the cluster has no node")?;
        node.netdbctl(&["table", "upsert", "shop", "prices", "apple", "40"]).await?.succeeded()?;
        let row = node.netdbctl(&["table", "get", "shop", "prices", "apple", "--value"]).await?;
        ensure!(row.stdout.trim() == "40", "the row was not read back: {}", row.describe());
        node.terminate().await
    })
}

fn ensure_built_from_head(program: &Path) -> Result<()> {
    let head =
        output(Command::new("git").args(["rev-parse", "--short=7", "HEAD"]).current_dir(root()))?;
    let version = output(Command::new(program).arg("--version"))?;
    let (head, version) = (head.trim(), version.trim());
    ensure!(
        version.contains(head),
        "cargo installed {version} instead of commit {head}: delete target/library and run the lane again"
    );
    Ok(())
}

fn within<'a>(program: &TempDir, cargo: &'a mut Command) -> &'a mut Command {
    outside(cargo).arg("--manifest-path").arg(program.path().join("Cargo.toml"))
}

/// Makes cargo ignore this repository's compiler flags, and use the lane's target directory.
fn outside(cargo: &mut Command) -> &mut Command {
    cargo
        .env("RUSTFLAGS", "")
        .env("CARGO_PROFILE_DEV_DEBUG", "false")
        .env("CARGO_INCREMENTAL", "0");
    cargo.arg("--target-dir").arg(target_dir().join("library"))
}
