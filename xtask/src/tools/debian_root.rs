//! The files of a Debian 13: tests run its container engines, which are newer than those of this machine.

use std::{
    env,
    fs::{self, File},
    path::PathBuf,
    process::Command,
};

use anyhow::{Context, Result};
use netdb_tests::engines::DEBIAN_13;

use super::{Tool, apt, said, try_install};
use crate::shell::Shell;

/// The folder that they are kept in, for every clone on this machine.
const FOLDER: &str = "/var/tmp/netdb-debian-13";
/// The file in there that is written last, with what was installed.
const RECORD: &str = "netdb-packages";
const PACKAGES: &str = "aardvark-dns,busybox-static,conmon,containerd,crun,curl,docker-cli,docker-compose,docker.io,\
                        iproute2,iptables,netavark,nftables,podman,runc,tini,util-linux";
const TOOLS: [Tool; 3] = [
    ("mmdebstrap", "mmdebstrap"),
    ("unshare", "util-linux"),
    ("/usr/share/keyrings/debian-archive-keyring.gpg", "debian-archive-keyring"),
];
/// The longest time for it, in seconds: a silent mirror must not use up a lane's time.
const LIMIT_S: &str = "240";

/// The folder that `$NETDB_DEBIAN_13` names, or one that the first call fills from the mirror of apt.
pub(crate) fn files(shell: &Shell) -> Result<PathBuf> {
    if let Some(named) = env::var_os(DEBIAN_13) {
        return Ok(named.into());
    }
    let folder = PathBuf::from(FOLDER);
    let lock = File::create(folder.with_extension("lock")).context("locking it")?;
    lock.lock()?;
    let record = folder.join(RECORD);
    if fs::read_to_string(&record).is_ok_and(|packages| packages == PACKAGES) {
        return Ok(folder);
    }
    println!("making the files of a Debian 13 in {FOLDER}, once: 600 MB, and about a minute");
    try_install(shell, &TOOLS);
    if folder.exists() {
        fs::remove_dir_all(&folder).context("removing an unfinished one")?;
    }
    // What it mounts in there goes with it, also after a crash.
    let mut make = Command::new("unshare");
    make.args(["--mount", "timeout", "--kill-after=10", LIMIT_S, "mmdebstrap"]);
    make.args(["--mode=root", "--variant=essential", "--include", PACKAGES, "trixie", FOLDER]);
    shell.run(make.arg(mirror()))?;
    fs::write(record, PACKAGES)?;
    Ok(folder)
}

/// The mirror that apt uses on this machine, if it is one of Debian.
fn mirror() -> String {
    let mut targets = apt(&["indextargets", "--format", "$(REPO_URI)"]);
    targets.args(["Created-By: Packages", "Origin: Debian", "Label: Debian"]);
    let told = said(&mut targets).unwrap_or_default();
    told.lines().next().unwrap_or("http://deb.debian.org/debian").to_owned()
}
