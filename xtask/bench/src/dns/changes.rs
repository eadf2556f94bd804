//! Measures how long it takes until DNS on another host reflects an attached or detached endpoint.
//!
//! xtask re-executes itself in new namespaces, so the machine is not changed.

use std::{
    env, fs,
    path::Path,
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use netdb_tests::{dns::Asker, endpoints::plug};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::runtime::Runtime;
use xtask::{
    netns,
    shell::{Shell, target_dir, xtask_path},
};

use super::super::{
    dataplane::{NETWORK, Testbed},
    lines::{
        Line, Unit, {self},
    },
    programs::Programs,
};

/// The time limit, excluding the build.
const LIMIT: Duration = Duration::from_mins(10);
/// The target for the median time until a DNS change is visible on another host, in microseconds.
const TARGET_US: f64 = 10_000.0;

/// The results that the child process returns to its parent.
#[derive(Serialize, Deserialize)]
pub(super) struct ChangeTimes {
    pub(super) text: String,
    pub(super) lines: Value,
    pub(super) held: bool,
}

pub(super) fn measure(programs: &Programs) -> Result<ChangeTimes> {
    programs.build()?;
    let file = target_dir().join("bench-dns-changes.json");
    let mut again = netns::enter();
    again.arg(xtask_path()?);
    again.args(env::args_os().skip(1)).arg("--apart").arg(&file);
    Shell::new("bench", Instant::now() + LIMIT, false).aside().run(&mut again)?;
    let told = fs::read(&file).with_context(|| format!("reading {}", file.display()))?;
    let _ = fs::remove_file(&file);
    Ok(serde_json::from_slice(&told)?)
}

/// The entry point of the child process: measures, and writes the results to `file`.
pub(super) fn apart(file: &Path, programs: &Programs, changes: u16) -> Result<ExitCode> {
    let runtime = Runtime::new().context("starting a runtime")?;
    runtime.block_on(async {
        let testbed = Testbed::make(programs).await?;
        eprintln!("{changes} endpoints come and go");
        let measured = time_attach_detach(&testbed, changes).await;
        if measured.is_err() {
            eprintln!("{}", testbed.cluster.tails());
        }
        let lines = measured?;
        let told = ChangeTimes {
            text: lines::table(&lines),
            lines: serde_json::to_value(&lines)?,
            held: lines.iter().all(Line::is_held),
        };
        fs::write(file, serde_json::to_vec(&told)?)
            .with_context(|| format!("writing {}", file.display()))?;
        Ok(ExitCode::SUCCESS)
    })
}

/// Attaches and detaches an endpoint on the first host `changes` times, while a sandbox on the second
/// host queries its name.
async fn time_attach_detach(testbed: &Testbed, changes: u16) -> Result<Vec<Line>> {
    let mut asker = Asker::within(&testbed.sandbox(1)?.0)?;
    let (mut since_asked, mut since_returned, mut gone) = (Vec::new(), Vec::new(), Vec::new());
    for change in 0..=changes {
        let name = format!("c{change}");
        // The name is in netnode's own zone, so a miss is never forwarded to an upstream resolver.
        let full = format!("{name}.{NETWORK}.netnode.internal");
        let sandbox = testbed.hosts.namespaces.make(&name)?;
        let attach = async {
            let began = Instant::now();
            plug(testbed.node(0)?, NETWORK, &name, &sandbox).await?;
            anyhow::Ok([began, Instant::now()])
        };
        let there = |found: &[_]| !found.is_empty();
        let (back, known, attached) = asker.wait_during(&full, there, attach).await?;
        let [from_asked, from_returned] =
            attached?.map(|since| known.saturating_duration_since(since));
        let detach = async {
            let began = Instant::now();
            testbed.node(0)?.client().detach_endpoint(NETWORK, &name).await?;
            anyhow::Ok(began)
        };
        let (back, denied, began) = back.wait_during(&full, <[_]>::is_empty, detach).await?;
        testbed.hosts.namespaces.remove(&sandbox)?;
        asker = back;
        // Discard the first round, because it runs with cold caches.
        if change > 0 {
            since_asked.push(from_asked);
            since_returned.push(from_returned);
            gone.push(denied.saturating_duration_since(began?));
        }
    }
    Ok(vec![
        Line::of("attach is asked → answered on another host", Unit::Microseconds, &since_asked),
        // A sample of 0 means that the other host resolved the name before the attach request had returned.
        Line::of(
            "attach has returned → answered on another host",
            Unit::Microseconds,
            &since_returned,
        )
        .beside(95_000.0, "swarm: on the first → known on the others")
        .aim(TARGET_US),
        Line::of("detach is asked → denied on another host", Unit::Microseconds, &gone)
            .beside(113_000.0, "swarm: container stopped → name gone elsewhere")
            .aim(TARGET_US),
    ])
}
