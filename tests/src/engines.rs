//! Simulates several hosts on one machine, each with netnode and a container engine.
//!
//! Each host has its own mount, PID, network and UTS namespaces, and an init that reaps processes. All its files are in
//! memory, in the mount namespace of the test. Everything therefore ends with the test, even after `kill -9`, and the
//! machine's own engines, packet filter and `/run` are never touched.

mod cni;
mod containerd;
mod machine;
mod podman;
mod ssh;

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use nix::mount::{MsFlags, mount};

pub use self::{machine::Machine, ssh::HOME};
use crate::{
    binaries::Binaries, cluster::Cluster, hosts::Hosts, namespaces::set_apart, node::Node, skips,
};

/// The busybox image that is loaded into every engine. Containers sleep by default, and can serve `/www`.
pub const IMAGE: &str = "bb";
/// The environment variable that names a folder with the programs `caddy`, `traefik` and `prometheus`.
pub const PROXIES: &str = "NETDB_PROXIES";
/// The environment variable that names a folder with the programs of Kubernetes, etcd and Nomad.
pub const ORCHESTRATORS: &str = "NETDB_ORCHESTRATORS";
/// The environment variable that names a folder with Debian 13's unpacked packages of servers such as Redis.
pub const SERVERS: &str = "NETDB_SERVERS";
/// The environment variables that name a folder with the program `docker-compose` of that version.
pub const COMPOSE_2_40: &str = "NETDB_COMPOSE_2_40";
/// See [`COMPOSE_2_40`].
pub const COMPOSE_5: &str = "NETDB_COMPOSE_5";
/// The programs that engines and their hosts need.
const PROGRAMS: [&str; 7] =
    ["dockerd", "docker", "containerd", "runc", "iptables", "busybox", "tini"];
/// Enables the Docker network plugin on each node.
const FLAGS: &[&str] =
    &["--docker-plugin", "/run/docker/plugins/netnode.sock", "--public-services", "*"];

/// A Debian release with newer engines than this machine's. The `engines` lane builds its root file system.
#[derive(Clone, Copy, Debug)]
pub enum Debian {
    /// With Docker 26, Compose 2 and Podman 5.
    Trixie,
    /// With Docker 28.5.
    Forky,
}

impl Debian {
    /// The major version number.
    pub fn number(self) -> u8 {
        match self {
            Self::Trixie => 13,
            Self::Forky => 14,
        }
    }

    /// The environment variable with the path of the release's root file system.
    pub fn variable(self) -> String {
        format!("NETDB_DEBIAN_{}", self.number())
    }
}

/// A netnode cluster on hosts that can run container engines, all on one network.
#[derive(Debug)]
pub struct Engines {
    /// The nodes; `n1` runs on the first host.
    pub cluster: Cluster,
    /// The hosts, with their engines.
    pub machines: Vec<Machine>,
    /// The network namespaces of all hosts, including hosts without an engine.
    pub hosts: Hosts,
    /// The root file system of each host that doesn't run this machine's programs.
    roots: Vec<Option<PathBuf>>,
    /// Whether a host starts `sshd` when it boots.
    has_sshd: bool,
}

impl Engines {
    /// Starts `count` hosts, each with netnode and dockerd. Reports a skipped test and returns `None` if this
    /// machine can't run them.
    ///
    /// # Errors
    /// If a host or daemon fails to start.
    pub async fn start(test: &str, count: u8) -> Result<Option<Self>> {
        Self::start_on(test, &vec![None; count.into()]).await
    }

    /// Like [`Engines::start`], with a newer Debian on some hosts. Also returns `None` if a root file system
    /// is missing.
    ///
    /// # Errors
    /// If a host or daemon fails to start.
    pub async fn start_on(test: &str, systems: &[Option<Debian>]) -> Result<Option<Self>> {
        let Some(mut engines) = Self::boot(test, systems).await? else { return Ok(None) };
        for machine in &mut engines.machines {
            machine.start_docker(&[]).await?;
        }
        Ok(Some(engines))
    }

    /// Starts hosts with netnode, but doesn't start their container engines.
    ///
    /// # Errors
    /// If a host or daemon fails to start.
    pub async fn without_engines(test: &str, count: u8) -> Result<Option<Self>> {
        Self::boot(test, &vec![None; count.into()]).await
    }

    /// Like [`Engines::without_engines`], on Debian 13.
    ///
    /// # Errors
    /// If a host or daemon fails to start.
    pub async fn on_debian_13(test: &str, count: u8) -> Result<Option<Self>> {
        Self::boot(test, &vec![Some(Debian::Trixie); count.into()]).await
    }

