//! One host with an engine: its namespaces, its init and its daemons.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{IMAGE, program_path};
use crate::{
    command::{run, run_within},
    hosts::Host,
    namespaces::spawn_init,
    wait::{default_timeout, until},
};

/// Sets up the host's private mounts and becomes its init, which exits when the test closes its standard
/// input. The optional third argument is a root file system to take programs from. `/usr` is mounted last,
/// because the script itself uses this machine's commands.
const BOOT_SCRIPT: &str = r#"set -e
mount --make-rslave /; mount -t proc proc /proc; hostname "$1"
[ -z "$3" ] || mount --bind -o ro "$3/etc" /etc
resolv=$(readlink -m /etc/resolv.conf)
mount -t tmpfs tmpfs /run; mkdir -p /run/lock /run/netns /run/docker/plugins
mount -t tmpfs tmpfs /etc/docker
[ -e "$resolv" ] || { mkdir -p "${resolv%/*}"; : > "$resolv"; }
mount --bind "$2" "$resolv"
[ -z "$3" ] || mount --bind -o ro "$3/usr" /usr
echo ready
exec tini -- cat"#;
/// A script that copies the busybox test image, adds `$program` and its libraries, and imports the result into Docker
/// as `$image`.
const PACK_SCRIPT: &str = r#"rm -rf root; cp -a ../image root; cp --remove-destination "$program" root/bin
for library in $(ldd "$program" /usr/bin/true | grep -v ":$" | grep -o '/[^ ]*'); do cp -L --parents "$library" root; done
printf '#!/bin/sh\nexec nc localhost 5432 </dev/null\n' > root/bin/pg_isready; chmod +x root/bin/pg_isready
tar -C root -c . | docker import --change "$instruction" - "$image"; rm -r root"#;
/// The key of dockerd in the map of daemons.
const DOCKERD: &str = "dockerd";
/// Makes Go programs collect garbage less often. Docker starts several short-lived programs for each container, which
/// would otherwise collect garbage while they initialise.
const RARE_GARBAGE_COLLECTION: (&str, &str) = ("GOGC", "400");
/// A file of the `distutils` in Debian 12's Python. Newer versions of Python have only the copy in setuptools.
const STANDARD_DISTUTILS: &str = "/usr/lib/python3.11/distutils/spawn.py";
/// The mount point of cgroups, v1 or v2.
const CGROUPS: &str = "/sys/fs/cgroup";
/// How long exiting processes may keep a cgroup busy.
const CGROUP_REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The lines of a daemon's log that are shown after a failure.
const LOG_TAIL_LINES: usize = 30;

/// A host with an engine.
#[derive(Debug)]
pub struct Machine {
    /// The host's network namespace, address and init process.
    pub host: Host,
    name: String,
    /// The directory of the host's files, which the test can access too.
    folder: PathBuf,
    init: Child,
    /// The daemons started on this host. The test is their parent and must reap them, or the last process of
    /// the PID namespace can't exit.
    daemons: BTreeMap<String, Child>,
}

impl Machine {
    /// Creates mount and PID namespaces for a host, with files in `folder`. If `root` is set, the host runs
    /// the programs of that root file system.
    pub fn boot(host: &mut Host, folder: &Path, root: Option<&Path>) -> Result<Self> {
        Self::boot_with(host, folder, BOOT_SCRIPT, root.unwrap_or(Path::new("")).as_os_str())
    }

