//! The entry point of the `netnode` binary. All logic is in the library crate.

use std::process::ExitCode;

fn main() -> ExitCode {
    netnode::main_with_version(std::env::args_os(), netnode_version::version!())
}
