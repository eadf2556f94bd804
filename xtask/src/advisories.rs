//! The advisory database for `cargo deny`: fetched from the network, or taken from a local copy.
//!
//! The check must never pass without a database.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail};

use crate::shell::{Shell, cargo, root};

/// The directory in which cargo-deny 0.20 expects the advisory database: the `db-path` from `deny.toml`, plus a name
/// derived from the database's URL.
const DATABASE: &str = "target/advisory-dbs/advisory-db-3157b0e258782691";
/// The Git origin to set on a local copy of the database, because cargo-deny checks it.
const UPSTREAM: &str = "https://github.com/RustSec/advisory-db";
/// The environment variable with a directory of `RustSec`'s data (`crates/`, `rust/`), for machines
/// without a network.
const COPY: &str = "NETDB_ADVISORY_DB";
/// The default location of the local copy, next to the repository.
const COPY_BESIDE: &str = "../shared/advisory-db";

/// Runs `cargo deny check` with the newest database available.
pub(crate) fn check(shell: &Shell) -> Result<()> {
    if shell.run(&mut cargo(["deny", "fetch", "db"])).is_ok() {
        return shell.run(&mut cargo(["deny", "check"]));
    }
    let Some(copy) = local_copy() else {
        bail!(
            "the advisory database can't be fetched, and there is no copy at {COPY_BESIDE} or \
             where ${COPY} points: advisories were NOT checked"
        );
    };
    println!("not fetched: using the copy of the advisory database at {}", copy.display());
    install(shell, &copy).context("making a database of the local copy")?;
    // cargo-deny needs every package downloaded, including those for platforms that have not been built.
    shell.run(&mut cargo(["fetch", "--locked"]))?;
    shell.run(&mut cargo(["deny", "--offline", "check"]))
}

fn local_copy() -> Option<PathBuf> {
    let named = env::var_os(COPY).map_or_else(|| root().join(COPY_BESIDE), PathBuf::from);
    named.join("crates").is_dir().then_some(named)
}

/// cargo-deny expects a git repository with a known origin and the time of its last fetch.
fn install(shell: &Shell, copy: &Path) -> Result<()> {
    let database = root().join(DATABASE);
    if database.exists() {
        fs::remove_dir_all(&database)?;
    }
    fs::create_dir_all(&database)?;
    shell.run(Command::new("cp").arg("-R").arg(copy.join(".")).arg(&database))?;
    let git = |args: &[&str]| {
        let identity = ["-c", "user.name=xtask", "-c", "user.email=xtask@localhost"];
        let mut git = Command::new("git");
        // Git sets these variables when xtask runs from a Git hook. They take precedence over `-C`, and would point at
        // the wrong repository.
        git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
        shell.run(git.arg("-C").arg(&database).args(identity).args(args))
    };
    git(&["init", "--quiet"])?;
    git(&["remote", "add", "origin", UPSTREAM])?;
    git(&["add", "--all"])?;
    git(&["commit", "--quiet", "--no-gpg-sign", "--message", "Local copy"])?;
    fs::write(database.join(".git/FETCH_HEAD"), "")?;
    Ok(())
}
