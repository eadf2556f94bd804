//! Pauses a move at a call of `docker` or `tar`, so that the product needs no hooks for tests.

use std::{fmt, fs, path::PathBuf};

use anyhow::ensure;
use netdb_tests::{engines::Machine, wait::until_in};

use super::command::{HOSTS, MOVE_TIMEOUT, MoveCommand};

const SHIM: &str = include_str!("shim.sh");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Target,
}

impl Side {
    /// The index of this side's host, in a move from the host `source`.
    pub(super) fn host(self, source: usize) -> usize {
        if self == Self::Source { source } else { 1 - source }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Moment {
    Before,
    /// After the first part of the call's stream, or after Compose's first change to a container.
    Inside,
    After,
}

/// A call of `docker` or `tar`.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) side: Side,
    /// The program and its subcommand, such as `tar create` or `place: docker compose config`.
    pub(super) kind: String,
    /// Counts the calls of this kind on this side, from 1.
    pub(super) number: usize,
    /// The process ID of the `place` or `promote` that has made the call, or 0.
    pub(super) caller_id: u32,
}

#[derive(Clone, Debug)]
pub(super) struct Point {
    pub(super) moment: Moment,
    pub(super) call: Call,
}

impl Point {
    pub(super) fn new(moment: Moment, side: Side, kind: &str, number: usize) -> Self {
        Self { moment, call: Call { side, kind: kind.to_owned(), number, caller_id: 0 } }
    }
}

impl fmt::Display for Point {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { side, kind, number, .. } = &self.call;
        write!(out, "{:?} `{kind}` {number} on the {side:?}", self.moment)
    }
}

/// The directory through which the test talks to the shims of both hosts.
pub(super) struct Shims {
    state: PathBuf,
}

impl Shims {
    pub(super) fn new(machine: &Machine) -> Self {
        let shims = Self { state: machine.folder().with_file_name("shims") };
        shims.reset();
        shims
    }

    pub(super) async fn install(&self, machine: &Machine, host: usize) {
        let header = format!("#!/bin/bash\nhost={} state='{}'", HOSTS[host], self.state.display());
        fs::write(machine.folder().join("shim"), format!("{header}\n{SHIM}")).unwrap();
        let install = "install shim /usr/local/bin/docker && install shim /usr/local/bin/tar";
        machine.shell(install).await.unwrap();
    }

    /// Forgets the recorded calls and the point.
    pub(super) fn reset(&self) {
        if self.state.exists() {
            fs::remove_dir_all(&self.state).unwrap();
        }
        fs::create_dir(&self.state).unwrap();
        fs::write(self.state.join("point"), "").unwrap();
    }

    pub(super) fn pause_at(&self, Point { moment, call }: &Point, source: usize) {
        self.reset();
        let host = HOSTS[call.side.host(source)];
        let line = format!("{host} {} {} {moment:?}", call.kind, call.number);
        fs::write(self.state.join("point"), line).unwrap();
    }

    /// Fails if the command ends without reaching the point.
    pub(super) async fn wait_for_pause(&self, command: &MoveCommand) {
        let is_paused = || self.state.join("paused").exists();
        let waited = until_in(MOVE_TIMEOUT, "the move reaches the point", async || {
            ensure!(is_paused() || command.has_ended(), "it still runs");
            Ok(())
        });
        let waited = waited.await;
        assert!(is_paused(), "point not reached: {waited:?}\n{}\n{}", command.output(), self.log());
    }

    /// Lets the paused call continue. If it hasn't begun, it gets these additional options.
    pub(super) fn release(&self, options: &str) {
        fs::write(self.state.join("options"), options).unwrap();
        fs::rename(self.state.join("options"), self.state.join("resumed")).unwrap();
    }

    pub(super) fn agent_id(&self, host: usize) -> u32 {
        let path = self.state.join(HOSTS[host]).with_extension("agent");
        fs::read_to_string(path).unwrap().lines().last().unwrap().parse().unwrap()
    }

    /// The calls since the last reset, one on each line, with their arguments.
    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.state.join("calls")).unwrap_or_default()
    }

    pub(super) fn calls(&self, source: usize) -> Vec<Call> {
        let mut calls = Vec::<Call>::new();
        for line in self.log().lines() {
            let fields: Vec<_> = line.split('\t').collect();
            let side = if fields[0] == HOSTS[source] { Side::Source } else { Side::Target };
            let (kind, caller_id) = (fields[1].to_owned(), fields[2].parse().unwrap());
            let number = 1 + calls.iter().filter(|it| it.side == side && it.kind == kind).count();
            calls.push(Call { side, kind, number, caller_id });
        }
        calls
    }
}
