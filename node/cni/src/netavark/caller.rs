//! Finds out what Podman doesn't tell a plugin, from the Podman process that the plugin works for.

use std::{fs, os::unix::process::parent_id};

/// Whether the parent's command line has this argument. For `create`, Podman 5 is the parent.
pub(super) fn has_argument(argument: &str) -> bool {
    arguments(parent_id()).iter().any(|word| word == argument)
}

fn arguments(process: u32) -> Vec<String> {
    let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&line).split_terminator('\0').skip(1).map(str::to_owned).collect()
}
