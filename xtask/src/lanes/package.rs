//! Tests the package: installs, uses, upgrades it during requests, removes and purges it.
//!
//! Must never change this machine: it boots a separate Debian for all of that.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use netdb_tests::{wait::until, web};
use nix::unistd::geteuid;

use super::{Lane, Size, Verdict, debian::Debian};
use crate::{
    dist,
    shell::{Shell, xtask_path},
    tools,
};

pub(crate) const LANE: Lane = Lane {
    name: "package",
    size: Size::Long,
    about: "the package on a Debian of its own: installed, used, upgraded under requests, removed, purged",
    limit: Duration::from_mins(10),
    run,
};

/// Creates containers before netnode is installed.
const CONTAINERS: &str = "for name in a b; do
  ip netns add $name && mkdir -p /etc/netns/$name && echo 'nameserver 192.0.2.9' > /etc/netns/$name/resolv.conf
done";
/// Prints all kernel and container state that netnode may change and must restore. The output also reveals
/// whether Docker is running: netnode must not start a stopped Docker daemon.
const DUMP_STATE_SCRIPT: &str =
    "cat /etc/netns/*/resolv.conf; cut -d' ' -f5 /proc/self/mountinfo; nft list ruleset
ip rule; ip -6 rule; ip route show table all type unicast; ip -o link | cut -d: -f2
for name in a b; do ip -n $name -o link | cut -d: -f2; done";
/// Creates a network with both containers on it.
const ATTACH_SCRIPT: &str = "set -e
netdbctl network create web
for name in a b; do
  netdbctl endpoint attach --network web --name $name --netns /run/netns/$name \
    --resolv-conf /etc/netns/$name/resolv.conf
done";
/// Attaches and detaches a third container through the CNI plugin, as a container runtime does.
const CNI_SCRIPT: &str = r#"set -e
ip netns add c
export CNI_CONTAINERID=c CNI_NETNS=/run/netns/c CNI_IFNAME=eth0
for command in ADD DEL; do
  echo '{"cniVersion":"1.0.0","name":"web"}' | CNI_COMMAND=$command /usr/lib/cni/netnode-cni
done
ip netns del c
/usr/lib/netavark/netnode info"#;
/// Sends requests from one container to the other by name, and reports errors, until `/run/enough` exists.
const REQUEST_SCRIPT: &str = "while [ ! -e /run/enough ]; do
  ip netns exec b curl --silent --show-error --fail --max-time 10 http://a > /run/answer
done";
/// The folders in which package managers record their actions.
const PACKAGE_MANAGER_DIRS: [&str; 5] =
    ["var/lib/dpkg/", "var/lib/apt/", "var/lib/systemd/", "var/cache/", "var/log/"];

fn run(shell: &Shell) -> Result<Verdict> {
    if !geteuid().is_root() {
        return Ok(Verdict::Skipped("a Debian of its own takes root".into()));
    }
    tools::clients(shell);
    tools::debian(shell);
    let programs = if shell.long() { dist::build(shell)? } else { shell.build_all()? };
    dist::lay_out(shell, &programs)?;
    let package = dist::debian(shell, !shell.long())?;
    let mut own = Command::new(xtask_path()?);
    shell.run(own.args(["dist", "--try"]).arg(package))?;
    Ok(Verdict::Passed)
}

/// Runs the whole test with a package, on a Debian booted for it.
pub(crate) async fn try_out(package: &Path) -> Result<()> {
    let debian = Debian::boot().await?;
    debian.run(CONTAINERS)?;
    let (others, files) = (debian.run(DUMP_STATE_SCRIPT)?, debian.changed_files()?);
    // The guest can't see all directories of this machine.
    let copied = fs::copy(package, debian.path("/run/netnode.deb"));
    copied.with_context(|| format!("reading {}", package.display()))?;
    let install = "dpkg --install /run/netnode.deb";
    // Messages refer to this page. Minimal systems don't unpack documentation, so check the archive.
    let contents = debian.run("dpkg-deb --contents /run/netnode.deb")?;
    let guide = "/usr/share/doc/netnode/docs/guides/firewalls.md";
    ensure!(contents.lines().any(|line| line.ends_with(guide)), "the package lacks {guide}");

    debian.run(install)?;
    let told = debian.run("systemctl is-enabled netnode && systemctl status netnode")?;
    ensure!(told.contains("active (running)") && told.contains("`netnode init`"), "{told}");
    let told = debian.run("netnode init")?;
    ensure!(told.contains("Started netnode.service"), "{told}");
    println!("installed, and started by `netnode init`");

    debian.run(ATTACH_SCRIPT)?;
    let told = debian.run(CNI_SCRIPT)?;
    ensure!(told.contains(r#""name":"eth0""#), "the plugin of container runtimes: {told}");
    web::serve(&debian.path("/run/netns/a"), 80, "a")?;
    let asking =
        debian.command(REQUEST_SCRIPT).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let answered = async || debian.run("grep ^a /run/answer && rm /run/answer");
    until("a container finds the other one", answered).await?;
    let process = "systemctl show --property MainPID netnode";
    let before = debian.run(process)?;
    debian.run(install)?;
    ensure!(debian.run(process)? != before, "the upgrade did not restart netnode");
    debian.run("rm /run/answer")?;
    until("it does after the upgrade", answered).await?;
    debian.run("touch /run/enough")?;
    let lost = asking.wait_with_output()?.stderr;
    ensure!(lost.is_empty(), "lost in the upgrade: {}", String::from_utf8_lossy(&lost));
    println!("upgraded, and no request was lost");

    debian.run("dpkg --remove netnode && test -e /var/lib/netnode/identity")?;
    let left = debian.run(DUMP_STATE_SCRIPT)?;
    ensure!(left == others, "not as it was before:\n{others}\nbut:\n{left}");
    debian.run("dpkg --purge netnode")?;
    let is_ours =
        |file: &&String| !PACKAGE_MANAGER_DIRS.iter().any(|notes| file.starts_with(notes));
    let after = debian.changed_files()?;
    let left: BTreeSet<_> = after.symmetric_difference(&files).filter(is_ours).collect();
    ensure!(left.is_empty(), "not as they were before: {left:?}");
    println!("removed and purged: nothing is left, and nothing of others was touched");
    Ok(())
}
