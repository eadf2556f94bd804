//! Locates the programs under test. Building the tests doesn't build these programs; `cargo xtask` does.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

/// The environment variable that overrides the directory of the programs, to test a release build or an
/// installation.
const BINARIES_ENV: &str = "NETDB_BINARIES";

/// The programs under test.
#[derive(Clone, Debug)]
pub struct Binaries {
    /// The daemon.
    pub netnode: PathBuf,
    /// The command-line client.
    pub netdbctl: PathBuf,
}

impl Binaries {
    /// Finds the programs in `$NETDB_BINARIES`, or else in the build directory of the running test.
    pub fn find() -> Result<Self> {
        if let Some(named) = env::var_os(BINARIES_ENV) {
            return Self::within(Path::new(&named));
        }
        Self::within(&build_directory()?)
    }

    /// Uses the programs in the directory of the given netnode binary, without checking that netdbctl exists. This is
    /// for tests in the netnode package, for which Cargo builds only netnode.
    pub fn beside(netnode: &str) -> Self {
        let netnode = PathBuf::from(netnode);
        Self { netdbctl: netnode.with_file_name("netdbctl"), netnode }
    }

    /// Finds the programs in `directory`, and fails if either is missing.
    pub fn within(directory: &Path) -> Result<Self> {
        let program = |name: &str| {
            let path = directory.join(name);
            ensure!(
                path.is_file(),
                "{} is missing: run `cargo build`, or `cargo xtask test`, which does that first",
                path.display()
            );
            Ok(path)
        };
        Ok(Self { netnode: program("netnode")?, netdbctl: program("netdbctl")? })
    }
}

/// The directory in which Cargo has put the programs of the running test's build. The test is somewhere below it.
pub fn build_directory() -> Result<PathBuf> {
    let test = env::current_exe().context("finding this program")?;
    let found = test.ancestors().find(|it| it.join("netnode").is_file()).map(Path::to_owned);
    found.context(
        "netnode is missing: run `cargo build`, or `cargo xtask test`, which does that first",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_binary_error_suggests_cargo_build() {
        let empty = tempfile::tempdir().unwrap();
        let error = Binaries::within(empty.path()).unwrap_err().to_string();
        assert!(error.contains("netnode is missing") && error.contains("cargo build"), "{error}");
    }
}
