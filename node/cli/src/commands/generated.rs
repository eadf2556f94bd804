//! Shell completions and manual pages, generated from the command line.

use std::{fs, path::Path};

use clap::CommandFactory;
use clap_complete::Shell;

use crate::{Io, args::Args, failure::Failure};

const NAME: &str = "netdbctl";

pub(super) fn completions(io: &mut Io<'_>, shell: Shell) -> Result<(), Failure> {
    // Generate into a buffer, because the generator panics on write errors.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), NAME, &mut script);
    Ok(io.out.write_all(&script)?)
}

/// Writes a man page for each command to `dir`.
pub(super) fn man(io: &mut Io<'_>, dir: &Path) -> Result<(), Failure> {
    let failed = |error| {
        Failure::Failed(format!("failed to write the man pages to {}: {error}", dir.display()))
    };
    fs::create_dir_all(dir).map_err(failed)?;
    let command = Args::command().disable_help_subcommand(true);
    clap_mangen::generate_to(command, dir).map_err(failed)?;
    Ok(writeln!(io.out, "wrote the man pages to {}", dir.display())?)
}
