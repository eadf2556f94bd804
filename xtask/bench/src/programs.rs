//! Selects the programs that a benchmark measures. By default these are the programs that `cargo xtask dist` packages.

use std::{path::PathBuf, time::Instant};

use anyhow::Result;
use clap::Args;
use netdb_tests::binaries::Binaries;
use xtask::{
    dist,
    shell::{Shell, root},
};

#[derive(Args, Clone, Default)]
pub(super) struct Programs {
    /// Measure netnode and netdbctl in this directory (absolute, or from the root of the tree) instead of building the
    /// shipped programs
    #[arg(long = "programs", value_name = "DIR")]
    pub(super) given: Option<PathBuf>,
}

impl Programs {
    /// Builds the shipped programs, unless a directory was given.
    pub(super) fn build(&self) -> Result<Binaries> {
        if self.given.is_some() {
            return self.binaries();
        }
        eprintln!("Building the shipped programs.");
        dist::build(&build_shell())
    }

    pub(super) fn binaries(&self) -> Result<Binaries> {
        Binaries::within(&self.directory())
    }

    pub(super) fn directory(&self) -> PathBuf {
        self.given.as_ref().map_or_else(dist::build_directory, |given| root().join(given))
    }
}

/// A shell with enough time for any first build, which keeps standard output free for results.
pub(super) fn build_shell() -> Shell {
    Shell::new("bench", Instant::now() + dist::BUILD_LIMIT, false).aside()
}