    /// Cuts the power of these hosts. Their files remain, including data that was not synced.
    pub fn power_off(&mut self, indices: &[usize]) -> Result<()> {
        // Unplug the hosts first, because the kernel closes the connections of a killed process.
        indices.iter().try_for_each(|index| self.hosts.set_plugged(*index, false))?;
        for index in indices {
            let node = self.cluster.nodes.get_mut(*index).context("no such node")?;
            if node.pid().is_some() {
                node.kill()?;
            }
            self.machines.get_mut(*index).context("no such host")?.kill();
        }
        Ok(())
    }

    /// Boots a host that is off in new namespaces, and starts netnode and then dockerd.
    pub async fn power_on(&mut self, index: usize) -> Result<()> {
        let folder = self.hosts.namespaces.folder().to_owned();
        let root = self.roots.get(index).and_then(Option::as_deref);
        let machine = self.machines.get_mut(index).context("no such host")?;
        *machine = Machine::boot(self.hosts.reset(index)?, &folder, root)?;
        let node = self.cluster.nodes.get_mut(index).context("no such node")?;
        node.set_host(machine.host.clone());
        node.start().await?;
        link_sockets(machine, node).await?;
        // Containers that restart with Docker may mount directories below the home.
        if self.has_sshd {
            ssh::start_sshd(machine, node).await?;
        }
        machine.start_docker(&[]).await
    }

    async fn boot(test: &str, systems: &[Option<Debian>]) -> Result<Option<Self>> {
        let root = |debian: Debian| env::var_os(debian.variable()).map(PathBuf::from);
        if let Some(debian) = systems.iter().flatten().find(|debian| root(**debian).is_none()) {
            let why = format!(
                "no files of Debian {}: `cargo xtask test --long --lane engines` has them",
                debian.number()
            );
            skips::left_out(test, &why);
            return Ok(None);
        }
        if let Err(why) = check_and_isolate() {
            skips::left_out(test, &why);
            return Ok(None);
        }
        let mut hosts = Hosts::new(systems.len().try_into()?)?;
        let folder = hosts.namespaces.folder().to_owned();
        // Make the folder a shared mount, so that network namespaces which the test later mounts in it are visible in
        // the hosts' mount namespaces.
        mount(None::<&Path>, &folder, None::<&Path>, MsFlags::MS_SHARED, None::<&Path>)?;
        make_image(&folder.join("image"))?;
        let mut machines = Vec::new();
        let roots: Vec<_> = systems.iter().map(|system| system.and_then(root)).collect();
        for (host, root) in hosts.hosts.iter_mut().zip(&roots) {
            machines.push(Machine::boot(host, &folder, root.as_deref())?);
        }
        let cluster = Cluster::on_hosts(Binaries::find()?, &hosts.hosts, FLAGS).await?;
        for (machine, node) in machines.iter().zip(&cluster.nodes) {
            link_sockets(machine, node).await?;
        }
        Ok(Some(Self { cluster, machines, hosts, roots, has_sshd: false }))
    }
}

/// Links the node's socket directory to `/run/netnode`, so that netnode's read-only Docker socket is at its default path.
async fn link_sockets(machine: &Machine, node: &Node) -> Result<()> {
    let folder = node.socket().with_extension("").display().to_string();
    machine.run(&["ln", "-s", &folder, "/run/netnode"]).await.map(drop)
}

/// Checks that the required programs are installed, and moves this thread into new namespaces.
pub fn check_and_isolate() -> Result<(), String> {
    let missing: Vec<&str> =
        PROGRAMS.into_iter().filter(|name| program_path(name).is_none()).collect();
    if !missing.is_empty() {
        return Err(format!("not installed: {}", missing.join(", ")));
    }
    set_apart()
}

/// Looks up a program in `$PATH`.
fn program_path(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).map(|folder| folder.join(name)).find(|file| file.is_file())
}

/// Makes a folder with the root file system of [`IMAGE`], and packs it into a file beside it.
pub fn make_image(root: &Path) -> Result<()> {
    for folder in ["bin", "etc", "root", "tmp", "www"] {
        fs::create_dir_all(root.join(folder))?;
    }
    fs::write(root.join("etc/passwd"), "root:x:0:0::/root:/bin/sh\n")?;
    let listed = Command::new("busybox").arg("--list").output().context("busybox")?;
    fs::copy(program_path("busybox").context("busybox")?, root.join("bin/busybox"))?;
    for name in String::from_utf8(listed.stdout)?.lines().filter(|name| *name != "busybox") {
        symlink("busybox", root.join("bin").join(name))?;
    }
    let packed = Command::new("tar")
        .arg("-cf")
        .arg(root.with_extension("tar"))
        .arg("-C")
        .arg(root)
        .arg(".")
        .status()?;
    ensure!(packed.success(), "packing the image: {packed}");
    Ok(())
}