    /// Boots a host with a script that prints `ready` and becomes its init. The script's arguments are the host's
    /// name, its `resolv.conf` in [`Machine::folder`], and `argument`. Cgroups that the script lists in the file
    /// `cgroups` of that folder are removed with the host.
    pub fn boot_with(
        host: &mut Host,
        folder: &Path,
        script: &str,
        argument: &OsStr,
    ) -> Result<Self> {
        let name = host.namespace.file_name().context("a host has a name")?.to_string_lossy();
        let own = folder.join(format!("{name}.files"));
        fs::create_dir_all(own.join("client"))?;
        let resolv = own.join("resolv.conf");
        fs::write(&resolv, "nameserver 192.0.2.254\noptions timeout:1 attempts:1\n")?;
        let mut boot = Command::new("sh");
        boot.args(["-c", script, "sh", &name]).arg(&resolv).arg(argument);
        boot.stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(own.join("boot.log"))?);
        let mut init = spawn_init(&host.namespace, &mut boot)?;
        host.init = Some(init.id());
        let mut said = String::new();
        BufReader::new(init.stdout.take().context("a pipe")?).read_line(&mut said)?;
        let machine = Self {
            host: host.clone(),
            name: name.into(),
            folder: own,
            init,
            daemons: BTreeMap::new(),
        };
        ensure!(said == "ready\n", "{} does not boot: {}", machine.name, machine.log("boot"));
        Ok(machine)
    }

    /// The directory with the host's `resolv.conf`, logs, sockets and engine data.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The name of the parent cgroup of this host's containers, under every controller. The cgroup is removed
    /// with the host.
    pub fn cgroup(&self) -> String {
        let folder = self.folder.parent().and_then(Path::file_name).unwrap_or_default();
        format!("netdb{}-{}", folder.display(), self.name)
    }

    /// Runs a program on this host; returns its output.
    pub async fn run(&self, words: &[&str]) -> Result<String> {
        let (program, words) = words.split_first().context("a program")?;
        let mut command = self.host.command(program);
        command.args(words);
        let ended = run(&mut command.into()).await?.succeeded()?;
        Ok(ended.stdout.trim().to_owned())
    }

    /// Starts a daemon on this host, logging to `NAME.log`.
    pub fn start(&mut self, name: &str, command: &mut Command) -> Result<()> {
        ensure!(!self.daemons.contains_key(name), "{name} runs already");
        let path = self.folder.join(name).with_extension("log");
        let log = OpenOptions::new().append(true).create(true).open(path)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.daemons.insert(name.to_owned(), self.host.spawn(command)?);
        Ok(())
    }

    /// Sends a signal to a daemon, and waits for it to exit.
    pub async fn end(&mut self, name: &str, signal: Signal) -> Result<()> {
        let daemon = self.daemons.get_mut(name).with_context(|| format!("{name} does not run"))?;
        kill(Pid::from_raw(i32::try_from(daemon.id())?), signal)?;
        until(&format!("{name} has ended"), async || daemon.try_wait()?.context("it runs")).await?;
        self.daemons.remove(name);
        Ok(())
    }

    /// The last lines of a daemon's log.
    pub fn log(&self, name: &str) -> String {
        let log =
            fs::read_to_string(self.folder.join(name).with_extension("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines.get(lines.len().saturating_sub(LOG_TAIL_LINES)..).unwrap_or_default();
        format!("--- the end of {name}'s log on {} ---\n{}", self.name, tail.join("\n"))
    }

    /// Starts the daemon `dockerd` with these flags, and waits until it responds and has the image [`IMAGE`].
    pub async fn start_docker(&mut self, flags: &[&str]) -> Result<()> {
        self.start_docker_with(Command::new(DOCKERD), flags).await
    }

    /// Like [`Machine::start_docker`], with a command that passes its further arguments to `dockerd`.
    pub async fn start_docker_with(&mut self, mut dockerd: Command, flags: &[&str]) -> Result<()> {
        let (data, socket) = (self.folder.join("docker"), self.folder.join("docker.sock"));
        dockerd
            .args(["--log-level", "warn"])
            .arg("--data-root")
            .arg(&data)
            .args(["--host", "unix:///run/docker.sock"]);
        dockerd.arg("--host").arg(format!("unix://{}", socket.display()));
        dockerd.arg("--cgroup-parent").arg(format!("/{}", self.cgroup()));
        self.start(DOCKERD, dockerd.args(flags).envs([RARE_GARBAGE_COLLECTION]))?;
        let answers = until("dockerd answers", async || {
            let dockerd = self.daemons.get_mut(DOCKERD).context("it was started")?;
            if let Some(status) = dockerd.try_wait()? {
                return Ok(Err(anyhow!("dockerd ended: {status}")));
            }
            ensure!(socket.exists(), "it has no socket");
            self.docker(&["version"]).await.map(Ok)
        });
        answers.await.flatten().with_context(|| self.log(DOCKERD))?;
        if self.docker(&["images", "--quiet", IMAGE]).await?.is_empty() {
            self.import(IMAGE, &[r#"CMD ["sleep", "3600"]"#]).await?;
        }
        Ok(())
    }

    /// Creates an image with the files of [`IMAGE`] and these Dockerfile instructions.
    pub async fn import(&self, image: &str, instructions: &[&str]) -> Result<()> {
        let packed = self.folder.with_file_name("image.tar").display().to_string();
        let changes = instructions.iter().flat_map(|instruction| ["--change", instruction]);
        let words: Vec<&str> =
            ["import"].into_iter().chain(changes).chain([&*packed, image]).collect();
        self.docker(&words).await.map(drop)
    }

    /// Like [`Machine::import`], with one more program and a stand-in for `pg_isready`.
    pub async fn import_with(&self, image: &str, program: &str, instruction: &str) -> Result<()> {
        let variables = format!("image={image} program='{program}' instruction='{instruction}'");
        self.shell(&format!("set -e; {variables}\n{PACK_SCRIPT}")).await.map(drop)
    }

    /// Runs a shell line in the host's folder, with the engine's client first on the path; returns its output.
    pub async fn shell(&self, line: &str) -> Result<String> {
        self.shell_within(default_timeout(), line).await
    }

    /// Like [`Machine::shell`], with a custom timeout.
    pub async fn shell_within(&self, limit: Duration, line: &str) -> Result<String> {
        let mut command = self.docker_client("sh");
        let script = format!("PATH=/usr/bin:$PATH; cd \"$0\" && {{ {line}\n}}");
        command.args(["-c", &script]).arg(&self.folder);
        let ended = run_within(limit, &mut command.into()).await?.succeeded()?;
        Ok(ended.stdout.trim().to_owned())
    }

    /// Runs Docker's client against the engine; returns its output.
    pub async fn docker(&self, words: &[&str]) -> Result<String> {
        let mut command = self.docker_client("docker");
        command.args(words);
        let ended = run(&mut command.into()).await?.succeeded()?;
        Ok(ended.stdout.trim().to_owned())
    }

    /// Builds a command for a client such as `docker` or `docker-compose`. Prefers the client that was
    /// installed with the engine, because newer clients reject some options.
    pub fn docker_client(&self, program: &str) -> Command {
        let engine = program_path(DOCKERD);
        let prefix = engine.as_ref().and_then(|engine| engine.parent()?.parent());
        let beside = prefix.map(|prefix| prefix.join("bin").join(program));
        let beside = beside.filter(|client| client.is_file());
        let mut command = self.host.command(beside.unwrap_or_else(|| program.into()));
        let socket = format!("unix://{}", self.folder.join("docker.sock").display());
        command.env("DOCKER_HOST", socket).env("DOCKER_CONFIG", self.folder.join("client"));
        command.env_remove("DOCKER_CONTEXT").envs([RARE_GARBAGE_COLLECTION]);
        if Path::new(STANDARD_DISTUTILS).exists() {
            // Compose 1 starts in half the time if its import of `distutils` doesn't load all of setuptools.
            command.env("SETUPTOOLS_USE_DISTUTILS", "stdlib");
        }
        command
    }

    /// Runs Compose on `files`, merged in order. The project is `shop`, unless `variables` names another project.
    pub async fn compose(
        &self,
        files: &[&str],
        variables: &[(&str, &str)],
        words: &[&str],
    ) -> Result<()> {
        let mut compose = self.docker_client("docker-compose");
        compose.env("COMPOSE_PROJECT_NAME", "shop").envs(variables.iter().copied());
        for (text, number) in files.iter().zip(0..) {
            let file = self.folder.join(format!("compose-{number}.yml"));
            fs::write(&file, text)?;
            compose.arg("--file").arg(file);
        }
        compose.args(words);
        run(&mut compose.into()).await?.succeeded().map(drop)
    }

    /// Starts a container, which sleeps if `command` is empty; returns its process ID on the host.
    pub async fn container(&self, name: &str, flags: &[&str], command: &[&str]) -> Result<u32> {
        let own = ["run", "--detach", "--stop-timeout", "1", "--name", name];
        self.docker(&[&own, flags, &[IMAGE], command].concat()).await?;
        self.pid(name).await
    }

    /// The process ID of a container on the host.
    pub async fn pid(&self, container: &str) -> Result<u32> {
        Ok(self.docker(&["inspect", "--format", "{{.State.Pid}}", container]).await?.parse()?)
    }

    /// Kills all processes of the host. The caller must have reaped the processes that it started there itself.
    pub(super) fn kill(&mut self) {
        // Killing init kills all processes of the host. Errors only mean that they have already exited.
        let _ = self.init.kill();
        self.daemons.values_mut().for_each(|daemon| drop(daemon.wait()));
        let _ = self.init.wait();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if thread::panicking() {
            self.daemons.keys().for_each(|name| eprintln!("{}", self.log(name)));
        }
        self.kill();
        let listed = fs::read_to_string(self.folder.join("cgroups")).unwrap_or_default();
        listed.lines().for_each(remove_cgroups);
        remove_cgroups(&self.cgroup());
    }
}

/// Removes a cgroup and its descendants under every controller, or under one if `name` is an absolute path.
fn remove_cgroups(name: &str) {
    let deadline = Instant::now() + CGROUP_REMOVAL_TIMEOUT;
    let controllers =
        fs::read_dir(CGROUPS).into_iter().flatten().flatten().map(|entry| entry.path());
    for group in controllers.chain([PathBuf::from(CGROUPS)]).map(|folder| folder.join(name)) {
        while group.exists() && !remove_cgroup_tree(&group) && Instant::now() < deadline {
            thread::yield_now();
        }
    }
}

/// Removes a cgroup recursively. Only directories need removing: the kernel removes their files.
fn remove_cgroup_tree(group: &Path) -> bool {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    for below in entries.map(|entry| entry.path()).filter(|path| path.is_dir()) {
        remove_cgroup_tree(&below);
    }
    fs::remove_dir(group).is_ok()
}
