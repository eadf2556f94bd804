//! One node: its files and its process. Every test starts netnode through this module.
//!
//! A dropped node is killed by its process ID and awaited, so that its files can be removed.

use std::{
    env,
    fs::{self, OpenOptions},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use netnode_api::{
    client::Client,
    node::{MemberState, Status},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{
    binaries::Binaries,
    command::{Ended, run, shown, wait},
    hosts::Host,
    wait::{POLL_INTERVAL, default_timeout, poll, until},
};

/// The prefix of netnode's environment variables. Nodes must not inherit the developer's settings.
const ENV_PREFIX: &str = "NETNODE_";
/// The service manager's notification variables, which nodes must not inherit from the test process.
const SERVICE_MANAGER_ENV: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];
/// The number of log lines that are shown after a failure.
const LOG_TAIL_LINES: usize = 40;

/// The default failure detection flags in tests. They are tolerant, because a node on a busy machine can stall for
/// seconds, and must not be suspected or declared failed for that.
const TOLERANT_DETECTION: &[&str] = &["--probe-timeout", "600ms", "--suspicion", "20s"];
/// Flags for fast failure detection, as in the `local` profile. Used by the demo, and by tests that wait until a node
/// is declared failed.
pub const FAST_DETECTION: &[&str] = &["--probe-timeout", "80ms", "--suspicion", "800ms"];
/// Flags that give a test node production timing: the `lan` profile, with that profile's failure detection timeouts
/// instead of the tests' defaults.
pub const LAN_PROFILE: &[&str] =
    &["--profile", "lan", "--probe-timeout", "150ms", "--suspicion", "1800ms"];

/// One node, running or not.
#[derive(Debug)]
pub struct Node {
    binaries: Binaries,
    name: String,
    address: SocketAddr,
    state_dir: PathBuf,
    socket: PathBuf,
    log: PathBuf,
    flags: Vec<String>,
    variables: Vec<(String, String)>,
    /// Whether `--listen` is passed to netnode.
    sets_listen: bool,
    /// Whether the profile and the failure detection of tests are passed to netnode.
    has_test_timers: bool,
    /// The command that starts netnode, such as `prlimit`; empty if netnode is started directly.
    launcher: Vec<String>,
    /// The simulated host, or `None` to run in the test's own namespaces.
    host: Option<Host>,
    client: Client,
    process: Option<Child>,
}

impl Node {
    /// A node with its files in `directory`; nothing is started yet.
    pub fn new(
        binaries: Binaries,
        directory: &Path,
        name: &str,
        address: SocketAddr,
        flags: &[&str],
    ) -> Self {
        let socket = directory.join(format!("{name}.sock"));
        Self {
            binaries,
            name: name.to_owned(),
            address,
            state_dir: directory.join(name),
            client: Client::new(&socket).with_timeout(default_timeout()),
            socket,
            log: directory.join(format!("{name}.log")),
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            variables: Vec::new(),
            sets_listen: true,
            has_test_timers: true,
            launcher: Vec::new(),
            host: None,
            process: None,
        }
    }

    /// Makes the node run on `host`.
    #[must_use]
    pub fn on(mut self, host: Host) -> Self {
        self.host = Some(host);
        self
    }

    /// The node's name in the cluster.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The address on which the node listens for peers.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The directory passed as `--state-dir`.
    pub fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    /// The path of the control socket.
    pub fn socket(&self) -> PathBuf {
        self.socket.clone()
    }

    /// Changes the state directory, from the next start on.
    pub fn set_state_dir(&mut self, state_dir: PathBuf) {
        self.state_dir = state_dir;
    }

    /// Changes the simulated host, from the next start on.
    pub fn set_host(&mut self, host: Host) {
        self.host = Some(host);
    }

    /// Changes the programs, from the next start on.
    pub fn set_binaries(&mut self, binaries: Binaries) {
        self.binaries = binaries;
    }

    /// A client for the node's control API.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Adds flags, from the next start on.
    pub fn add_flags(&mut self, flags: &[&str]) {
        self.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    }

    /// Sets an environment variable, from the next start on. A netnode setting overrides the harness's
    /// default.
    pub fn set(&mut self, variable: &str, value: &str) {
        self.variables.push((variable.to_owned(), value.to_owned()));
    }

    /// Sets a wrapper command, such as `prlimit`, from the next start on.
    pub fn set_launcher(&mut self, words: &[&str]) {
        self.launcher = words.iter().map(|word| (*word).to_owned()).collect();
    }

    /// Founds a cluster; returns its join token.
    pub async fn init(&self) -> Result<String> {
        let ended = self.netnode(&["init"]).await?.succeeded()?;
        Ok(ended.stdout.trim().to_owned())
    }

    /// Tries to join a cluster; the caller judges the result.
    pub async fn try_join(&self, token: &str, peers: &[SocketAddr]) -> Result<Ended> {
        let peers: Vec<String> = peers.iter().map(ToString::to_string).collect();
        let mut words = vec!["join", token];
        words.extend(peers.iter().map(String::as_str));
        self.netnode(&words).await
    }

    /// Joins a cluster.
    pub async fn join(&self, token: &str, peers: &[SocketAddr]) -> Result<()> {
        self.try_join(token, peers).await?.succeeded().map(drop)
    }

    /// Runs a one-shot netnode subcommand.
    pub async fn netnode(&self, words: &[&str]) -> Result<Ended> {
        let mut command = self.command(words);
        let line = shown(&command);
        let child = self.spawn_on_host(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
        wait(line.clone(), child.with_context(|| format!("starting `{line}`"))?).await
    }

    /// Leaves the setting `listen` at netnode's default.
    pub fn use_default_listen(&mut self) {
        self.sets_listen = false;
    }

    /// Drops the timers of tests and all flags so far, from the next start on. The node keeps its name, its address and
    /// its paths.
    pub fn use_default_settings(&mut self) {
        self.has_test_timers = false;
        self.flags.clear();
    }

    /// A command of netnode with this node's settings, for the caller to run. Flags in `words` override the settings.
    pub fn command(&self, words: &[&str]) -> Command {
        let mut command = match self.launcher.split_first() {
            Some((launcher, arguments)) => {
                let mut command = Command::new(launcher);
                command.args(arguments).arg(&self.binaries.netnode);
                command
            }
            None => Command::new(&self.binaries.netnode),
        };
        prepare_env(&mut command);
        let listen = ["--listen", &self.address.to_string()];
        let defaults = [
            &["--name", &self.name][..],
            if self.sets_listen { &listen[..] } else { &[] },
            if self.has_test_timers { &["--profile", "local"] } else { &[] },
            if self.has_test_timers { TOLERANT_DETECTION } else { &[] },
        ];
        // Omit a default flag if the test has set the matching environment variable, because the flag would override
        // it.
        let is_set = |flag: &str| {
            let variable = flag.replacen("--", ENV_PREFIX, 1).replace('-', "_").to_uppercase();
            self.variables.iter().any(|(name, _)| *name == variable)
        };
        let defaults = defaults.concat();
        command.args(defaults.as_chunks().0.iter().filter(|[flag, _]| !is_set(flag)).flatten());
        command.arg("--state-dir").arg(&self.state_dir).arg("--socket").arg(&self.socket);
        command.args(&self.flags).args(words).envs(self.variables.clone()).stdin(Stdio::null());
        command
    }

    /// Runs netdbctl against this node.
    pub async fn netdbctl(&self, words: &[&str]) -> Result<Ended> {
        run(&mut self.netdbctl_command(words).into()).await
    }

    /// A netdbctl command against this node, for the caller to run.
    pub fn netdbctl_command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.binaries.netdbctl);
        command.arg("--socket").arg(&self.socket).args(words);
        prepare_env(&mut command);
        command
    }

    /// Starts the daemon and waits until the control API responds.
    pub async fn start(&mut self) -> Result<Status> {
        self.spawn()?;
        self.wait_started().await
    }

    /// Waits until the control API responds.
    pub async fn wait_started(&mut self) -> Result<Status> {
        let what = format!("{} answers", self.name);
        let started = until(&what, async || {
            if let Some(status) = self.ended()? {
                // The process has ended: stop waiting.
                return Ok(Err(status));
            }
            Ok(Ok(self.client.status().await?))
        });
        match started.await {
            Ok(Ok(status)) => Ok(status),
            Ok(Err(status)) => bail!("{} ended at its start: {status}\n{}", self.name, self.tail()),
            Err(error) => Err(error.context(self.tail())),
        }
    }

    /// Starts the process without waiting.
    pub fn spawn(&mut self) -> Result<()> {
        self.spawn_logged(self.command(&[]))
    }

    /// Starts the daemon with a command from [`Node::command`], and redirects its output to the log.
    pub fn spawn_logged(&mut self, mut command: Command) -> Result<()> {
        let log = OpenOptions::new().append(true).create(true).open(&self.log)?;
        command.stdout(log.try_clone()?).stderr(log);
        self.spawn_command(command)
    }

    /// Starts the daemon without redirecting the command's standard streams.
    pub fn spawn_command(&mut self, mut command: Command) -> Result<()> {
        ensure!(self.process.is_none(), "{} runs already", self.name);
        let child = self.spawn_on_host(&mut command);
        self.process = Some(child.with_context(|| format!("starting {}", self.name))?);
        Ok(())
    }

    /// Waits for the process to exit, without signalling it.
    pub async fn wait_end(&mut self) -> Result<ExitStatus> {
        let what = format!("{} ended", self.name);
        let ended = until(&what, async || self.ended()?.context("it runs"));
        let status = ended.await.map_err(|error| error.context(self.tail()))?;
        self.process = None;
        Ok(status)
    }

    /// Stops the node gracefully.
    pub async fn terminate(&mut self) -> Result<()> {
        self.signal(Signal::SIGTERM)?;
        let status = self.wait_end().await?;
        ensure!(status.success(), "{} ended with {status} when told to stop", self.name);
        Ok(())
    }

    /// Kills the process with `SIGKILL`, and waits for it to exit.
    pub fn kill(&mut self) -> Result<()> {
        let Some(mut child) = self.process.take() else { bail!("{} does not run", self.name) };
        // If netnode was started through a wrapper command, it may be a child of that wrapper and outlive it, so kill
        // the wrapper's children too.
        let launched = if self.launcher.is_empty() { Vec::new() } else { children(child.id()) };
        for process in &launched {
            // An error only means that the process has already ended.
            let _ = kill(*process, Signal::SIGKILL);
        }
        child.kill()?;
        child.wait()?;
        poll(default_timeout(), POLL_INTERVAL, "netnode has ended", || {
            launched.iter().copied().all(has_ended)
        })
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.process.as_ref().with_context(|| format!("{} does not run", self.name))?;
        Ok(kill(Pid::from_raw(i32::try_from(child.id())?), signal)?)
    }

    /// The process ID, if the daemon is running.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// The exit status, if the daemon has exited.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        let child = self.process.as_mut().with_context(|| format!("{} does not run", self.name))?;
        Ok(child.try_wait()?)
    }

    /// Waits until the node sees exactly `count` members, itself included, all of them alive.
    pub async fn wait_alive(&self, count: usize) -> Result<()> {
        let what = format!("{} sees {count} live members and no others", self.name);
        until(&what, async || {
            let members = self.client.members().await?;
            let states = members.iter().filter(|m| m.state != MemberState::Left);
            let states: Vec<_> =
                states.map(|m| (m.name.as_deref().unwrap_or("?"), m.state)).collect();
            let alive = states
                .iter()
                .all(|(name, state)| *name != "?" && matches!(state, MemberState::Alive));
            ensure!(alive && states.len() == count, "it sees {states:?}");
            Ok(())
        })
        .await
    }

    /// The state of the member `other` as this node sees it; `None` if the member is unknown.
    pub async fn state_of(&self, other: &str) -> Result<Option<MemberState>> {
        let members = self.client.members().await?;
        let found = members.iter().find(|member| member.name.as_deref() == Some(other));
        Ok(found.map(|member| member.state))
    }

    /// The value of a counter since the node's start.
    pub async fn counter(&self, name: &str) -> Result<u64> {
        let stats = self.client.stats().await?;
        stats.counters.get(name).copied().with_context(|| format!("there is no counter {name}"))
    }

    /// Reads the node's whole log.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Truncates the node's log.
    pub fn clear_log(&self) -> Result<()> {
        Ok(fs::write(&self.log, "")?)
    }

    /// The state of each thread of the process and where it waits in the kernel, to explain a node that does not answer.
    pub fn threads(&self) -> String {
        let Some(pid) = self.pid() else { return "not running".to_owned() };
        let describe = |thread: fs::DirEntry| {
            let read = |file| fs::read_to_string(thread.path().join(file)).unwrap_or_default();
            let stat = read("stat");
            let name_and_state = stat.rfind(')').and_then(|end| stat.get(..end + 3));
            format!("{} {}", name_and_state.unwrap_or("?"), read("wchan"))
        };
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        threads.map(describe).collect::<Vec<_>>().join("\n")
    }

    /// The last lines of the log, for error messages.
    pub fn tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines.get(lines.len().saturating_sub(LOG_TAIL_LINES)..).unwrap_or_default();
        format!("--- the end of {}'s log ---\n{}", self.name, tail.join("\n"))
    }

    fn spawn_on_host(&self, command: &mut Command) -> Result<Child> {
        match &self.host {
            Some(host) => host.spawn(command),
            None => Ok(command.spawn()?),
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // An error only means that the process has already ended.
        let _ = self.kill();
    }
}

fn children(process: u32) -> Vec<Pid> {
    let list = fs::read_to_string(format!("/proc/{process}/task/{process}/children"));
    let list = list.unwrap_or_default();
    list.split_whitespace().filter_map(|id| id.parse().ok()).map(Pid::from_raw).collect()
}

/// Whether a process has closed its files, that is, it is gone or is a zombie with no other threads. Being a zombie is
/// not enough, because the main thread can exit before the others.
fn has_ended(process: Pid) -> bool {
    let state = fs::read_to_string(format!("/proc/{process}/stat"));
    let threads = fs::read_dir(format!("/proc/{process}/task")).map_or(0, Iterator::count);
    state.map_or(true, |state| state.contains(") Z")) && threads <= 1
}

/// Removes the developer's settings from the environment of a program under test.
fn prepare_env(command: &mut Command) {
    for (name, _) in env::vars_os() {
        let ours = name.to_string_lossy();
        if ours.starts_with(ENV_PREFIX) || SERVICE_MANAGER_ENV.contains(&ours.as_ref()) {
            command.env_remove(&name);
        }
    }
}
