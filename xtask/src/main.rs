//! The entry point of `cargo xtask`. All logic is in the library, which the benchmarks share.

fn main() -> std::process::ExitCode {
    xtask::exit_code(xtask::run())
}
