//! Simulated hosts on which Kubernetes and Nomad can use their default file paths. Nothing on these hosts may change
//! this machine's settings or reach beyond their LAN.

use std::{
    collections::BTreeMap,
    env, fs,
    net::IpAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use netdb_tests::{
    binaries::Binaries,
    engines::{Machine, ORCHESTRATORS, check_and_isolate, make_image},
    hosts::Hosts,
    namespaces::by_hand,
    skips,
    wait::poll,
};

/// Host N is named `hostN`, and has the addresses `192.0.2.N` and `2001:db8::N`.
pub(crate) type HostNumber = usize;
/// A host outside the cluster. It is the default gateway of the other hosts, and forwards nothing.
pub(crate) const CLIENT: HostNumber = 4;
/// The timeout of waits. It is long enough for several of the kubelet's back-off delays between container restarts.
const TIMEOUT: Duration = Duration::from_mins(4);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Gives a host its own disk, `/run` and cgroup namespace. The kubelet writes several sysctls that apply to the whole
/// machine, so files with the values that it expects are mounted over them.
const BOOT_SCRIPT: &str = r#"set -e
mount --make-rprivate /; mount -t proc proc /proc; hostname "$1"; cd "${2%/*}"
mkdir -p etc work opt var/lib var/log
mount -t overlay -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/work" overlay /etc
for folder in opt var/lib var/log; do mount --bind $folder /$folder; done
mount -t tmpfs -o mode=755 tmpfs /run; mkdir /run/lock
if [ ! -e cgroups ]; then
    (cd /etc; rm -rf cni containerd docker kubernetes netnode hosts resolv.conf; cp "$2" .)
    echo "127.0.0.1 localhost $1" >/etc/hosts; echo "$1" | md5sum | cut -c-32 >/etc/machine-id
fi
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000 \
    "kernel/random/boot_id=$(cat /proc/sys/kernel/random/uuid)"; do
    key=/proc/sys/${setting%=*}; echo "${setting#*=}" >"${key##*/}"
    [ ! -e "$key" ] || mount --bind "${key##*/}" "$key"
done
while IFS=: read -r _ controller own; do
    root=/sys/fs/cgroup/${controller#name=}
    [ -e "$root/cgroup.procs" ] || continue
    group=$root${controller:+$own}/netdb$3-$1; mkdir -p "$group"; echo "$group"
    [ "$controller" != cpuset ] || cp "$group/../cpuset.cpus" "$group/../cpuset.mems" "$group"
    echo $$ >"$group/cgroup.procs"; echo "$controller" >>/run/controllers
done </proc/self/cgroup >cgroups
exec unshare --cgroup sh -ec '
umount --lazy /sys; mount -t sysfs sysfs /sys; mount -t tmpfs tmpfs /sys/fs/cgroup
while read -r controller; do
    group=/sys/fs/cgroup/${controller#name=}; mkdir -p $group
    case $controller in
        "") mount -t cgroup2 none $group; group=$group/init; mkdir $group; echo $$ >$group/cgroup.procs;;
        name=*) mount -t cgroup -o none,$controller none $group;;
        *) mount -t cgroup -o $controller none $group;;
    esac
    echo $group/cgroup.procs
done </run/controllers >/run/cgroups
mount --make-rshared /; echo ready; exec tini -- cat'"#;

/// The program of test containers. Port 80 responds with the container's name and the client's address, padded to 80
/// bytes. Port 81 echoes, and port 82 serves HTTP.
const SERVE: &str = r#"#!/bin/sh
[ "$1" != reply ] || { read -r _; printf %-80s "$HOSTNAME $SOCAT_PEERADDR"; exit; }
trap exit TERM
socat -t 9 TCP6-LISTEN:80,fork,reuseaddr "EXEC:$0 reply" &
socat -t 9 UDP6-RECVFROM:80,fork "EXEC:$0 reply" &
socat -t 9 TCP6-LISTEN:81,fork,reuseaddr EXEC:cat &
socat UDP6-RECVFROM:81,fork PIPE &
busybox httpd -f -p 82 -h /etc &
wait
"#;

pub(crate) struct Lab {
    machines: BTreeMap<HostNumber, Machine>,
    hosts: Hosts,
    path: String,
}

impl Lab {
    /// Boots hosts 1 and 2 and the client, or reports that the test is skipped.
    pub(crate) fn start(test: &str) -> Option<Self> {
        let tools = env::var(ORCHESTRATORS)
            .map_err(|_| "run `cargo xtask test --lane kubernetes`".to_owned())
            .and_then(|tools| check_and_isolate().map(|()| tools));
        let tools = tools.inspect_err(|why| skips::left_out(test, why)).ok()?;
        let path = format!("{tools}:{}:/usr/sbin:/usr/bin:/sbin:/bin", programs().display());
        let mut lab =
            Self { machines: BTreeMap::new(), hosts: Hosts::dual_stack(4).unwrap(), path };
        for host in [1, 2, CLIENT] {
            lab.boot(host);
        }
        make_image(&lab.folder().join("image")).unwrap();
        lab.write(CLIENT, "image/bin/serve", SERVE);
        lab.run(
            CLIENT,
            "chmod +x image/bin/serve; cp /usr/bin/socat image/bin
             cp --parents $(ldd /usr/bin/socat | grep -o '/[^ ]*') image; tar -C image -cf image.tar .",
        );
        lab.spawn(CLIENT, "serve", "env HOSTNAME=client image/bin/serve");
        Some(lab)
    }

    /// The working directory of all commands, which all hosts share.
    pub(crate) fn folder(&self) -> &Path {
        self.hosts.namespaces.folder()
    }

