//! `netdbctl` inspects and manages a running netnode through its control API.
//!
//! This is a library so that tests can run commands without spawning processes. It must access the daemon
//! only through `netnode-api`, never through the state directory or other sockets.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)
)]

pub mod args;
mod commands;
pub mod completion;
mod failure;
mod help;
mod layout;
pub mod terminal;
mod text;

use std::{
    ffi::OsString,
    io::{self, BufRead, Write},
    time::Duration,
};

use clap::{CommandFactory, FromArgMatches};
use netnode_api::client::Client;

use args::{Args, Command, table::Table};
use failure::Failure;
pub use failure::exit;
use terminal::Terminal;

/// The standard streams of a command, which tests can replace.
pub struct Io<'a> {
    /// Standard output, for results.
    pub out: &'a mut dyn Write,
    /// Standard error, for errors, hints and progress.
    pub err: &'a mut dyn Write,
    /// Standard input, for values, rows and prompts.
    pub input: &'a mut dyn BufRead,
    /// Properties of the terminal.
    pub terminal: Terminal,
}

/// Runs one command line and returns its exit code.
pub async fn run(args: impl IntoIterator<Item = OsString>, io: &mut Io<'_>) -> u8 {
    run_with_version(args, env!("CARGO_PKG_VERSION"), io).await
}

/// Like [`run`], with the text that `--version` prints after the program's name.
pub async fn run_with_version(
    args: impl IntoIterator<Item = OsString>,
    version: &'static str,
    io: &mut Io<'_>,
) -> u8 {
    let command = help::groups::with_groups(Args::command()).version(version);
    let matches = command.try_get_matches_from(args::join_prefer_local_value(args));
    let args = match matches.and_then(|matches| Args::from_arg_matches(&matches)) {
        Ok(args) => args,
        Err(error) => return report_clap_error(&refer_to_daemon(error), io),
    };
    io.terminal = io.terminal.with_color(args.color);
    let client = Client::new(&args.socket).with_timeout(Duration::from_secs(args.timeout));
    // A stream may have nothing to write for hours. Other commands must finish their work even without a reader.
    let is_stream = matches!(
        args.command,
        Command::Events { .. }
            | Command::Top { .. }
            | Command::Table { command: Table::Watch { .. } }
    );
    let done = tokio::select! {
        done = commands::run(args.command, &client, io) => done,
        Ok(()) = terminal::output_closed(), if is_stream => Err(Failure::Closed),
    };
    let done = done.and_then(|()| io.out.flush().map_err(Failure::from));
    match done {
        Ok(()) => exit::OK,
        Err(failure) => {
            // If standard error is closed, the exit code still reports the failure.
            let _ = failure.report(io.err, io.terminal);
            failure.code()
        }
    }
}

/// Replaces clap's usage error with a pointer to `netnode`, if the user tried `init` or `join TOKEN` with `netdbctl`.
fn refer_to_daemon(error: clap::Error) -> clap::Error {
    use clap::error::ContextKind::{InvalidArg, InvalidSubcommand};
    let typed = |kind| error.get(kind).map_or_default(ToString::to_string);
    let text = match typed(InvalidSubcommand).as_str() {
        "init" => "to create a cluster, run `netnode init` instead",
        _ if typed(InvalidArg).starts_with("ndb1-") => {
            "to join a cluster, run `netnode join ADDRESS` instead"
        }
        _ => return error,
    };
    clap::Error::raw(error.kind(), format!("{text}\n"))
}

/// Prints clap's help, version or usage error, and returns the exit code.
fn report_clap_error(error: &clap::Error, io: &mut Io<'_>) -> u8 {
    let styled = error.render();
    let (to, color): (&mut dyn Write, bool) = if error.use_stderr() {
        (io.err, io.terminal.err_color)
    } else {
        (io.out, io.terminal.color)
    };
    let written = if color { write!(to, "{}", styled.ansi()) } else { write!(to, "{styled}") };
    match written {
        Err(lost) if lost.kind() != io::ErrorKind::BrokenPipe => exit::FAILED,
        _ if error.use_stderr() => exit::USAGE,
        _ => exit::OK,
    }
}

#[cfg(test)]
mod tests;
