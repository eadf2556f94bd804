//! Reports tests that this machine can't run, so that `cargo xtask test` lists them as skipped rather than passed.

use std::{env, fs::OpenOptions, io::Write};

/// The environment variable with the path of the file in which skipped tests are listed for `cargo xtask`.
const SKIPS_FILE_ENV: &str = "NETDB_SKIPS";

/// The environment variable that makes every skipped test a failure.
const FORBID_SKIPS_ENV: &str = "NETDB_SKIPS_NOTHING";

/// The prefix that marks a skipped test as covered by `cargo xtask`'s `vm` lane, which runs it in a virtual machine
/// instead.
pub const LEFT_TO_VM: &str = "left to the lane vm: ";

/// Reports that `what` is skipped because it needs a different kernel. The `vm` test lane runs it on that kernel.
pub fn left_to_vm(what: &str, why: &str) {
    left_out(&format!("{LEFT_TO_VM}{what}"), why);
}

/// Reports that `what` was skipped, and why. Outside a lane the report goes to standard error.
///
/// # Panics
/// If `$NETDB_SKIPS_NOTHING` forbids skipped tests.
pub fn left_out(what: &str, why: &str) {
    assert!(
        env::var_os(FORBID_SKIPS_ENV).is_none(),
        "nothing may be left out here, but {what}: {why}"
    );
    let told = env::var_os(SKIPS_FILE_ENV).is_some_and(|path| {
        let file = OpenOptions::new().append(true).create(true).open(path);
        // Append the line in a single write, so that reports from tests running in parallel don't interleave.
        file.and_then(|mut file| file.write_all(format!("{what}: {why}\n").as_bytes())).is_ok()
    });
    if !told {
        eprintln!("LEFT OUT: {what}: {why}");
    }
}
