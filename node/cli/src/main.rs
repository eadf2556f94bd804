//! The entry point of `netdbctl`, which runs the library with the process's arguments and standard streams.

use std::{io, process::ExitCode};

use netnode_cli::{Io, run_with_version};

fn main() -> ExitCode {
    netnode_cli::completion::complete_if_asked();
    let (mut out, mut err) = (io::stdout().lock(), io::stderr().lock());
    let mut input = io::stdin().lock();
    let terminal = netnode_cli::terminal::Terminal::detect();
    let mut io = Io { out: &mut out, err: &mut err, input: &mut input, terminal };
    // A separate worker drives the connection while this thread blocks on standard input.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    match runtime {
        Ok(runtime) => {
            let run = run_with_version(std::env::args_os(), netnode_version::version!(), &mut io);
            ExitCode::from(runtime.block_on(run))
        }
        Err(error) => {
            // A failure to write to standard error cannot be reported.
            let _ = writeln!(io.err, "netdbctl: error: failed to start the async runtime: {error}");
            ExitCode::FAILURE
        }
    }
}
