//! Caddy and Traefik, which the test of the Compose guide runs. Debian doesn't package Traefik, so both come from conda-forge.

use std::{env, path::PathBuf, process::Command};

use anyhow::{Context, Result};
use netdb_tests::engines::PROXIES;

use crate::shell::Shell;

/// The installation that all clones on this machine share.
const PREFIX: &str = "/var/tmp/netdb-proxies";
const PROGRAMS: [&str; 2] = ["caddy", "traefik"];

/// The folder with both programs. They are installed at the first call, unless the variable names a folder.
pub(crate) fn folder(shell: &Shell) -> Result<PathBuf> {
    if let Some(named) = env::var_os(PROXIES) {
        return Ok(named.into());
    }
    let folder = PathBuf::from(PREFIX).join("bin");
    if !PROGRAMS.iter().all(|program| folder.join(program).exists()) {
        let mut create = Command::new("micromamba");
        create.args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix", PREFIX]);
        let advice =
            || format!("install micromamba, or set ${PROXIES} to a folder with both programs");
        shell.run(create.args(PROGRAMS)).with_context(advice)?;
    }
    Ok(folder)
}
