//! Runs Docker Swarm on two more hosts of the same switch, as a baseline.
//!
//! The cost of an overlay depends on the machine and its load, so the baseline must be measured at the same
//! time.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Stdio},
};

use anyhow::{Context, Result, ensure};
use netdb_tests::{command::run, hosts::Host, namespaces::inside, wait::until};
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use tempfile::TempDir;
use xtask::netns::tool;

use super::wire::{Layers, NetPath};

const NETWORK: &str = "beside";
const CONTAINER: &str = "fixed";
/// Folders of the host that the container mounts, so that its image can be empty.
const PROGRAMS: [&str; 4] = ["/usr", "/bin", "/lib", "/lib64"];
/// dockerd gets a `/run` of its own, for its firewall lock and its plugins.
const DAEMON: &str = "mount -t tmpfs tmpfs /run && exec dockerd \"$@\"";

/// A dockerd on one host, with one container.
struct Engine {
    host: Host,
    daemon: Child,
    socket: String,
    // Declared last, so that the directory is removed only after dockerd has ended.
    folder: TempDir,
}

/// Two hosts, and an overlay network with a container on each.
pub(crate) struct Swarm {
    first: Engine,
    second: Engine,
}

/// Returns the reason if Swarm can't run on this machine.
pub(super) fn missing() -> Option<&'static str> {
    let runs = |program| tool(program).arg("--version").stdout(Stdio::null()).status().is_ok();
    match () {
        () if !geteuid().is_root() => Some("dockerd needs root"),
        () if !runs("dockerd") || !runs("docker") => Some(
            "`dockerd` or `docker` is missing: on Debian `apt-get install docker.io` brings both",
        ),
        () => None,
    }
}

impl Swarm {
    pub(crate) async fn start(first: &Host, second: &Host) -> Result<Self> {
        let swarm = Self { first: Engine::start(first)?, second: Engine::start(second)? };
        let Self { first: manager, second: worker } = &swarm;
        manager.answers().await?;
        worker.answers().await?;
        let manager_at = manager.host.address.to_string();
        manager.docker(&["swarm", "init", "--advertise-addr", &manager_at]).await?;
        let token = manager.docker(&["swarm", "join-token", "--quiet", "worker"]).await?;
        worker.docker(&["swarm", "join", "--token", &token, &manager_at]).await?;
        manager.docker(&["network", "create", "-d", "overlay", "--attachable", NETWORK]).await?;
        manager.plug().await?;
        worker.plug().await?;
        Ok(swarm)
    }

    /// Returns the two paths to compare: the underlay between the Swarm hosts, and the overlay between their
    /// containers.
    pub(super) async fn layers(&self) -> Result<Layers> {
        let Self { first, second } = self;
        let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        let address = second.inspect(address).await?;
        Ok(Layers {
            plain: NetPath::between_hosts(&first.host, &second.host),
            through: NetPath {
                from: first.sandbox().await?,
                to: second.sandbox().await?,
                address: address.parse().with_context(|| format!("no address: {address}"))?,
            },
        })
    }
}

impl Engine {
    fn start(host: &Host) -> Result<Self> {
        let folder = tempfile::tempdir().context("making a folder for dockerd")?;
        let at = |name: &str| folder.path().join(name).display().to_string();
        let socket = format!("unix://{}", at("docker.sock"));
        let mut command = tool("unshare");
        command.args(["--mount", "sh", "-c", DAEMON, "dockerd", "--host", &socket]);
        command.args(["--data-root", &at("data"), "--exec-root", &at("exec")]);
        command.args(["--pidfile", &at("pid")]).stdin(Stdio::null());
        let log = File::create(at("log"))?;
        command.stdout(log.try_clone()?).stderr(log);
        let daemon = inside(&host.namespace, || command.spawn())?.context("starting dockerd")?;
        Ok(Self { host: host.clone(), daemon, socket, folder })
    }

    async fn answers(&self) -> Result<()> {
        until("dockerd answered", async || self.docker(&["version"]).await.map(drop))
            .await
            .with_context(|| {
                let log = fs::read_to_string(self.folder.path().join("log"));
                format!("dockerd said:\n{}", log.unwrap_or_default())
            })
    }

    /// Runs the `docker` client against this engine, and returns its output without the final line break.
    async fn docker(&self, words: &[&str]) -> Result<String> {
        let mut command = tool("docker");
        command.args(["--host", &self.socket]).args(words);
        let said = run(&mut command.into()).await?.succeeded()?.stdout;
        Ok(said.trim_end().to_owned())
    }

    /// Starts the container on the network.
    async fn plug(&self) -> Result<()> {
        let nothing = self.folder.path().join("empty.tar");
        // An empty tar archive is just two blocks of zeros.
        fs::write(&nothing, [0; 1_024])?;
        self.docker(&["import", &nothing.display().to_string(), "empty"]).await?;
        let mut words = vec!["run", "--detach", "--stop-signal", "KILL", "--name", CONTAINER];
        words.extend(["--network", NETWORK]);
        let mounts = PROGRAMS.map(|folder| format!("{folder}:{folder}:ro"));
        words.extend(mounts.iter().flat_map(|mount| ["--volume", mount]));
        words.extend(["empty", "/usr/bin/sleep", "infinity"]);
        self.docker(&words).await.map(drop)
    }

    async fn inspect(&self, format: &str) -> Result<String> {
        self.docker(&["inspect", "--format", format, CONTAINER]).await
    }

    /// The network namespace of the container.
    async fn sandbox(&self) -> Result<PathBuf> {
        let pid = self.inspect("{{.State.Pid}}").await?;
        ensure!(pid != "0", "the container of {} does not run", self.host.address);
        Ok(format!("/proc/{pid}/ns/net").into())
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // Signal dockerd, which then stops its containers and containerd. An error only means that dockerd has already
        // exited.
        let _ = i32::try_from(self.daemon.id()).map(|id| kill(Pid::from_raw(id), Signal::SIGTERM));
        let _ = self.daemon.wait();
    }
}
