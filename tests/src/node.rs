//! One node: its files and its process.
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
    command::{Ended, run},
    hosts::Host,
    wait::until,
};

/// The prefix of netnode's settings in the environment; those of the tester must not reach the nodes.
const SETTINGS: &str = "NETNODE_";
/// The variables by which a service manager talks to its services: the nodes under test must not use
/// those of the tester.
const SERVICE: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"];
/// The number of log lines that are shown after a failure.
const TAIL: usize = 40;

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
    /// Its host, if another one than that of the tests.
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
            client: Client::new(&socket),
            socket,
            log: directory.join(format!("{name}.log")),
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            host: None,
            process: None,
        }
    }

    /// The same on another host.
    #[must_use]
    pub fn on(mut self, host: Host) -> Self {
        self.host = Some(host);
        self
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Its state directory.
    pub fn state_dir(&self) -> &Path {
        &self.state_dir
    }

    /// Changes the state directory, from the next start on.
    pub fn set_state_dir(&mut self, state_dir: PathBuf) {
        self.state_dir = state_dir;
    }

    /// Changes the programs, from the next start on.
    pub fn set_binaries(&mut self, binaries: Binaries) {
        self.binaries = binaries;
    }

    /// A client of its control API.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Adds flags, from the next start on.
    pub fn add_flags(&mut self, flags: &[&str]) {
        self.flags.extend(flags.iter().map(|flag| (*flag).to_owned()));
    }

    /// Founds a cluster; returns its join token.
    pub async fn init(&self) -> Result<String> {
        self.init_with(&[]).await
    }

    /// The same with options.
    pub async fn init_with(&self, options: &[&str]) -> Result<String> {
        let ended = self.netnode(&[&["init"], options].concat()).await?.succeeded()?;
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

    /// Runs a command of netnode that ends by itself.
    pub async fn netnode(&self, words: &[&str]) -> Result<Ended> {
        let program = &self.binaries.netnode;
        let mut command =
            self.host.as_ref().map_or_else(|| Command::new(program), |host| host.command(program));
        self.settings(command.args(words));
        run(&mut command.into()).await
    }

    /// Runs netdbctl against this node.
    pub async fn netdbctl(&self, words: &[&str]) -> Result<Ended> {
        run(&mut self.netdbctl_command(words).into()).await
    }

    /// A netdbctl command against this node, for the caller to run.
    pub fn netdbctl_command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(&self.binaries.netdbctl);
        command.arg("--socket").arg(&self.socket).args(words);
        undisturbed(&mut command);
        command
    }

    /// Starts the process and waits until it answers.
    pub async fn start(&mut self) -> Result<Status> {
        self.spawn()?;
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
        ensure!(self.process.is_none(), "{} runs already", self.name);
        let log = OpenOptions::new().append(true).create(true).open(&self.log)?;
        let mut command = Command::new(&self.binaries.netnode);
        self.settings(&mut command).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = match &self.host {
            Some(host) => host.spawn(&mut command),
            None => command.spawn().map_err(Into::into),
        };
        self.process = Some(child.with_context(|| format!("starting {}", self.name))?);
        Ok(())
    }

    /// Waits until the process has ended by itself.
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

    /// Kills the process with `kill -9`. It has ended when this returns.
    pub fn kill(&mut self) -> Result<()> {
        let Some(mut child) = self.process.take() else { bail!("{} does not run", self.name) };
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.process.as_ref().with_context(|| format!("{} does not run", self.name))?;
        Ok(kill(Pid::from_raw(i32::try_from(child.id())?), signal)?)
    }

    /// The ID of its process, if that runs.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// The exit status of its process, if that has ended.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        let child = self.process.as_mut().with_context(|| format!("{} does not run", self.name))?;
        Ok(child.try_wait()?)
    }

    /// Waits until it sees exactly `count` members, itself included, all of them alive.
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

    /// The state in which this node sees another one; `None` if it does not know it.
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

    /// Its whole log.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The end of its log, for messages.
    pub fn tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines.get(lines.len().saturating_sub(TAIL)..).unwrap_or_default();
        format!("--- the end of {}'s log ---\n{}", self.name, tail.join("\n"))
    }

    /// Adds its settings to a command of netnode.
    fn settings<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.args(["--profile", "local", "--name", &self.name, "--listen"]);
        command.arg(self.address.to_string()).arg("--state-dir").arg(&self.state_dir);
        command.arg("--socket").arg(&self.socket).args(&self.flags);
        undisturbed(command);
        command
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.process.take() {
            // An error only means that it has already ended.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Removes the tester's own settings from the environment of a program under test.
fn undisturbed(command: &mut Command) {
    for (name, _) in env::vars_os() {
        let ours = name.to_string_lossy();
        if ours.starts_with(SETTINGS) || SERVICE.contains(&ours.as_ref()) {
            command.env_remove(&name);
        }
    }
}
