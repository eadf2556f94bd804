//! Runs the steps of a group, checks their outcome, and records their cost.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use netdb_tests::json_socket;
use nix::{
    sys::{
        signal::Signal,
        wait::{Id, WaitPidFlag, waitid},
    },
    unistd::Pid,
};
use tokio::{task::spawn_blocking, time::timeout};

use super::{
    lab::Lab,
    results::{Measured, Sample},
    rows::{DaemonAction, Group, Step},
    shape::Draws,
    workload::Variables,
};
use crate::lines::Unit;

/// The time limit of one step. The process ends with its host.
const STEP_TIMEOUT: Duration = Duration::from_mins(5);

pub(super) struct Runner<'a> {
    lab: &'a mut Lab,
    variables: &'a Variables,
    functions: &'a str,
    draws: Draws,
    measured: &'a mut Measured,
}

/// The values of the shell variables `group` and `new`.
struct Names {
    group: String,
    new: String,
}

impl<'a> Runner<'a> {
    pub(super) fn new(
        lab: &'a mut Lab,
        variables: &'a Variables,
        functions: &'a str,
        draws: Draws,
        measured: &'a mut Measured,
    ) -> Self {
        Self { lab, variables, functions, draws, measured }
    }

    pub(super) async fn run(&mut self, group: &Group, rounds: u16) -> Result<()> {
        let (name, quiet) = (self.draws.name(), Duration::from_millis(group.quiet_ms));
        self.lab.create_directory(&name)?;
        let repeated = (0..rounds).map(|_| &group.steps);
        for steps in [&group.first].into_iter().chain(repeated).chain([&group.last]) {
            let names = Names { group: name.clone(), new: self.draws.name() };
            for step in steps {
                let done = self.measure(step, &names, quiet).await;
                done.with_context(|| format!("`{}` failed", step.name()))?;
            }
        }
        for row in group.rows() {
            let Sample { wall, host_cpu, peer_cpu } =
                self.measured.median(row.name()).context("a row has no samples")?;
            let [wall, host, peer] =
                [wall, host_cpu, peer_cpu].map(|it| Unit::Microseconds.show(it));
            eprintln!("{wall:>9}, CPU {host:>9} and {peer:>9}  {}", row.name());
        }
        Ok(())
    }

    async fn measure(&mut self, step: &Step, names: &Names, quiet: Duration) -> Result<()> {
        let idle = self.measured.idle;
        let mut meter = self.lab.meter()?;
        let (before, began) = (meter.read(), Instant::now());
        let output = timeout(STEP_TIMEOUT, self.execute(step, names)).await??;
        let wall = if step.prints_times { printed_duration(&output)? } else { began.elapsed() };
        if step.daemon.is_some() {
            meter = self.lab.meter()?;
        }
        // An untimed step waits too, so that its work doesn't count for the next row.
        meter.wait_until_quiet(idle, quiet).await;
        if step.is_timed() {
            let cpu = meter.since(&before, idle);
            let [wall, host_cpu, peer_cpu] =
                [wall.as_secs_f64(), cpu.host, cpu.peer].map(|seconds| seconds * 1e6);
            let samples = self.measured.rows.entry(step.name().to_owned()).or_default();
            samples.push(Sample { wall, host_cpu, peer_cpu });
        }
        Ok(())
    }

    /// Returns the standard output of the step's shell line.
    async fn execute(&mut self, step: &Step, names: &Names) -> Result<String> {
        if let Some(action) = step.daemon {
            self.control_daemon(action).await?;
        }
        if let Some(path) = &step.get {
            let variables = self.variables.iter();
            let path = variables.fold(path.clone(), |path, (name, value)| {
                path.replace(&format!("{{{name}}}"), value)
            });
            json_socket::get(&self.lab.node(0)?.socket(), &path)?;
        }
        let Some(line) = step.line() else { return Ok(String::new()) };
        let (machine, mut shell) = self.lab.shell(step.on_spare)?;
        shell.arg("-ec").arg(format!("{}\ncd ~/$group\n{line}", self.functions));
        shell.envs(self.variables.clone()).env("group", &names.group);
        let child = machine.host.spawn(shell.env("new", &names.new))?;
        let output = spawn_blocking(|| child.wait_with_output()).await??;
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        ensure!(
            output.status.code() == Some(step.exit) && stdout.contains(&step.prints),
            "it ended with {}, but should end with {} and print {:?}\n{stdout}{stderr}\n{}",
            output.status,
            step.exit,
            step.prints,
            self.lab.node(0)?.tail(),
        );
        Ok(stdout.into_owned())
    }

    async fn control_daemon(&mut self, action: DaemonAction) -> Result<()> {
        let node = self.lab.first_node_mut()?;
        match action {
            DaemonAction::Stop => {
                let pid = Pid::from_raw(node.pid().context("netnode isn't running")?.cast_signed());
                node.signal(Signal::SIGTERM)?;
                // The process is reaped by the next start, so that its CPU clock stays readable.
                let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
                spawn_blocking(move || waitid(Id::Pid(pid), flags)).await??;
            }
            DaemonAction::Start => {
                let status = node.wait_end().await?;
                ensure!(status.success(), "netnode had ended with {status}\n{}", node.tail());
                node.start().await?;
            }
        }
        Ok(())
    }
}

fn printed_duration(output: &str) -> Result<Duration> {
    let times = output.lines().last().and_then(|line| line.split_once(' '));
    let (start, end) = times.with_context(|| format!("it printed no times: {output}"))?;
    Ok(Duration::try_from_secs_f64(end.parse::<f64>()? - start.parse::<f64>()?)?)
}
