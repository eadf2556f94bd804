//! Tests `doctor --fix` and the manual's recipes against the real ufw and firewalld.
//!
//! Both are installed in a separate Debian, never on this machine, where they would close its ports. Each is tested
//! on this machine's release and on Debian 14, because firewalld 2.5 has other chains than earlier releases.

use std::{fs, path::Path, process::ExitCode, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use netdb_tests::{binaries::Binaries, wait::until, web};
use nix::unistd::geteuid;

use super::{Lane, Size, Verdict, debian::Debian, inputs};
use crate::{
    dist::TUNNEL,
    interrupt::unless_interrupted,
    shell::{Shell, root},
    tools::{self, debian_root},
};

pub(crate) const LANE: Lane = Lane {
    name: "firewalls",
    size: Size::Long,
    about: "`doctor --fix` and the manual's recipes, with the real ufw and firewalld, also on Debian 14; needs root",
    inputs: &[inputs::PROGRAMS, inputs::MANUAL],
    limit: Duration::from_mins(20),
    run,
};

/// A firewall manager, by the name of its package, its service and its section in the manual.
struct Manager {
    name: &'static str,
    enable: &'static str,
    reload: &'static str,
    /// A command that succeeds once the rules are loaded. On Debian 14, starting firewalld doesn't wait for that.
    ready: &'static str,
    /// A script that succeeds if `doctor --fix` respects bans, and that removes those bans again.
    bans: Option<&'static str>,
}

const MANAGERS: [Manager; 2] = [
    Manager {
        name: "ufw",
        enable: "ufw --force enable",
        reload: "ufw reload",
        ready: "true",
        bans: None,
    },
    Manager {
        name: "firewalld",
        enable: "systemctl start firewalld",
        reload: "firewall-cmd --reload",
        ready: "firewall-cmd --state",
        bans: Some(FIREWALLD_BANS),
    },
];

/// Bans the sources of the test packets, and then another address, whose ban a reload would discard. An invalid
/// zone must prevent the reload too.
const FIREWALLD_BANS: &str = "set -ex
for zone in drop block; do
  firewall-cmd --zone=$zone --add-source=192.0.0.0/8
  netdbctl doctor | grep 'denies this traffic explicitly'
  netdbctl doctor --fix 2>&1 | grep \"$zone sources: 192.0.0.0/8\"
  firewall-cmd --zone=$zone --list-all | grep 7940 && exit 1
  firewall-cmd --zone=$zone --remove-source=192.0.0.0/8
done
firewall-cmd --zone=drop --add-source=203.0.113.7
netdbctl doctor --fix 2>&1 | grep 'drop sources: 203.0.113.7'
firewall-cmd --zone=drop --query-source=203.0.113.7
firewall-cmd --zone=drop --remove-source=203.0.113.7
echo invalid >/etc/firewalld/zones/invalid.xml
netdbctl doctor --fix 2>&1 | grep 'check-config. failed'
rm /etc/firewalld/zones/invalid.xml";
/// Adds the link that a guest with its own root file system lacks.
const LINK: &str = "set -e
ip link add eth0 type veth peer name wire
ip address add 192.0.2.1/24 dev eth0 && ip link set eth0 up";
/// Moves the far end of the host's link into a namespace that acts as router, DNS server and external client.
const OUTSIDE: &str = "set -e
ip netns add outside && ip link set wire netns outside
ip -n outside address add 192.0.2.9/24 dev wire && ip -n outside link set wire up
ip route add default via 192.0.2.9
echo 'nameserver 192.0.2.9' >/etc/resolv.conf
ip netns exec outside dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --address=/#/ >/dev/null 2>&1 &";
/// Attaches one container to an overlay with a published port, and another, with its own `/etc/hosts`, to a
/// bridge.
const ATTACH: &str = "set -e
netdbctl network create shop && netdbctl network create --driver bridge local
ip netns add shop && ip netns add local
netdbctl endpoint attach --network shop --name web-1 --netns /run/netns/shop --service web
netdbctl endpoint attach --network local --name job --netns /run/netns/local
netdbctl service create --network shop --publish 8080:80 web
echo '192.0.2.9 router' >/run/hosts
ip netns exec local unshare --pid --fork --mount sh -c 'mount --bind /run/hosts /etc/hosts; sleep 600' >/dev/null 2>&1 &";
/// Succeeds if both containers reach the outside, and the published port and the cluster's port are open.
const REACH: &str = "set -e
for name in shop local; do ip netns exec $name curl --silent --show-error --max-time 2 192.0.2.9; done
ip netns exec outside curl --silent --show-error --max-time 2 192.0.2.1:8080
ip netns exec outside timeout 2 bash -c ': </dev/tcp/192.0.2.1/7940'
netdbctl why job router:80
netdbctl doctor";
/// A command that succeeds if the firewall blocks port 9000, which is neither published nor used by netnode.
const CLOSED: &str = "! ip netns exec outside curl --silent --max-time 1 192.0.2.1:9000";

const FIX: &str = "netdbctl doctor --fix";

/// The source of a guest's files.
#[derive(Clone, Copy, Debug)]
enum Guest<'a> {
    /// This machine's files, and a folder with the manager's packages.
    ThisRelease(&'a Path),
    /// A root file system in which both managers are installed.
    Debian14(&'a Path),
}

fn run(shell: &Shell) -> Result<Verdict> {
    if !geteuid().is_root() {
        return Ok(Verdict::Skipped("booting a Debian needs root".into()));
    }
    tools::clients(shell);
    tools::debian(shell);
    let programs = shell.build_nodes()?;
    let debian_14 = debian_root::firewall_host(shell)?;
    for manager in &MANAGERS {
        let packages = tempfile::tempdir()?;
        tools::download(shell, manager.name, packages.path())?;
        for guest in [Guest::Debian14(&debian_14), Guest::ThisRelease(packages.path())] {
            for advice in [FIX.to_owned(), recipe(manager.name)?] {
                let tried = try_out(manager, &advice, &programs, guest);
                let ended =
                    unless_interrupted(async { tried.await.map(|()| ExitCode::SUCCESS) }, || ());
                if ended
                    .with_context(|| format!("{} on {guest:?} after `{advice}`", manager.name))?
                    != ExitCode::SUCCESS
                {
                    bail!("interrupted");
                }
            }
        }
    }
    Ok(Verdict::Passed)
}

/// The commands in the manual's section about a manager.
fn recipe(name: &str) -> Result<String> {
    let page = fs::read_to_string(root().join("docs/guides/firewalls.md"))?;
    let section = page.split("\n## ").find(|it| it.lines().next() == Some(name));
    let lines = section.with_context(|| format!("the manual has no section {name}"))?.lines();
    Ok(lines.filter_map(|line| line.strip_prefix("    ")).collect::<Vec<_>>().join(" && "))
}

async fn try_out(
    manager: &Manager,
    advice: &str,
    programs: &Binaries,
    guest: Guest<'_>,
) -> Result<()> {
    let Manager { name, enable, reload, ready, bans } = manager;
    let disk = tempfile::tempdir()?;
    let (debian, packages) = match guest {
        Guest::ThisRelease(packages) => (Debian::boot().await?, Some(packages)),
        Guest::Debian14(files) => {
            let debian = Debian::boot_from(files, disk.path()).await?;
            debian.run(LINK)?;
            (debian, None)
        }
    };
    install(&debian, programs, packages)?;
    debian.run(OUTSIDE)?;
    web::serve(&debian.path("/run/netns/outside"), 80, "outside")?;
    web::serve(&debian.path("/proc/1/ns/net"), 9000, "host")?;
    let is_loaded = async || debian.run(ready);
    debian.run(enable)?;
    until("the rules are loaded", is_loaded).await?;

    let printed = debian.run("netnode init")?;
    ensure!(printed.contains(&format!("{name} blocks TCP port 7940")), "{printed}");
    if let Some(bans) = bans.filter(|_| advice == FIX) {
        debian.run(bans)?;
    }
    debian.run(advice)?;
    // Create the networks only after the firewall was configured, to check that its rules also cover networks that are
    // added later.
    debian.run(ATTACH)?;
    web::serve(&debian.path("/run/netns/shop"), 80, "shop")?;
    // The last step simulates a reboot: it keeps only the rules that the firewall manager has saved.
    let restart = format!(
        "systemctl stop netnode {name} && nft flush ruleset && systemctl start {name} netnode"
    );
    for step in ["true", reload, &restart] {
        debian.run(step)?;
        until("the rules are loaded", is_loaded).await?;
        until(&format!("traffic passes after `{step}`"), async || debian.run(REACH)).await?;
        debian.run(CLOSED)?;
    }
    let version = debian.run(&format!("dpkg-query --show --showformat='${{Version}}' {name}"))?;
    println!("{name} {version}: traffic passes, also after a reload and a restart");
    Ok(())
}

/// Installs any packages of the manager, netnode's programs and its service.
fn install(debian: &Debian, programs: &Binaries, packages: Option<&Path>) -> Result<()> {
    let unit = root().join("node/package/netnode.service");
    let mut files = vec![
        (programs.netnode.clone(), "/usr/bin"),
        (programs.netdbctl.clone(), "/usr/bin"),
        (programs.netnode.with_file_name(TUNNEL), "/usr/bin"),
        (unit, "/etc/systemd/system"),
    ];
    for entry in packages.map(fs::read_dir).transpose()?.into_iter().flatten() {
        let file = entry?.path();
        if file.extension().is_some_and(|it| it == "deb") {
            files.push((file, "/run"));
        }
    }
    for (file, folder) in &files {
        let copy = debian.path(folder).join(file.file_name().unwrap_or_default());
        fs::copy(file, copy).with_context(|| format!("copying {}", file.display()))?;
    }
    debian.run("set -- /run/*.deb; if [ -e \"$1\" ]; then DEBIAN_FRONTEND=noninteractive dpkg --install \"$@\"; fi")?;
    debian.run("systemctl daemon-reload").map(drop)
}
