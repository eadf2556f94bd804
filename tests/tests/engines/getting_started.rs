//! Follows the steps of `docs/getting-started.md` that use `driver: netnode`. The module `placement` and the `pages`
//! tests in `e2e` run the other steps.

use std::fs;

use anyhow::{Result, ensure};
use netdb_tests::{
    engines::{Engines, IMAGE},
    node::LAN_PROFILE,
    wait::until,
};
use nix::sys::signal::Signal;

const PAGE: &str = include_str!("../../../docs/getting-started.md");

#[tokio::test]
async fn the_docker_steps_of_the_getting_started_guide_work() {
    let Some(mut engines) =
        Engines::start("the_docker_steps_of_the_getting_started_guide_work", 2).await.unwrap()
    else {
        return;
    };
    let section = PAGE.split("<!-- needs Docker").nth(3).unwrap();
    let mut blocks = section.split("```").skip(1).step_by(2);
    // Remove the `name:` line from the Compose file, as the page instructs users of Compose 1. The command is adjusted
    // in the same way.
    let file = blocks.next().unwrap().strip_prefix("yaml\nname: shop\n").unwrap();
    for (machine, node) in engines.machines.iter().zip(&mut engines.cluster.nodes) {
        fs::write(machine.folder().join("compose.yml"), file).unwrap();
        machine.docker(&["tag", IMAGE, "busybox"]).await.unwrap();
        // Use production failure detection, because the tests' default settings would take 20 seconds to detect that a
        // host is powered off.
        node.add_flags(LAN_PROFILE);
        node.terminate().await.unwrap();
        node.start().await.unwrap();
    }
    engines.cluster.wait_whole().await.unwrap();

    let mut lines = blocks.flat_map(|block| block.lines().skip(1)).peekable();
    let mut is_b_off = false;
    while let Some(line) = lines.next() {
        if line == "b# poweroff" {
            switch_off(&mut engines, "web-b").await.unwrap();
            is_b_off = true;
            continue;
        }
        let (host, command) = line.split_once("# ").unwrap();
        if host == "b" && is_b_off {
            switch_on(&mut engines).await.unwrap();
            is_b_off = false;
        }
        let machine = &engines.machines[usize::from(host == "b")];
        let command = command.replace("docker compose", "docker-compose -p shop");
        let shown: Vec<_> =
            std::iter::from_fn(|| lines.next_if(|next| !next.contains("# "))).collect();
        if shown.is_empty() {
            machine.shell(&command).await.unwrap();
            continue;
        }
        until(line, async || {
            let output = machine.shell(&command).await?;
            ensure!(output == shown.join("\n"), "{output}");
            Ok(())
        })
        .await
        .unwrap();
    }
    until("the service is removed", async || {
        let services = engines.cluster.nodes[0].client().services().await?;
        ensure!(services.is_empty(), "{services:?}");
        Ok(())
    })
    .await
    .unwrap();
}

/// Simulates a power cut, so that the other host gets no notice.
/// Cuts the power of the second host, which runs one container.
pub(crate) async fn switch_off(engines: &mut Engines, container: &str) -> Result<()> {
    engines.cluster.nodes[1].kill()?;
    let machine = &mut engines.machines[1];
    let container = machine.pid(container).await?;
    machine.end("dockerd", Signal::SIGKILL).await?;
    machine.shell(&format!("kill -9 {container}; ip link set eth0 down")).await.map(drop)
}

pub(crate) async fn switch_on(engines: &mut Engines) -> Result<()> {
    engines.machines[1].shell("ip link set eth0 up").await?;
    engines.cluster.nodes[1].start().await?;
    engines.machines[1].start_docker(&[]).await
}
