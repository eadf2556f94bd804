//! Shell completions and manual pages, generated from the command line.

use std::{fs, path::Path};

use clap::CommandFactory;
use clap_complete::{Shell, env::Shells};

use crate::{Io, args::Args, completion, failure::Failure};

const NAME: &str = "netdbctl";

pub(super) fn completions(io: &mut Io<'_>, shell: Shell) -> Result<(), Failure> {
    let shells = Shells::builtins();
    let unknown = || Failure::Failed(format!("completion is not available for {shell}"));
    let completer = shells.completer(&shell.to_string()).ok_or_else(unknown)?;
    completer.write_registration(completion::VARIABLE, NAME, NAME, NAME, io.out)?;
    Ok(io.out.write_all(if shell == Shell::Bash {
        completion::BASH_GUARD.as_bytes()
    } else {
        &[]
    })?)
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
