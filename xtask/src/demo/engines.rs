//! The final demo stage, which runs only if Docker is installed: one Compose file on two hosts, each with its own
//! engine.

use std::{
    collections::BTreeSet,
    fs,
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
    if fs::read_to_string("/proc/self/gid_map").is_ok_and(|map| maps_one_id(&map)) {
        println!("   skipped, because Docker needs root");
        return Ok(());
    }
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

/// Whether an ID map belongs to an unprivileged user's namespace, in which Docker can't change the owners of files.
fn maps_one_id(map: &str) -> bool {
    map.split_whitespace().skip(2).eq(["1"])
}

async fn ask(from: &Machine) -> Result<String> {
    from.docker(&["exec", "shop_client_1", "wget", "-qO-", "http://web/"]).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_is_skipped_only_in_a_namespace_with_a_single_id() {
        assert!(maps_one_id("         0       1000          1\n"));
        assert!(!maps_one_id("         0          0 4294967295\n"));
        assert!(!maps_one_id("0 1000 1\n1 100000 65536\n"));
    }
}
