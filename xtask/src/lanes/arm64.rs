//! The lane that runs the programs of the arm64 package in an emulated machine.
//!
//! `tests/vm/run` shares this machine's programs with its guest, which works only for the same architecture. This
//! guest boots from an initramfs of Debian's arm64 packages instead. It has no network device.

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use nix::unistd::geteuid;

use super::{Lane, Size, Verdict, inputs};
use crate::{
    arch::Arch,
    dist,
    shell::Shell,
    tools::{self, debian_root},
};

pub(super) const LANE: Lane = Lane {
    name: "arm64",
    size: Size::Long,
    about: "the programs of the arm64 package in an emulated machine: init, join, containers and names",
    inputs: inputs::WHOLE_TREE,
    limit: dist::BUILD_LIMIT,
    run,
};

/// The processor, Debian's kernel flavour and the module for encryption in each boot. A Raspberry Pi 4 has only ARMv8.0
/// instructions, and a Raspberry Pi 5 uses 16 KiB pages. With only `tun`, netnode runs its own tunnel.
const MACHINES: [(&str, &str, &str); 2] =
    [("cortex-a72", "arm64", "tun"), ("cortex-a76", "arm64-16k", "wireguard")];
const BOOT_LIMIT_S: &str = "900";
/// The last line that [`TEST_SCRIPT`] prints on success. The lane looks for it, because QEMU's exit status doesn't
/// reflect the guest's result.
const PASSED: &str = "all steps passed";

/// Creates `kernel` and `initrd` in `$OUT`. Of the kernel's modules, only those for virtual networks are included.
const PACK_SCRIPT: &str = r#"cd "$DEBIAN"
modules=$(echo usr/lib/modules/*-"$FLAVOUR")
cp boot/vmlinuz-*-"$FLAVOUR" "$OUT/kernel"
cp -a --parents usr/bin usr/sbin usr/lib/*aarch64* "$modules"/modules.* "$modules"/kernel/{arch,crypto,lib,net} \
  "$modules"/kernel/drivers/net/{*.ko*,vxlan} "$OUT/root"
test "$MODULE" = tun || cp -a --parents "$modules/kernel/drivers/net/$MODULE" "$OUT/root"
cd "$OUT/root"
dpkg-deb --fsys-tarfile "$PACKAGE" | tar -x ./usr/bin ./usr/lib/cni
ln -s usr/bin usr/sbin usr/lib .
PATH=$PATH:/usr/sbin:/sbin depmod --basedir . "${modules##*/}"
find . | cpio --create --format=newc --quiet > ../initrd"#;

/// The guest's first process. Two hosts, and a container on each, are network namespaces.
const TEST_SCRIPT: &str = r#"set -eu
trap 'test $? = 0 || tail -n 30 /run/*.log; poweroff -f' EXIT
export PATH=/usr/sbin:/usr/bin:/applets
busybox mkdir -p /applets /dev /proc /run /sys /var
busybox mount -t proc proc /proc
busybox --install -s /applets
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
mount -t tmpfs run /run
ln -s /run /var/run
modprobe $MODULE
on() {
  host=$1; shift
  NETNODE_NAME=$host NETNODE_STATE_DIR=/run/$host NETNODE_SOCKET=/run/$host.sock nsenter -n/run/netns/$host "$@"
}
retry() { for _ in $(seq 100); do "$@" 2> /dev/null && return; sleep 1; done; "$@"; }
start() { on $1 netnode 2> /run/$1.log & retry on $1 netdbctl status > /dev/null; }

uname -mr
grep -m 1 KernelPageSize /proc/self/smaps
netnode --version
netdbctl --version
for name in a b server client; do ip netns add $name; ip -n $name link set lo up; done
ip -n a link add eth0 type veth peer name eth0 netns b
ip -n a address add 192.0.2.1/24 dev eth0
ip -n b address add 192.0.2.2/24 dev eth0
for name in a b; do ip -n $name link set eth0 up; done

token=$(on a netnode init)
start a
on b netnode join "$token" 192.0.2.1
start b
on a netdbctl network create web
retry on b netdbctl network inspect web > /dev/null
mkdir -p /etc/netns/client /srv
touch /etc/resolv.conf /etc/netns/client/resolv.conf
on a netdbctl endpoint attach --network web --name server --netns /run/netns/server
on b netdbctl endpoint attach --network web --name client --netns /run/netns/client \
  --resolv-conf /etc/netns/client/resolv.conf
head -c 1000000 /dev/urandom > /srv/file
ip netns exec server httpd -h /srv
retry ip netns exec client wget -q -O /run/file http://server/file
cmp /srv/file /run/file
echo "the container on b fetched http://server/file from the container on a"
on b netdbctl status | grep -F 'on (WireGuard)'
ip -n b -details link show nn-wg | grep -w $MODULE

ip netns add pod
echo '{"cniVersion":"1.0.0","name":"web"}' |
  on b env CNI_COMMAND=ADD CNI_CONTAINERID=pod CNI_NETNS=/run/netns/pod CNI_IFNAME=eth0 /usr/lib/cni/netnode-cni
on b netdbctl hosts"#;

fn run(shell: &Shell) -> Result<Verdict> {
    if !geteuid().is_root() {
        return Ok(Verdict::Skipped("unpacking Debian for arm64 needs root".into()));
    }
    if let Err(why) = tools::arm64_machine(shell) {
        return Ok(Verdict::Skipped(format!("{why:#}")));
    }
    let debian = debian_root::arm64(shell)?;
    dist::stage(shell, Arch::Aarch64, !shell.long())?;
    let package = dist::debian(shell, Arch::Aarch64, !shell.long())?;
    for (cpu, flavour, module) in MACHINES {
        let out = tempfile::tempdir()?;
        let out = out.path();
        fs::create_dir(out.join("root"))?;
        fs::write(
            out.join("root/test"),
            format!("MODULE={module}\n{TEST_SCRIPT}\necho {PASSED}\n"),
        )?;
        let mut pack = Command::new("bash");
        pack.args(["-euo", "pipefail", "-c", PACK_SCRIPT]).env("FLAVOUR", flavour);
        pack.env("MODULE", module).env("DEBIAN", &debian).env("PACKAGE", &package);
        shell.run(pack.env("OUT", out))?;
        boot(shell, cpu, out)?;
    }
    Ok(Verdict::Passed)
}

fn boot(shell: &Shell, cpu: &str, out: &Path) -> Result<()> {
    let console = out.join("console");
    let mut qemu = Command::new("timeout");
    qemu.args(["--foreground", BOOT_LIMIT_S, "qemu-system-aarch64", "-nodefaults", "-no-reboot"]);
    qemu.args(["-display", "none", "-machine", "virt", "-cpu", cpu, "-smp", "2", "-m", "1536"]);
    qemu.arg("-kernel").arg(out.join("kernel")).arg("-initrd").arg(out.join("initrd"));
    qemu.args(["-append", "quiet panic=-1 mitigations=off rdinit=/usr/bin/busybox -- sh /test"]);
    qemu.arg("-chardev").arg(format!("stdio,id=console,logfile={}", console.display()));
    shell.run(qemu.args(["-serial", "chardev:console"]))?;
    let passed = String::from_utf8_lossy(&fs::read(console)?).contains(PASSED);
    ensure!(passed, "the test failed on {cpu}; the guest's output is above");
    Ok(())
}
