//! Tests that repeated restarts of a container are merged into a single entry in the event log.

use anyhow::{Result, ensure};
use netdb_tests::{engines::Engines, node::Node, wait::until};
use netnode_api::hosts::{HostEvent, Kind};

async fn events(node: &Node) -> Result<Vec<HostEvent>> {
    let (mut stream, mut all) = (node.client().past_events(3600).await?, Vec::new());
    while let Some(event) = stream.next().await? {
        all.push(event);
    }
    Ok(all)
}

async fn repeated_container_restarts_are_logged_as_one_event(engines: Engines) {
    let (node, machine) = (&engines.cluster.nodes[0], &engines.machines[0]);
    for ipam in ["netnode", "null"] {
        let create = ["network", "create", "--driver", "netnode", "--ipam-driver", ipam, ipam];
        machine.docker(&create).await.unwrap();
        let name = format!("crashes-{ipam}");
        machine.container(&name, &["--network", ipam], &[]).await.unwrap();
        for times in 1..=3 {
            if times > 1 {
                machine.docker(&["restart", "-t", "0", &name]).await.unwrap();
            }
            let is_noted = async || {
                let mut all = events(node).await?;
                all.retain(|it| it.name == name && it.what.starts_with("attached"));
                let counts: Vec<_> =
                    all.iter().map(|it| it.repeated.map_or(1, |of| of.times)).collect();
                ensure!(counts == [times], "{all:?}");
                Ok(())
            };
            until("its attaches are one event", is_noted).await.unwrap();
        }
    }
    let all = events(node).await.unwrap();
    let is_noise =
        |it: &HostEvent| it.name.starts_with("docker-") || it.what.starts_with("refused");
    assert!(!all.iter().any(is_noise), "{all:#?}");
    assert!(all.iter().any(|it| it.what.starts_with("detached")), "{all:#?}");
    assert!(all.iter().filter(|it| it.kind == Kind::Endpoint).count() <= 8, "{all:#?}");
}

on_old_and_new_docker!(repeated_container_restarts_are_logged_as_one_event, 1);
