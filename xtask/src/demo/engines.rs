//! The final demo stage, which runs only if Docker is installed: one Compose file on two hosts, each with its own
//! engine.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use netdb_tests::{
    engines::{Engines, Machine},
    wait::until,
};
use tokio::time::sleep;

use super::report::Report;

/// The Compose file of both hosts. Each web container serves its hostname.
const COMPOSE: &str = r#"
services:
  web:
    image: bb
    command: sh -c 'hostname > /www/index.html; exec httpd -f -h /www -p 80'
  client:
    image: bb
networks:
  default: { driver: netnode, ipam: { driver: "null" } }
"#;
/// How long a stopped container may still be sent requests.
const GRACE: Duration = Duration::from_millis(500);
const REQUESTS: usize = 20;

pub(super) async fn show(report: &mut Report) -> Result<()> {
    report.begin("One Compose file on two hosts with Docker");
    let began = Instant::now();
    let Some(engines) = Engines::start("Docker's part of the demo", 2).await? else {
        return Ok(());
    };
    let [a, b] = &engines.machines[..] else { return Ok(()) };
    report.took("started two hosts, each with netnode and Docker", began.elapsed());
    let began = Instant::now();
    for machine in [a, b] {
        machine.compose(&[COMPOSE], &[], &["up", "--detach"]).await?;
    }
    report.took("ran `docker compose up -d` on each host", began.elapsed());
    let mut answered = BTreeSet::new();
    until("both hosts answer", async || {
        answered.insert(ask(a).await?);
        ensure!(answered.len() == 2, "only {answered:?}");
        Ok(())
    })
    .await?;
    report.held("containers on both hosts respond at http://web", &format!("{answered:?}"));
    b.docker(&["kill", "shop_web_1"]).await?;
    sleep(GRACE).await;
    let mut answers = 0;
    for _ in 0..REQUESTS {
        answers += usize::from(ask(a).await.is_ok());
    }
    let found = format!("{answers} of {REQUESTS}");
    report.check(
        "requests that succeed 0.5 s after a container is killed",
        answers == REQUESTS,
        &found,
    );
    Ok(())
}

async fn ask(from: &Machine) -> Result<String> {
    from.docker(&["exec", "shop_client_1", "wget", "-qO-", "http://web/"]).await
}
