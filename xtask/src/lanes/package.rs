//! Tests the packages: installs, uses, upgrades them during requests, removes and purges them.
//!
//! Must never change this machine: it boots a separate Debian for all of that.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{Command, ExitCode, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use netdb_tests::{wait::until, web};
use nix::unistd::geteuid;

use super::{Lane, Size, Verdict, debian::Debian, inputs, upgrade};
use crate::{
    arch::Arch,
    dist,
    interrupt::unless_interrupted,
    shell::{Shell, root, xtask_path},
    tools,
};

pub(crate) const LANE: Lane = Lane {
    name: "package",
    size: Size::Long,
    about: "the Debian package and the RPM on a Debian of its own: installed, used, upgraded under requests, removed, purged",
    inputs: &[inputs::PROGRAMS, inputs::MANUAL, inputs::Input::LastCommit],
    limit: Duration::from_mins(30),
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
ip netns del c"#;
/// A script that bind-mounts the read-only Docker socket, as Docker does for a reverse proxy's container.
const MOUNT_SOCKET_SCRIPT: &str =
    "touch /run/mounted && mount --bind /run/netnode/docker.sock /run/mounted";
/// A script that sends requests through the bind-mounted read-only Docker socket. While netnode is stopped, a request
/// must block, and must not start netnode.
const USE_SOCKET_SCRIPT: &str = r#"set -e
ping() { curl --silent --show-error --fail --max-time "$1" --unix-socket /run/mounted http://docker/_ping; }
ping 10
systemctl stop netnode
ping 1 || [ $? = 28 ]
[ "$(systemctl is-active netnode)" = inactive ]
systemctl start netnode
ping 10
[ "$(stat -c %a /run/netnode)" = 700 ]
umount /run/mounted"#;
/// Sends requests from one container to the other by name, and reports errors, until `/run/enough` exists.
const REQUEST_SCRIPT: &str = "while [ ! -e /run/enough ]; do
  ip netns exec b curl --silent --show-error --fail --max-time 10 http://a > /run/answer
done";
/// The folders in which package managers record their actions.
const PACKAGE_MANAGER_DIRS: [&str; 8] = [
    "var/lib/dpkg/",
    "var/lib/apt/",
    "var/lib/systemd/",
    "var/cache/",
    "var/log/",
    "var/lib/rpm/",
    "var/lib/PackageKit/",
    "root/.rpmdb/",
];
const CONFIG: &str = "/etc/netnode/netnode.toml";
/// A script that recreates the package of the latest release as `$OUT/old.deb`, from the current package and the programs
/// in `$OLD`. Its version sorts just below the current version, which stays the same until the next release.
const OLD_PACKAGE_SCRIPT: &str = r#"cd "$OUT"
umask 022
dpkg-deb --raw-extract "$PACKAGE" old
cp "$OLD/netnode" "$OLD/netdbctl" old/usr/bin
rm old/usr/bin/netnode-tunnel
[ ! -e "$OLD/netnode-tunnel" ] || cp "$OLD/netnode-tunnel" old/usr/bin
sed -i 's/^Version: .*/&~old/' old/DEBIAN/control
dpkg-deb -Znone --build old"#;

/// The package manager's commands for one package format. `list`, `install` and `reinstall` take the path of a package
/// file.
struct Format {
    list: &'static str,
    install: &'static str,
    reinstall: &'static str,
    remove: &'static str,
    purge: &'static str,
    /// The parent of the directories for plugins.
    plugins: &'static str,
    extension: &'static str,
}

/// Standard input is empty, so a question from apt or dpkg fails the test.
const DEB: Format = Format {
    list: "dpkg-deb --contents",
    install: "apt install",
    reinstall: "dpkg --install",
    remove: "dpkg --remove netnode",
    purge: "dpkg --purge netnode",
    plugins: "/usr/lib",
    extension: "deb",
};

/// On Debian, the RPM database is empty, so dependencies can't be checked.
const RPM: Format = Format {
    list: "rpm --query --list --package",
    install: "rpm --upgrade --nodeps",
    reinstall: "rpm --reinstall --nodeps",
    remove: "rpm --erase netnode",
    purge: "rm -r /var/lib/netnode /etc/netnode",
    plugins: "/usr/libexec",
    extension: "rpm",
};

fn run(shell: &Shell) -> Result<Verdict> {
    if !geteuid().is_root() {
        return Ok(Verdict::Skipped("a Debian of its own takes root".into()));
    }
    tools::clients(shell);
    tools::debian(shell);
    tools::rpm(shell)?;
    let try_package = |package: &Path, old: Option<&Path>| {
        let mut own = Command::new(xtask_path()?);
        own.args(["dist", "--try"]).arg(package);
        shell.run(own.args(old.into_iter().flat_map(|old| [Path::new("--from"), old])))
    };
    let out = tempfile::tempdir()?;
    let out = out.path();
    dist::stage(shell, Arch::NATIVE, !shell.long())?;
    let package = dist::debian(shell, Arch::NATIVE, !shell.long())?;
    try_package(&package, None)?;

    let mut repack = Command::new("sh");
    repack.args(["-euc", OLD_PACKAGE_SCRIPT]).env("PACKAGE", &package).env("OUT", out);
    shell.run(repack.env("OLD", upgrade::released(shell, upgrade::LATEST_RELEASE)?))?;
    try_package(&package, Some(&out.join("old.deb")))?;
    let runtime = tokio::runtime::Runtime::new().context("starting a runtime")?;
    runtime.block_on(roll_back(&package, &out.join("old.deb")))?;

    let package = dist::rpm(shell, Arch::NATIVE, 1, out)?;
    // Give the old package a different template, because rpm considers replacing an edited configuration file only if
    // the packaged file has changed too.
    fs::write(dist::config_template(), "# An older template.\n")?;
    try_package(&package, Some(&dist::rpm(shell, Arch::NATIVE, 0, out)?))?;
    Ok(Verdict::Passed)
}

/// Runs the upgrade guide's rollback command on a host that never had the `old` package.
async fn roll_back(package: &Path, old: &Path) -> Result<()> {
    let guide = fs::read_to_string(root().join("docs/guides/upgrade.md"))?;
    let command = guide.lines().find(|line| line.ends_with("./OLD_PACKAGE.deb"));
    let command = command.context("the upgrade guide has no rollback command")?;
    let debian = Debian::boot().await?;
    fs::copy(package, debian.path("/run/new.deb"))?;
    fs::copy(old, debian.path("/run/OLD_PACKAGE.deb"))?;
    debian.run("apt install /run/new.deb && netnode init")?;
    let config = edit_config(&debian)?;
    debian.run(&format!("cd /run && {command} --yes"))?;
    ensure!(debian.run(&format!("cat {CONFIG}"))? == config, "the rollback changed {CONFIG}");
    until("the old release runs", async || debian.run("netdbctl status")).await?;
    println!("rolled back to {}", debian.run("netnode --version")?.trim());
    Ok(())
}

/// Adds a setting to the configuration file, and returns the file's new contents.
fn edit_config(debian: &Debian) -> Result<String> {
    debian.run(&format!("sed -i '1i log_level = \"info\"' {CONFIG} && cat {CONFIG}"))
}

/// Checks that a package's file list has the crates' licences, and the firewall guide, which error messages refer to.
/// The installed files can't be checked instead, because minimal systems don't unpack documentation.
fn check_contents(list: &str) -> Result<()> {
    let guide = "/usr/share/doc/netnode/docs/guides/firewalls.md";
    ensure!(list.lines().any(|line| line.ends_with(guide)), "the package lacks {guide}");
    ensure!(list.contains("/doc/netnode/crates/foca-"), "the package lacks the crates' licences");
    Ok(())
}

/// Runs `cargo xtask dist --try`.
pub(crate) fn try_file(package: &Path, old: Option<&Path>) -> Result<ExitCode> {
    let tried = async { try_out(package, old).await.map(|()| ExitCode::SUCCESS) };
    unless_interrupted(tried, || println!("Interrupted: nothing is left of it."))
}

/// Runs the whole test on a Debian booted for it. Without an `old` package, `package` replaces itself.
async fn try_out(package: &Path, old: Option<&Path>) -> Result<()> {
    let Format { list, install, reinstall, remove, purge, plugins, extension } =
        if package.extension() == Some(RPM.extension.as_ref()) { RPM } else { DEB };
    let debian = Debian::boot().await?;
    debian.run(CONTAINERS)?;
    let (others, files) = (debian.run(DUMP_STATE_SCRIPT)?, debian.changed_files()?);
    // Copy the packages into the guest, because it can't see every directory of this machine.
    for (name, file) in [("old", old.unwrap_or(package)), ("new", package)] {
        let copied = fs::copy(file, debian.path(&format!("/run/{name}.{extension}")));
        copied.with_context(|| format!("reading {}", file.display()))?;
    }
    check_contents(&debian.run(&format!("{list} /run/new.{extension}"))?)?;

    debian.run(&format!("{install} /run/old.{extension}"))?;
    let config = edit_config(&debian)?;
    let told = debian.run("systemctl is-enabled netnode && systemctl status netnode")?;
    ensure!(told.contains("active (running)") && told.contains("`netnode init`"), "{told}");
    let told = debian.run("netnode init")?;
    ensure!(told.contains("Started netnode.service"), "{told}");
    println!("installed, and started by `netnode init`");

    debian.run(ATTACH_SCRIPT)?;
    web::serve(&debian.path("/run/netns/a"), 80, "a")?;
    let asking =
        debian.command(REQUEST_SCRIPT).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let answered = async || debian.run("grep ^a /run/answer && rm /run/answer");
    until("a container finds the other one", answered).await?;
    debian.run(MOUNT_SOCKET_SCRIPT).context("the read-only Docker socket is missing")?;
    let process = "systemctl show --property MainPID netnode";
    let before = debian.run(process)?;
    let old_version = debian.run("netnode --version")?;
    let upgrade = if old.is_some() { install } else { reinstall };
    debian.run(&format!("{upgrade} /run/new.{extension}"))?;
    debian.run("systemctl is-enabled netnode && systemctl is-active netnode")?;
    ensure!(debian.run(&format!("cat {CONFIG}"))? == config, "the upgrade changed {CONFIG}");
    ensure!(debian.run(process)? != before, "the upgrade did not restart netnode");
    debian.run("rm /run/answer")?;
    until("it does after the upgrade", answered).await?;
    debian.run("touch /run/enough")?;
    let lost = asking.wait_with_output()?.stderr;
    ensure!(lost.is_empty(), "lost in the upgrade: {}", String::from_utf8_lossy(&lost));
    let version = debian.run("netnode --version")?;
    println!("upgraded {} to {}, and no request was lost", old_version.trim(), version.trim());
    debian.run(USE_SOCKET_SCRIPT).context("a mount of the read-only Docker socket broke")?;
    let told = debian.run(CNI_SCRIPT)?;
    ensure!(told.contains(r#""name":"eth0""#), "the plugin of container runtimes: {told}");
    debian.run(&format!("test -x {plugins}/cni/netnode-cni && {plugins}/netavark/netnode info"))?;

    debian.run(&format!("{remove} && test -e /var/lib/netnode/identity"))?;
    let left = debian.run(DUMP_STATE_SCRIPT)?;
    ensure!(left == others, "not as it was before:\n{others}\nbut:\n{left}");
    debian.run(purge)?;
    let is_ours =
        |file: &&String| !PACKAGE_MANAGER_DIRS.iter().any(|notes| file.starts_with(notes));
    let after = debian.changed_files()?;
    let left: BTreeSet<_> = after.symmetric_difference(&files).filter(is_ours).collect();
    ensure!(left.is_empty(), "not as they were before: {left:?}");
    println!("removed and purged: nothing is left, and nothing of others was touched");
    Ok(())
}