    /// Boots a host, with strict reverse path filtering.
    pub(crate) fn boot(&mut self, host: HostNumber) {
        let folder = self.folder().to_owned();
        let id = folder.file_name().unwrap();
        let machine = Machine::boot_with(&mut self.hosts.hosts[host - 1], &folder, BOOT_SCRIPT, id);
        self.machines.insert(host, machine.unwrap());
        if host != CLIENT {
            let script = format!(
                "ip route add default via 192.0.2.{CLIENT}; ip route add default via 2001:db8::{CLIENT}
                 sysctl net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
                 for link in all default eth0; do sysctl net.ipv4.conf.$link.rp_filter=1; done"
            );
            self.run(host, &script);
        }
    }

    /// Cuts a host's power and boots it again. Only its disk and its network card remain.
    pub(crate) fn power_cycle(&mut self, host: HostNumber) {
        self.machines.remove(&host);
        let (namespaces, old) = (&self.hosts.namespaces, &self.hosts.hosts[host - 1].namespace);
        let move_card = |from, to: &Path| {
            by_hand(from, &format!("ip link set eth0 netns {}", to.display())).unwrap()
        };
        // Move the network card out of the old namespace first. The kernel destroys that namespace asynchronously, and
        // without the card it can't affect the LAN meanwhile.
        let spare = namespaces.make("spare").unwrap();
        move_card(old, &spare);
        namespaces.remove(old).unwrap();
        let new = namespaces.make(&format!("host{host}")).unwrap();
        move_card(&spare, &new);
        namespaces.remove(&spare).unwrap();
        for command in [
            "ip link set lo up",
            "ip link set eth0 up",
            &format!("ip address add 192.0.2.{host}/24 dev eth0"),
            &format!("ip address add 2001:db8::{host}/64 dev eth0 nodad"),
        ] {
            by_hand(&new, command).unwrap();
        }
        self.boot(host);
    }

    /// Starts a daemon in the host's cgroups. Its process ID is in `/run/NAME.test-pid`.
    pub(crate) fn spawn(&mut self, host: HostNumber, name: &str, line: &str) {
        let script = format!(
            "for file in /run/{name}.test-pid $(cat /run/cgroups); do echo $$ >$file; done
             exec nsenter --target 1 --cgroup {line}"
        );
        let mut command = Command::new("/bin/sh");
        self.add_script(&mut command, &script);
        self.machines.get_mut(&host).unwrap().start(name, &mut command).unwrap();
    }

    /// Runs a shell script on a host, and returns its output.
    pub(crate) fn try_run(&self, host: HostNumber, script: &str) -> Result<String> {
        let mut command = self.machines[&host].host.command("timeout");
        command.args([&TIMEOUT.as_secs().to_string(), "sh"]);
        self.add_script(&mut command, script);
        let output = command.stdin(Stdio::null()).output()?;
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        ensure!(
            output.status.success(),
            "`{script}` on host{host}: {}\n{stdout}{stderr}",
            output.status
        );
        Ok(stdout.trim().to_owned())
    }

    #[track_caller]
    pub(crate) fn run(&self, host: HostNumber, script: &str) -> String {
        self.try_run(host, script).unwrap()
    }

    /// Repeats a script until it succeeds.
    #[track_caller]
    pub(crate) fn wait(&self, host: HostNumber, script: &str) -> String {
        eventually(|| self.try_run(host, script))
    }

    pub(crate) fn write(&self, host: HostNumber, path: &str, text: &str) {
        fs::write(self.folder().join("upload"), text).unwrap();
        self.run(host, &format!("install -D -m 644 upload {path}"));
    }

    /// Makes `shell` run `script` in the shared working directory. The environment is cleared, so that this machine's
    /// proxy settings and credentials never reach a simulated host.
    fn add_script(&self, shell: &mut Command, script: &str) {
        shell.env_clear().envs([
            ("PATH", &*self.path),
            ("HOME", "/run"),
            ("KUBECONFIG", "admin.conf"),
        ]);
        shell.arg("-ec").arg(format!("cd \"$0\"; {script}")).arg(self.folder());
    }
}

/// The folder with the programs under test.
pub(crate) fn programs() -> PathBuf {
    Binaries::find().unwrap().netnode.with_file_name("")
}

#[track_caller]
pub(crate) fn eventually<T>(mut attempt: impl FnMut() -> Result<T>) -> T {
    let mut last = Err(anyhow!("never attempted"));
    // Ignore the timeout error, because unwrapping the last attempt's error is more informative.
    let _ = poll(TIMEOUT, POLL_INTERVAL, "it succeeds", || {
        last = attempt();
        last.is_ok()
    });
    last.unwrap()
}

/// The command that sends a request to port 80 of a test container, at an address such as `TCP:web:80`.
pub(crate) fn request(address: &str) -> String {
    format!("echo | socat -t 3 - {address},connect-timeout=3,readbytes=80")
}

/// Checks which server responded to a [`request`], and which client address it saw.
pub(crate) fn check_response(response: &str, server: &str, source: Option<IpAddr>) -> Result<()> {
    let (name, seen) = response.split_once(' ').context("no response")?;
    let seen = seen.trim_matches(['[', ']']).parse::<IpAddr>()?.to_canonical();
    ensure!(name == server, "{name} responded instead of {server}");
    ensure!(source.is_none_or(|source| source == seen), "{name} saw {seen} instead of {source:?}");
    Ok(())
}

/// The fenced code blocks of one language in a page of the manual.
pub(crate) fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fenced = page.split("```").skip(1).step_by(2);
    fenced.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}
