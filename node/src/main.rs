//! The entry point of the `netnode` binary. All logic is in the library crate.

use std::process::ExitCode;

fn main() -> ExitCode {
    netnode::main(std::env::args_os())
}
