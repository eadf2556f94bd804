//! A [`Node`] for tests that are not async, with a temporary directory of its own.
//!
//! Every error fails the test, and a failed test prints the node's log.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "an error fails the test")]

use std::{
    cell::Cell,
    net::SocketAddr,
    ops::{Deref, DerefMut},
    path::PathBuf,
    process::{Command, ExitStatus},
    thread,
    time::Duration,
};

use netnode_api::client::ClientError;
use tokio::runtime::{Builder, Runtime};

use crate::{
    binaries::Binaries,
    command::Ended,
    directory::NodeDirectory,
    hosts::Host,
    node::{FAST_DETECTION, Node},
    wait::{default_timeout, poll},
};

/// The pause between two checks of [`until`].
const POLL_INTERVAL: Duration = Duration::from_millis(20);

thread_local! {
    /// The extra netnode flags for every node that the current thread's test creates.
    static FLAGS: Cell<&'static [&'static str]> = const { Cell::new(&[]) };
}

/// Makes this test's nodes detect failures within seconds. Call this first in a test that waits for a
/// failure.
pub fn use_fast_detection() {
    FLAGS.set(FAST_DETECTION);
}

/// A node whose methods block.
#[derive(Debug)]
pub struct BlockingNode {
    node: Node,
    runtime: Runtime,
    // Declared last, so that the directory is removed only after the process has ended.
    directory: NodeDirectory,
}

impl BlockingNode {
    /// Creates a node on `host`, or on the loopback interface, without starting it.
    pub fn new(binaries: Binaries, name: &str, address: SocketAddr, host: Option<Host>) -> Self {
        let directory = NodeDirectory::new().unwrap();
        let mut node = Node::new(binaries, directory.path(), name, address, FLAGS.get());
        node.set_state_dir(directory.path().join("state"));
        if let Some(host) = host {
            node = node.on(host);
        }
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        Self { node, runtime, directory }
    }

    /// A path in the node's temporary directory. The state directory is `state`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Waits for the response to a request of the control API.
    pub fn ask<T>(
        &self,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        self.runtime.block_on(request)
    }

    /// Runs a one-shot netnode subcommand.
    pub fn netnode(&self, words: &[&str]) -> Ended {
        self.runtime.block_on(self.node.netnode(words)).unwrap()
    }

    /// Runs a netnode subcommand that must succeed; returns its output.
    pub fn once(&self, words: &[&str]) -> String {
        self.netnode(words).succeeded().unwrap().stdout.trim().to_owned()
    }

    /// Starts the daemon with a command from [`Node::command`], and waits until the control API responds.
    pub fn start_by(&mut self, command: Command) {
        self.node.spawn_logged(command).unwrap();
        self.wait_started();
    }

    /// Waits until the control API responds.
    pub fn wait_started(&mut self) {
        self.runtime.block_on(self.node.wait_started()).unwrap();
    }

    /// The ID of the running process.
    pub fn pid(&self) -> u32 {
        self.node.pid().unwrap()
    }

    /// Stops the daemon gracefully with SIGTERM, as a service manager does.
    pub fn stop(&mut self) {
        self.runtime.block_on(self.node.terminate()).unwrap();
    }

    /// Kills the process, if it runs.
    pub fn kill(&mut self) {
        if self.node.pid().is_some() {
            self.node.kill().unwrap();
        }
    }

    /// Waits for the process to exit, without signalling it.
    pub fn ended(&mut self) -> ExitStatus {
        self.runtime.block_on(self.node.wait_end()).unwrap()
    }
}

impl Deref for BlockingNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl DerefMut for BlockingNode {
    fn deref_mut(&mut self) -> &mut Node {
        &mut self.node
    }
}

impl Drop for BlockingNode {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("--- the log of {} ---\n{}", self.name(), self.log());
            eprintln!("--- the threads of {} ---\n{}", self.name(), self.threads());
        }
    }
}

/// Polls until `reached` returns true, and panics on timeout.
#[track_caller]
pub fn until(what: &str, reached: impl FnMut() -> bool) {
    within(default_timeout(), POLL_INTERVAL, what, reached);
}

/// Like [`until`], with a custom timeout and poll interval.
#[track_caller]
pub fn within(limit: Duration, pause: Duration, what: &str, reached: impl FnMut() -> bool) {
    poll(limit, pause, what, reached).unwrap();
}
