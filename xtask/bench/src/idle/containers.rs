//! Measures what idle containers cost the daemon, and how much memory it keeps after they are removed.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use tokio::{process::Command, time::sleep};
use xtask::process;

use super::{
    cpu_share, mean,
    site::{NETWORK, Site},
};
use crate::lines::{Line, Unit};

const HOSTS: u8 = 3;
/// The pause between the last attach and the count of system calls.
const SETTLE_TIME: Duration = Duration::from_secs(20);
const TRACE_SECONDS: u32 = 60;
/// The exit code of `timeout` if its command ran for the whole time.
const TIMED_OUT: i32 = 124;
const CALLS_TARGET: f64 = 150.0;
const MEMORY_TARGET_BYTES: u32 = 8 << 20;

/// A cluster whose first host has 100 containers.
pub(super) struct BusyHost(Site);

impl BusyHost {
    pub(super) async fn start() -> Result<Self> {
        let site = Site::with_overlay(HOSTS).await?;
        fill(&site, 100).await?;
        Ok(Self(site))
    }

    pub(super) async fn system_calls(&self) -> Result<Line> {
        sleep(SETTLE_TIME).await;
        let mut strace = Command::new("timeout");
        strace.args(["--foreground", &TRACE_SECONDS.to_string(), "strace", "-qfc", "-U", "calls"]);
        let output = strace.args(["-p", &pid(&self.0)?.to_string()]).output().await?;
        let summary = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(TIMED_OUT), "strace ended early: {summary}");
        let total = summary.lines().find_map(|line| line.strip_suffix(" total"));
        let total: f64 =
            total.with_context(|| format!("strace printed no total: {summary}"))?.trim().parse()?;
        let rate = total / f64::from(TRACE_SECONDS);
        Ok(Line::new("system calls, 100 containers", Unit::PerSecond, &[rate]).aim(CALLS_TARGET))
    }

    pub(super) async fn cpu(&self) -> Result<Line> {
        let share = cpu_share(&[self.0.processes(0)?]).await?;
        Ok(Line::new("CPU, 100 containers", Unit::Millionths, &[share]))
    }
}

/// A cluster whose first host has had 440 containers.
pub(super) struct EmptiedHost {
    site: Site,
    before: Line,
    full: Line,
}

impl EmptiedHost {
    pub(super) async fn start() -> Result<Self> {
        let site = Site::with_overlay(HOSTS).await?;
        let before = anonymous_memory(&site, "anonymous memory before 440 containers")?;
        let containers = fill(&site, 440).await?;
        let full = anonymous_memory(&site, "anonymous memory with 440 containers")?;
        for (name, sandbox) in containers {
            site.node(0)?.client().detach_endpoint(NETWORK, &name).await?;
            site.hosts.namespaces.remove(&sandbox)?;
        }
        Ok(Self { site, before, full })
    }

    pub(super) fn memory(self) -> Result<[Line; 3]> {
        let after = anonymous_memory(&self.site, "anonymous memory after 440 containers")?;
        Ok([self.before, self.full, after.aim(MEMORY_TARGET_BYTES.into())])
    }
}

/// Attaches containers to the first host, and returns their names and network namespaces.
async fn fill(site: &Site, count: u16) -> Result<Vec<(String, PathBuf)>> {
    let mut containers = Vec::new();
    for name in (0..count).map(|number| format!("c{number}")) {
        let sandbox = site.attach(0, &name, None).await?;
        containers.push((name, sandbox));
    }
    Ok(containers)
}

fn anonymous_memory(site: &Site, what: &'static str) -> Result<Line> {
    let bytes = mean(&[pid(site)?], |pid| process::anonymous(*pid))?;
    Ok(Line::new(what, Unit::BinaryBytes, &[bytes]))
}

fn pid(site: &Site) -> Result<u32> {
    site.node(0)?.pid().context("netnode is not running")
}
