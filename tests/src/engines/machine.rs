//! One host with an engine: its namespaces, its init and its daemons.

use std::{
    collections::BTreeMap,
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
use crate::{command::run, hosts::Host, namespaces::spawn_init, wait::until};

/// Makes the host's own places, and becomes its init. That ends when its standard input does, which the test holds. With a
/// third word its programs are those below that folder: its `/usr` comes last, since the commands here are the machine's.
const BOOT: &str = r#"set -e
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
/// The name of Docker's engine among the daemons.
const DOCKERD: &str = "dockerd";
/// Where the kernel shows control groups, of either version.
const CGROUPS: &str = "/sys/fs/cgroup";
/// How long what ends may hold a control group.
const LINGERS: Duration = Duration::from_secs(2);
/// The lines of a daemon's log that are shown after a failure.
const TAIL: usize = 30;

/// A host with an engine.
#[derive(Debug)]
pub struct Machine {
    /// Its network namespace, its address and its init.
    pub host: Host,
    name: String,
    /// Its files, seen by the test as well.
    folder: PathBuf,
    init: Child,
    /// Those that were started on it. They are children of the test: the last process of a PID
    /// namespace only ends when they have been waited for.
    daemons: BTreeMap<String, Child>,
}

impl Machine {
    /// Gives a host mounts and processes of its own, files in `folder`, and the programs below `root` if that is named.
    pub(super) fn boot(host: &mut Host, folder: &Path, root: Option<&Path>) -> Result<Self> {
        let name = host.namespace.file_name().context("a host has a name")?.to_string_lossy();
        let own = folder.join(format!("{name}.files"));
        fs::create_dir_all(own.join("client"))?;
        let resolv = own.join("resolv.conf");
        fs::write(&resolv, "nameserver 192.0.2.254\noptions timeout:1 attempts:1\n")?;
        let mut boot = Command::new("sh");
        boot.args(["-c", BOOT, "sh", &name]).arg(&resolv).arg(root.unwrap_or(Path::new("")));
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

    /// The folder with its files: `resolv.conf`, logs, sockets and what the engine stores.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The control group, below those of all controllers, for what its engines start. It is removed with the host.
    pub fn cgroup(&self) -> String {
        let folder = self.folder.parent().and_then(Path::file_name).unwrap_or_default();
        format!("netdb{}-{}", folder.display(), self.name)
    }

    /// Runs a program on it to its end; returns its output.
    pub async fn run(&self, words: &[&str]) -> Result<String> {
        let (program, words) = words.split_first().context("a program")?;
        let mut command = self.host.command(program);
        command.args(words);
        let ended = run(&mut command.into()).await?.succeeded()?;
        Ok(ended.stdout.trim().to_owned())
    }

    /// Starts a daemon on it, with its output in the log of that name.
    pub fn start(&mut self, name: &str, command: &mut Command) -> Result<()> {
        ensure!(!self.daemons.contains_key(name), "{name} runs already");
        let path = self.folder.join(name).with_extension("log");
        let log = OpenOptions::new().append(true).create(true).open(path)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.daemons.insert(name.to_owned(), self.host.spawn(command)?);
        Ok(())
    }

    /// Ends a daemon by a signal, and waits for its end.
    pub async fn end(&mut self, name: &str, signal: Signal) -> Result<()> {
        let daemon = self.daemons.get_mut(name).with_context(|| format!("{name} does not run"))?;
        kill(Pid::from_raw(i32::try_from(daemon.id())?), signal)?;
        until(&format!("{name} has ended"), async || daemon.try_wait()?.context("it runs")).await?;
        self.daemons.remove(name);
        Ok(())
    }

    /// The end of the log of a daemon.
    pub fn log(&self, name: &str) -> String {
        let log =
            fs::read_to_string(self.folder.join(name).with_extension("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines.get(lines.len().saturating_sub(TAIL)..).unwrap_or_default();
        format!("--- the end of {name}'s log on {} ---\n{}", self.name, tail.join("\n"))
    }

    /// Starts Docker's engine with these flags, and waits until it answers. It has the image
    /// [`IMAGE`] then. As a daemon it is called `dockerd`.
    pub async fn start_docker(&mut self, flags: &[&str]) -> Result<()> {
        let (data, socket) = (self.folder.join("docker"), self.folder.join("docker.sock"));
        let mut dockerd = Command::new("dockerd");
        dockerd
            .args(["--log-level", "warn"])
            .arg("--data-root")
            .arg(&data)
            .args(["--host", "unix:///run/docker.sock"]);
        dockerd.arg("--host").arg(format!("unix://{}", socket.display()));
        dockerd.arg("--cgroup-parent").arg(format!("/{}", self.cgroup()));
        self.start(DOCKERD, dockerd.args(flags))?;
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

    /// Runs a shell line in the host's folder, with the engine's client first on the path; returns its output.
    pub async fn shell(&self, line: &str) -> Result<String> {
        let mut command = self.docker_client("sh");
        let script = format!("PATH=/usr/bin:$PATH; cd \"$0\" && {{ {line}\n}}");
        command.args(["-c", &script]).arg(&self.folder);
        let ended = run(&mut command.into()).await?.succeeded()?;
        Ok(ended.stdout.trim().to_owned())
    }

    /// Runs Docker's client against the engine; returns its output.
    pub async fn docker(&self, words: &[&str]) -> Result<String> {
        let mut command = self.docker_client("docker");
        command.args(words);
        let ended = run(&mut command.into()).await?.succeeded()?;
        Ok(ended.stdout.trim().to_owned())
    }

    /// A client of the engine, such as `docker` or `docker-compose`, for the caller to run. It is the one that was
    /// installed with the engine: newer ones refuse some options.
    pub fn docker_client(&self, program: &str) -> Command {
        let engine = program_path(DOCKERD);
        let prefix = engine.as_ref().and_then(|engine| engine.parent()?.parent());
        let beside = prefix.map(|prefix| prefix.join("bin").join(program));
        let beside = beside.filter(|client| client.is_file());
        let mut command = self.host.command(beside.unwrap_or_else(|| program.into()));
        let socket = format!("unix://{}", self.folder.join("docker.sock").display());
        command.env("DOCKER_HOST", socket).env("DOCKER_CONFIG", self.folder.join("client"));
        command.env_remove("DOCKER_CONTEXT");
        command
    }

    /// Runs Compose with these variables, for the project `shop` unless they name another. Later files add to earlier ones.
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

    /// Starts a container with these flags and this command, or one that sleeps; returns its process ID on the host.
    pub async fn container(&self, name: &str, flags: &[&str], command: &[&str]) -> Result<u32> {
        let own = ["run", "--detach", "--stop-timeout", "1", "--name", name];
        self.docker(&[&own, flags, &[IMAGE], command].concat()).await?;
        self.pid(name).await
    }

    /// The process ID of a container on the host.
    pub async fn pid(&self, container: &str) -> Result<u32> {
        Ok(self.docker(&["inspect", "--format", "{{.State.Pid}}", container]).await?.parse()?)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if thread::panicking() {
            self.daemons.keys().for_each(|name| eprintln!("{}", self.log(name)));
        }
        // Every other process of the host ends with this one. Errors only mean that they have ended.
        let _ = self.init.kill();
        self.daemons.values_mut().for_each(|daemon| drop(daemon.wait()));
        let _ = self.init.wait();
        remove_cgroups(&self.cgroup());
    }
}

/// Removes a control group of every controller, with those in it.
fn remove_cgroups(name: &str) {
    let deadline = Instant::now() + LINGERS;
    let controllers =
        fs::read_dir(CGROUPS).into_iter().flatten().flatten().map(|entry| entry.path());
    for group in controllers.chain([PathBuf::from(CGROUPS)]).map(|folder| folder.join(name)) {
        while group.exists() && !removed(&group) && Instant::now() < deadline {
            thread::yield_now();
        }
    }
}

/// Removes folders only: the files of control groups go with them.
fn removed(group: &Path) -> bool {
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    for below in entries.map(|entry| entry.path()).filter(|path| path.is_dir()) {
        removed(&below);
    }
    fs::remove_dir(group).is_ok()
}
