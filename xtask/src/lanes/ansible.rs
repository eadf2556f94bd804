//! Runs the manual's playbook with real Ansible, SSH, systemd and ufw, and tests `init` and `join` with the service.
//!
//! The playbook and the inventory must come from the manual's text. Host `beta` is also Ansible's control node.

use std::{fs, path::Path, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use netdb_tests::{
    binaries::Binaries,
    namespaces::{Namespaces, by_hand, set_apart},
    wait::poll,
};

use super::{Lane, Size, Verdict, debian::Debian, inputs};
use crate::{
    dist::TUNNEL,
    shell::{Shell, root},
    tools,
};

pub(super) const LANE: Lane = Lane {
    name: "ansible",
    size: Size::Long,
    about: "the manual's Ansible playbook sets up two hosts with systemd, and changes nothing when repeated; needs root",
    inputs: &[inputs::PROGRAMS, inputs::MANUAL],
    limit: Duration::from_mins(15),
    run,
};

const CONFIG: &str = "/etc/netnode/netnode.toml";
const PLAY: &str = "cd /srv && LC_ALL=C.UTF-8 ansible-playbook -i hosts.ini netnode.yml";
/// Packs the development build with the real units and installation script, because a release build takes much longer.
const PACK: &str = r"set -e; cd /srv
printf 'Package: netnode\nVersion: 1\nArchitecture: all\nMaintainer: tests\nDescription: netnode\n' >deb/DEBIAN/control
sed -i 's/^#DEBHELPER#$/systemctl enable netnode/' deb/DEBIAN/postinst
deb/usr/bin/netnode config template >deb/usr/share/netnode/netnode.toml
chmod -R u=rwX,go=rX deb && chmod 755 deb/DEBIAN/postinst
dpkg-deb -Znone --build deb netnode.deb";
const SSH_CLIENT: &str = r"set -e; mkdir -p /root/.ssh; cd /root/.ssh
printf 'User root\nStrictHostKeyChecking accept-new\nHost alpha\nHostName 192.0.2.1\nHost beta\nHostName 192.0.2.2\n' >config
ssh-keygen -q -t ed25519 -N '' -f id_ed25519; cat id_ed25519.pub";

fn run(shell: &Shell) -> Result<Verdict> {
    let files = tools::namespaces(shell).and_then(|()| tools::debian_root::ansible_host(shell));
    let files = match files {
        Ok(files) => files,
        Err(why) => return Ok(Verdict::Skipped(format!("{why:#}"))),
    };
    let programs = match std::env::var_os("NETDB_BINARIES") {
        Some(directory) => Binaries::within(directory.as_ref())?,
        None => shell.build_nodes()?,
    };
    // The test moves its thread into new namespaces.
    let ended = thread::spawn(move || test(&files, &programs)).join();
    ended.map_err(|_| anyhow!("the test panicked"))?.map(|()| Verdict::Passed)
}

fn test(files: &Path, programs: &Binaries) -> Result<()> {
    set_apart().map_err(|why| anyhow!(why))?;
    let disks = Namespaces::new()?;
    outside("ip link add switch up type bridge")?;
    let (alpha, beta) = (boot(files, disks.folder(), 1)?, boot(files, disks.folder(), 2)?);
    prepare_control_node(&beta, programs)?;
    let key = beta.run(SSH_CLIENT)?;
    for host in [&alpha, &beta] {
        fs::create_dir_all(host.path("/root/.ssh"))?;
        fs::write(host.path("/root/.ssh/authorized_keys"), &key)?;
        host.run("ufw allow 22/tcp && ufw --force enable && systemctl start ssh")?;
    }
    let first = play(&beta, PLAY)?;
    ensure!(!first.contains(" changed=0 "), "the first run must change both hosts");
    ensure!(!first.contains("ndb1-"), "Ansible has printed the token");
    expect(&alpha, "netdbctl doctor && netdbctl hosts", "beta")?;
    alpha.run("! journalctl | grep ndb1- && netdbctl token rotate")?;
    beta.run("! journalctl | grep ndb1-")?;
    ensure!(play(&beta, PLAY)?.matches(" changed=0 ").count() == 2, "the second run made changes");
    settings_take_effect(&alpha, &beta)?;
    idle_service_says_what_to_do(&alpha, &beta)?;
    alpha.switch_off(true)?;
    // Ansible's exit code 4 means that a host is unreachable.
    let last = play(&beta, &format!("{PLAY}; [ $? = 4 ]"))?;
    let is_unaffected = last.matches(" changed=0 ").count() == 2 && !last.contains("failed=1");
    ensure!(is_unaffected, "a member must succeed while the first host is off");
    Ok(())
}

/// Changes a member's name, and checks that the administrator's settings are never overridden.
fn settings_take_effect(alpha: &Debian, beta: &Debian) -> Result<()> {
    let token = alpha.run("netdbctl token show 2>/dev/null")?;
    let join = |flags: &str| format!("netnode join {flags} {} 192.0.2.1", token.trim());
    let fails = |flags: &str, code: u8| format!("{}; [ $? = {code} ]", join(flags));
    expect(beta, &join("--name gamma"), "restarted netnode.service")?;
    expect(beta, "systemctl restart netnode && netdbctl hosts", "gamma")?;
    beta.run("systemctl stop netnode")?;
    expect(beta, &join("--if-needed"), "changed: started netnode.service")?;
    expect(beta, &fails("--if-needed --labels edge", 2), "add `labels = \"edge\"`")?;
    beta.run(&format!("echo 'name = \"admin\"' >{CONFIG} && systemctl restart netnode"))?;
    expect(beta, &fails("--name beta", 2), &format!("{CONFIG}:1"))?;
    expect(beta, "netdbctl hosts", "admin")?;
    let drop_in = "/run/systemd/system/netnode.service.d";
    let restart = "systemctl daemon-reload && systemctl restart netnode";
    beta.run(&format!(
        r": >{CONFIG} && mkdir {drop_in} && printf '[Service]\nEnvironment=NETNODE_NAME=unit\n' >{drop_in}/name.conf &&
        {restart}"
    ))?;
    expect(beta, &fails("--name beta", 1), "environment NETNODE_NAME")?;
    beta.run(&format!("rm -r {drop_in} && {restart}")).map(drop)
}

/// Joins with a setting that isn't saved, and follows the advice.
fn idle_service_says_what_to_do(alpha: &Debian, beta: &Debian) -> Result<()> {
    beta.run("netdbctl leave --yes")?;
    expect(beta, "! netdbctl status", "netnode init")?;
    // The cluster replaces its token when a host leaves.
    let token = expect(alpha, "netdbctl token show 2>/dev/null", "ndb1-")?;
    let join = format!(
        "netnode join --name beta --advertise 192.0.2.2 --labels edge {} 192.0.2.1",
        token.trim()
    );
    beta.run(&join)?;
    let (advice, again) = ("add `labels = \"edge\"`", format!("! {join}"));
    for command in ["! netdbctl status", "systemctl status netnode", "! netnode init", &again] {
        expect(beta, command, advice)?;
    }
    beta.run(&format!("echo 'labels = \"edge\"' >{CONFIG} && systemctl restart netnode"))?;
    expect(beta, "netdbctl status", "beta").map(drop)
}

fn boot(files: &Path, disks: &Path, number: u8) -> Result<Debian> {
    let disk = disks.join(format!("host{number}"));
    fs::create_dir_all(&disk)?;
    let guest = tokio::runtime::Runtime::new()?.block_on(Debian::boot_from(files, &disk))?;
    let init = guest.init();
    outside(&format!(
        "ip link add host{number} up master switch type veth peer name eth0 netns {init}"
    ))?;
    guest.run(&format!(
        "ip address add 192.0.2.{number}/24 dev eth0 && ip link set eth0 up && ip route add default via 192.0.2.9 &&
        : >/etc/resolv.conf && systemctl start systemd-user-sessions"
    ))?;
    Ok(guest)
}

/// Writes the manual's files and the package to `/srv`.
fn prepare_control_node(host: &Debian, programs: &Binaries) -> Result<()> {
    let page = fs::read_to_string(root().join("docs/guides/ansible.md"))?;
    for (language, file) in [("ini", "/srv/hosts.ini"), ("yaml", "/srv/netnode.yml")] {
        let block =
            page.split_once(&format!("```{language}\n")).and_then(|it| it.1.split_once("```"));
        fs::write(host.path(file), block.with_context(|| format!("no {language} block"))?.0)?;
    }
    host.run("mkdir -p /srv/deb && cd /srv/deb && mkdir -p DEBIAN usr/bin usr/lib/systemd/system usr/share/netnode")?;
    let (package, deb) = (root().join("node/package"), host.path("/srv/deb"));
    fs::copy(&programs.netnode, deb.join("usr/bin/netnode"))?;
    fs::copy(&programs.netdbctl, deb.join("usr/bin/netdbctl"))?;
    fs::copy(programs.netnode.with_file_name(TUNNEL), deb.join("usr/bin").join(TUNNEL))?;
    fs::copy(package.join("postinst"), deb.join("DEBIAN/postinst"))?;
    for unit in ["netnode.service", "netnode-docker.service", "netnode-docker.socket"] {
        fs::copy(package.join(unit), deb.join("usr/lib/systemd/system").join(unit))?;
    }
    host.run(PACK).map(drop)
}

fn play(host: &Debian, command: &str) -> Result<String> {
    host.run(command).inspect(|output| println!("{output}"))
}

/// Repeats a command until it succeeds and prints `wanted`.
fn expect(host: &Debian, command: &str, wanted: &str) -> Result<String> {
    let mut last = Ok(String::new());
    let polled = poll(Duration::from_secs(30), Duration::from_millis(500), wanted, || {
        last = host.run(command);
        last.as_ref().is_ok_and(|output| output.contains(wanted))
    });
    polled.with_context(|| format!("`{command}`: {last:?}"))?;
    last
}

fn outside(command: &str) -> Result<String> {
    by_hand(Path::new("/proc/thread-self/ns/net"), command)
}
