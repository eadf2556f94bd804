//! `netnode-tunnel` runs WireGuard on a TUN device, for hosts whose kernel lacks the module.
//!
//! The daemon starts this process and configures it through `control`. The process must never depend on the daemon
//! afterwards, and it exits when its link is deleted. `docs/internals/tunnel.md` explains the design.

mod control;
mod device;
mod offload;
mod peer;
mod peers;
mod process;
mod support;
mod tunnel;
mod udp;

use std::{
    env,
    io::{self, Write},
    process::ExitCode,
};

use netnode_tunnel_control::PROGRAM;

use crate::{control::Control, tunnel::Tunnel};

fn main() -> ExitCode {
    let argument = env::args_os().nth(1).unwrap_or_default();
    if argument == "--version" {
        let _ = writeln!(io::stdout(), "{PROGRAM} {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    if argument != "serve" {
        let _ = writeln!(
            io::stderr(),
            "{PROGRAM} is not meant to be run by hand; netnode starts it if the kernel lacks WireGuard"
        );
        return ExitCode::from(2);
    }
    match serve() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{PROGRAM}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve() -> io::Result<()> {
    let parent = process::isolate()?;
    let (mut control, mut tunnel) = Control::start(parent, Tunnel::open)?;
    tunnel.run(&mut control)
}
