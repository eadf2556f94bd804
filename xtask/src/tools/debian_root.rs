//! Bootstraps root file systems of newer Debian releases, so that tests can run their container engines and kernels.

use std::{
    env,
    fs::{self, File},
    path::PathBuf,
    process::Command,
};

use anyhow::{Context, Result};
use netdb_tests::engines::{Debian, SERVERS};

use super::{Tool, apt, said, try_install};
use crate::shell::Shell;

/// The file that lists the installed packages. It is written last, and so marks a complete bootstrap.
const RECORD: &str = "netdb-packages";
const TRIXIE_PACKAGES: &str = "aardvark-dns,busybox-static,conmon,containerd,crun,curl,docker-cli,docker-compose,docker.io,\
                     iproute2,iptables,netavark,nftables,openssh-client,openssh-server,podman,runc,sudo,tini,util-linux";
const FORKY_PACKAGES: &str = "busybox-static,containerd,curl,docker-cli,docker-compose,docker.io,iproute2,iptables,nftables,runc,\
                     tini,util-linux";
const DOCKER_HOST_PACKAGES: &str = "busybox-static,dbus,docker-cli,docker-compose,docker.io,iproute2,iptables,openssh-client,\
                     openssh-server,procps,sudo,systemd";
/// firewalld needs `libpam-systemd` through a virtual package, which debootstrap doesn't resolve.
const FIREWALL_HOST_PACKAGES: &str = "curl,dbus,dnsmasq-base,firewalld,iproute2,iptables,libpam-systemd,nftables,procps,systemd,\
                     systemd-sysv,ufw";
const ANSIBLE_HOST_PACKAGES: &str = "ansible-core,apt,dbus,iproute2,iptables,openssh-client,openssh-server,procps,python3-apt,sudo,systemd,ufw,xz-utils";
/// Debian ships `zabbix_get` and `sqlite3` with the Zabbix proxy.
const SERVER_PACKAGES: &str = "base-files,bash,coreutils,miniflux,nginx,postgresql-17,redis-server,zabbix-agent,zabbix-proxy-sqlite3";
const ARM64_PACKAGES: &str =
    "busybox,iproute2,kmod,libc-bin,linux-image-arm64,linux-image-arm64-16k";
const TOOLS: [Tool; 4] = [
    ("mmdebstrap", "mmdebstrap"),
    ("debootstrap", "debootstrap"),
    ("unshare", "util-linux"),
    ("/usr/share/keyrings/debian-archive-keyring.gpg", "debian-archive-keyring"),
];
/// The timeout of one bootstrap, in seconds: an unresponsive mirror must not use up a lane's time.
const LIMIT_S: &str = "300";

/// Returns the root file system named by the release's environment variable, or else a machine-wide copy,
/// which the first call bootstraps from apt's mirror.
pub(crate) fn files(shell: &Shell, debian: Debian) -> Result<PathBuf> {
    if let Some(named) = env::var_os(debian.variable()) {
        return Ok(named.into());
    }
    let (packages, tool, suite, script): (_, &[&str], _, _) = match debian {
        Debian::Trixie => {
            (TRIXIE_PACKAGES, &["mmdebstrap", "--mode=root", "--variant=essential"], "trixie", None)
        }
        // Use debootstrap for Debian 14 (forky), whose package index expires after a week: debootstrap checks only the
        // signature, so an older snapshot of the archive still works. Older versions of debootstrap lack a script for
        // forky, so use sid's, which is identical.
        Debian::Forky => {
            (FORKY_PACKAGES, &["debootstrap", "--variant=minbase"], "forky", Some("sid"))
        }
    };
    bootstrap(shell, &debian.number().to_string(), packages, tool, suite, script)
}

/// Returns the root file system of a Debian 13 host with systemd, Docker, Compose and SSH.
pub(crate) fn docker_host(shell: &Shell) -> Result<PathBuf> {
    let tool = ["mmdebstrap", "--mode=root", "--variant=essential"];
    bootstrap(shell, "docker-host", DOCKER_HOST_PACKAGES, &tool, "trixie", None)
}

