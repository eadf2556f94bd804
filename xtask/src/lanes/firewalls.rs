//! Tests `doctor --fix` and the manual's recipes against the real ufw and firewalld.
//!
//! Both are installed in a separate Debian, never on this machine, where they would close its ports.

use std::{fs, path::Path, process::ExitCode, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use netdb_tests::{binaries::Binaries, wait::until, web};
use nix::unistd::geteuid;

use super::{Lane, Size, Verdict, debian::Debian, inputs};
use crate::{
    interrupt::unless_interrupted,
    shell::{Shell, root},
    tools,
};

pub(crate) const LANE: Lane = Lane {
    name: "firewalls",
    size: Size::Long,
    about: "`doctor --fix` and the manual's recipes, with the real ufw and firewalld; needs root",
    inputs: &[inputs::PROGRAMS, inputs::MANUAL],
    limit: Duration::from_mins(10),
    run,
};

/// A firewall manager, by the name of its package, its service and its section in the manual.
struct Manager {
    name: &'static str,
    enable: &'static str,
    reload: &'static str,
}

const MANAGERS: [Manager; 2] = [
    Manager { name: "ufw", enable: "ufw --force enable", reload: "ufw reload" },
    Manager {
        name: "firewalld",
        enable: "systemctl start firewalld",
        reload: "firewall-cmd --reload",
    },
];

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

fn run(shell: &Shell) -> Result<Verdict> {
    if !geteuid().is_root() {
        return Ok(Verdict::Skipped("booting a Debian needs root".into()));
    }
    tools::clients(shell);
    tools::debian(shell);
    let programs = shell.build_all()?;
    for manager in &MANAGERS {
        let packages = tempfile::tempdir()?;
        tools::download(shell, manager.name, packages.path())?;
        for advice in ["netdbctl doctor --fix".to_owned(), recipe(manager.name)?] {
            let tried = try_out(manager, &advice, &programs, packages.path());
            let ended =
                unless_interrupted(async { tried.await.map(|()| ExitCode::SUCCESS) }, || ());
            if ended.with_context(|| format!("{} after `{advice}`", manager.name))?
                != ExitCode::SUCCESS
            {
                bail!("interrupted");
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
    packages: &Path,
) -> Result<()> {
    let Manager { name, enable, reload } = manager;
    let debian = Debian::boot().await?;
    install(&debian, programs, packages)?;
    debian.run(OUTSIDE)?;
    web::serve(&debian.path("/run/netns/outside"), 80, "outside")?;
    web::serve(&debian.path("/proc/1/ns/net"), 9000, "host")?;
    debian.run(enable)?;

    let printed = debian.run("netnode init")?;
    ensure!(printed.contains(&format!("{name} blocks TCP port 7940")), "{printed}");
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
        until(&format!("traffic passes after `{step}`"), async || debian.run(REACH)).await?;
        debian.run(CLOSED)?;
    }
    println!("{name}: traffic passes, also after a reload and a restart");
    Ok(())
}

/// Installs the manager's packages, netnode's programs and its service.
fn install(debian: &Debian, programs: &Binaries, packages: &Path) -> Result<()> {
    let unit = root().join("node/package/netnode.service");
    let mut files = vec![
        (programs.netnode.clone(), "/usr/bin"),
        (programs.netdbctl.clone(), "/usr/bin"),
        (unit, "/etc/systemd/system"),
    ];
    for entry in fs::read_dir(packages)? {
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
