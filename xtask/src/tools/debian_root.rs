//! The files of newer Debians: tests run their container engines, which are newer than those of this machine.

use std::{
    env,
    fs::{self, File},
    path::PathBuf,
    process::Command,
};

use anyhow::{Context, Result};
use netdb_tests::engines::Debian;

use super::{Tool, apt, said, try_install};
use crate::shell::Shell;

/// The file in their folder that is written last, with what was installed.
const RECORD: &str = "netdb-packages";
const OF_13: &str = "aardvark-dns,busybox-static,conmon,containerd,crun,curl,docker-cli,docker-compose,docker.io,\
                     iproute2,iptables,netavark,nftables,podman,runc,tini,util-linux";
const OF_14: &str = "busybox-static,containerd,curl,docker-cli,docker-compose,docker.io,iproute2,iptables,nftables,runc,\
                     tini,util-linux";
const TOOLS: [Tool; 4] = [
    ("mmdebstrap", "mmdebstrap"),
    ("debootstrap", "debootstrap"),
    ("unshare", "util-linux"),
    ("/usr/share/keyrings/debian-archive-keyring.gpg", "debian-archive-keyring"),
];
/// The longest time for one, in seconds: a silent mirror must not use up a lane's time.
const LIMIT_S: &str = "300";

/// The folder that the release's variable names, or one for every clone on this machine, which the first call fills from
/// the mirror of apt.
pub(crate) fn files(shell: &Shell, debian: Debian) -> Result<PathBuf> {
    if let Some(named) = env::var_os(debian.variable()) {
        return Ok(named.into());
    }
    let folder = PathBuf::from(format!("/var/tmp/netdb-debian-{}", debian.number()));
    let lock = File::create(folder.with_extension("lock")).context("locking it")?;
    lock.lock()?;
    let (packages, tool, suite, script): (_, &[&str], _, _) = match debian {
        Debian::Trixie => {
            (OF_13, &["mmdebstrap", "--mode=root", "--variant=essential"], "trixie", None)
        }
        // Its index is valid for a week. debootstrap checks the signature alone, so a snapshot of the archive will do. Older
        // versions lack a script for this release, and that of sid is the same.
        Debian::Forky => (OF_14, &["debootstrap", "--variant=minbase"], "forky", Some("sid")),
    };
    let record = folder.join(RECORD);
    if fs::read_to_string(&record).is_ok_and(|installed| installed == packages) {
        return Ok(folder);
    }
    println!(
        "making the files of a newer Debian in {}, once: 700 MB, a minute or two",
        folder.display()
    );
    try_install(shell, &TOOLS);
    if folder.exists() {
        fs::remove_dir_all(&folder).context("removing an unfinished one")?;
    }
    // What it mounts in there goes with it, also after a crash.
    let mut make = Command::new("unshare");
    make.args(["--mount", "timeout", "--kill-after=10", LIMIT_S]).args(tool);
    make.arg(format!("--include={packages}")).arg(suite).arg(&folder);
    shell.run(make.arg(mirror()).args(script))?;
    fs::write(record, packages)?;
    Ok(folder)
}

/// The mirror that apt uses on this machine, if it is one of Debian.
fn mirror() -> String {
    let mut targets = apt(&["indextargets", "--format", "$(REPO_URI)"]);
    targets.args(["Created-By: Packages", "Origin: Debian", "Label: Debian"]);
    let told = said(&mut targets).unwrap_or_default();
    told.lines().next().unwrap_or("http://deb.debian.org/debian").to_owned()
}