/// Returns the root file system of a Debian 14 host with systemd, ufw and firewalld. See [`files`] for the options.
pub(crate) fn firewall_host(shell: &Shell) -> Result<PathBuf> {
    let tool = ["debootstrap", "--variant=minbase"];
    bootstrap(shell, "firewall-host", FIREWALL_HOST_PACKAGES, &tool, "forky", Some("sid"))
}

/// Returns the root file system of a Debian 13 host with systemd, SSH, ufw and Ansible.
pub(crate) fn ansible_host(shell: &Shell) -> Result<PathBuf> {
    let tool = ["mmdebstrap", "--mode=root", "--variant=essential"];
    bootstrap(shell, "ansible", ANSIBLE_HOST_PACKAGES, &tool, "trixie", None)
}

/// Returns a directory with servers from which tests build images. The packages are only unpacked, so no server starts.
pub(crate) fn servers(shell: &Shell) -> Result<PathBuf> {
    if let Some(named) = env::var_os(SERVERS) {
        return Ok(named.into());
    }
    let tool = ["mmdebstrap", "--mode=root", "--variant=extract"];
    bootstrap(shell, "servers", SERVER_PACKAGES, &tool, "trixie", None)
}

/// Returns a directory with unpacked arm64 packages of Debian 13. mmdebstrap has its own apt directories, so this
/// machine's dpkg needs no foreign architecture.
pub(crate) fn arm64(shell: &Shell) -> Result<PathBuf> {
    let tool = ["mmdebstrap", "--mode=root", "--variant=extract", "--architectures=arm64"];
    bootstrap(shell, "arm64", ARM64_PACKAGES, &tool, "trixie", None)
}

/// Returns Debian 14's wireguard-go, because that of Debian 12 has no offloads. The program is only unpacked.
pub(super) fn wireguard_go(shell: &Shell) -> Result<PathBuf> {
    // The package index of Debian 14 expires after a week, but its signature is still checked.
    let keep_index = "--aptopt=Acquire::Check-Valid-Until false";
    let tool = ["mmdebstrap", "--mode=root", "--variant=extract", keep_index];
    let folder = bootstrap(shell, "wireguard-go", "wireguard-go", &tool, "forky", None)?;
    Ok(folder.join("usr/bin/wireguard-go"))
}

fn bootstrap(
    shell: &Shell,
    name: &str,
    packages: &str,
    tool: &[&str],
    suite: &str,
    script: Option<&str>,
) -> Result<PathBuf> {
    let folder = PathBuf::from(format!("/var/tmp/netdb-debian-{name}"));
    let lock = File::create(folder.with_extension("lock")).context("locking it")?;
    lock.lock()?;
    let record = folder.join(RECORD);
    if fs::read_to_string(&record).is_ok_and(|installed| installed == packages) {
        return Ok(folder);
    }
    eprintln!(
        "making the files of a newer Debian in {}, once: up to 700 MB, a minute or two",
        folder.display()
    );
    try_install(shell, &TOOLS);
    if folder.exists() {
        fs::remove_dir_all(&folder).context("removing an unfinished one")?;
    }
    // A private mount namespace ensures that the bootstrap's mounts disappear, even after a crash.
    let mut make = Command::new("unshare");
    make.args(["--mount", "timeout", "--kill-after=10", LIMIT_S]).args(tool);
    make.arg(format!("--include={packages}")).arg(suite).arg(&folder);
    shell.run(make.arg(mirror()).args(script))?;
    fs::write(record, packages)?;
    Ok(folder)
}

/// The Debian mirror that apt uses on this machine, or else the default mirror.
fn mirror() -> String {
    let mut targets = apt(&["indextargets", "--format", "$(REPO_URI)"]);
    targets.args(["Created-By: Packages", "Origin: Debian", "Label: Debian"]);
    let told = said(&mut targets).unwrap_or_default();
    told.lines().next().unwrap_or("http://deb.debian.org/debian").to_owned()
}
