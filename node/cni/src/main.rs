//! `netnode-cni` attaches containers to netnode networks. It acts as a CNI plugin (containerd, Kubernetes,
//! Podman 4, Nomad) or, depending on its arguments, as a netavark plugin (Podman 5).
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `attach` | attaching and detaching through the control API |
//! | `cni` | the CNI protocol |
//! | `failure` | errors and their CNI codes |
//! | `names` | endpoint names and keys |
//! | `netavark` | the netavark plugin protocol |
//! | `ports` | published ports |
//! | `startup` | waiting for a daemon that is starting or restarting |
//!
//! The process handles one call and keeps no state. Only the daemon may change the kernel or netnode's files.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)
)]

mod attach;
mod cni;
mod failure;
mod names;
mod netavark;
mod ports;
mod startup;

use std::{
    env,
    io::{self, Read, Write},
    process::ExitCode,
};

use failure::{Failure, Kind};
use serde_json::Value;

/// The maximum size of a configuration, in bytes. Runtimes send a few hundred.
const MAX_INPUT: u64 = 4 << 20;

const USAGE: &str = "\
netnode-cni attaches containers to netnode networks. Container runtimes run it for you.
As a CNI plugin, it is installed in /opt/cni/bin or /usr/lib/cni and reads the variable CNI_COMMAND.
As a netavark plugin, it takes the arguments info, create, setup NETNS or teardown NETNS.";

const ROOTLESS_HINT: &str =
    "netnode does not support rootless containers; run the container engine as root";

/// The JSON to print on success or failure.
type Response = Result<Option<Value>, Value>;

fn main() -> ExitCode {
    let arguments: Vec<String> =
        env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let variable = |name: &str| env::var(name).ok();
    let answer = match (words.as_slice(), variable("CNI_COMMAND")) {
        ([], Some(_)) => cni::handle(&variable, input()),
        (["info" | "create" | "setup" | "teardown", ..], _) => netavark::handle(&words, input),
        _ => {
            // A failure to write to standard error cannot be reported.
            let _ = writeln!(io::stderr(), "{USAGE}");
            return ExitCode::from(2);
        }
    };
    let (output, code) = match answer {
        Ok(output) => (output, ExitCode::SUCCESS),
        Err(error) => (Some(error), ExitCode::FAILURE),
    };
    match output.map_or(Ok(()), |output| writeln!(io::stdout(), "{output}")) {
        Ok(()) => code,
        Err(_) => ExitCode::FAILURE,
    }
}

/// The configuration, which comes on standard input.
fn input() -> Result<Vec<u8>, Failure> {
    let mut input = Vec::new();
    let read = io::stdin().lock().take(MAX_INPUT + 1).read_to_end(&mut input);
    read.map_err(|error| {
        Failure::new(Kind::Io, format!("failed to read standard input: {error}"))
    })?;
    if input.len() as u64 > MAX_INPUT {
        let what = format!("the network configuration is larger than {} MiB", MAX_INPUT >> 20);
        return Err(Failure::new(Kind::Config, what));
    }
    Ok(input)
}

/// Runs a call to netnode on a new single-threaded runtime.
fn block_on<T>(future: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let done = runtime.map_err(|error| Failure::new(Kind::Io, error))?.block_on(future);
    done.map_err(|failure| if is_rootless() { failure.with_hint(ROOTLESS_HINT) } else { failure })
}

/// Whether the caller is rootless Podman, or runs under `rootlesskit`, as rootless containerd does.
fn is_rootless() -> bool {
    env::var_os("_CONTAINERS_ROOTLESS_UID").is_some_and(|uid| uid != "0")
        || env::var_os("ROOTLESSKIT_STATE_DIR").is_some()
}
