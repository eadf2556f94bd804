//! Enables huge pages for large simulations, which mostly wait for memory and spend half of that time on address
//! translation.
//!
//! glibc only reads this setting at start-up, so the program re-executes itself with the same arguments.

use std::{env, os::unix::process::CommandExt, process::Command};

/// The minimum number of hosts at which huge pages are worthwhile.
const MIN_HOSTS: usize = 200;
/// The environment variable with the settings of glibc.
const TUNABLES: &str = "GLIBC_TUNABLES";

/// Restarts the program with huge pages if the world is large, unless the user set the tunables of
/// glibc.
pub(super) fn enable_huge_pages(nodes: usize) {
    if !cfg!(all(target_os = "linux", target_env = "gnu")) || nodes < MIN_HOSTS {
        return;
    }
    if let (None, Ok(program)) = (env::var_os(TUNABLES), env::current_exe()) {
        let mut again = Command::new(program);
        again.args(env::args_os().skip(1)).env(TUNABLES, "glibc.malloc.hugetlb=1");
        // `exec` only returns if it failed; the run works with small pages as well.
        let _failed = again.exec();
    }
}
