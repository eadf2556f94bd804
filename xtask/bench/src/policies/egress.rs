//! The cost of egress rules: connections and streams to a server outside the cluster, from a container with rules and from
//! a container on another host without.

use std::{
    net::{IpAddr, TcpListener},
    path::PathBuf,
    time::Duration,
};

use anyhow::Result;
use netdb_tests::{hosts::Host, namespaces::inside};
use netnode_api::{endpoints::AttachEndpoint, policies::EndpointPolicy};

use super::time_connection;
use crate::{
    dataplane::{NETWORK, Testbed, wire},
    lines::{Line, Unit},
};

const RULES: u8 = 50;
const STREAM_TIME: Duration = Duration::from_millis(100);

pub(super) async fn measure(testbed: &Testbed, outside: &Host, rounds: u16) -> Result<Vec<Line>> {
    eprintln!("connections and streams from a container with {RULES} egress rules");
    let address = IpAddr::from(outside.address);
    // Rules are sorted by address, so the server's rule is evaluated last.
    let rules = (1..RULES).map(|nth| format!("172.31.{nth}.0/24")).chain([format!("{address}/32")]);
    let restricted = attach(testbed, 0, Some(rules.collect::<Vec<_>>().join(","))).await?;
    let plain = attach(testbed, 2, None).await?;
    let server = inside(&outside.namespace, || TcpListener::bind((address, 0)))??;
    let stream = |from| wire::stream(from, &outside.namespace, address, address, STREAM_TIME);
    let (mut connections, mut streams) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        connections
            .push(time_connection(&restricted, &server)? / time_connection(&plain, &server)?);
        streams.push(stream(&restricted)? / stream(&plain)?);
    }
    for host in [0, 2] {
        testbed.node(host)?.client().detach_endpoint(NETWORK, &name(host)).await?;
    }
    Ok(vec![
        Line::new("outbound connection, 50 rules / no rules", Unit::Share, &connections),
        Line::new("outbound TCP throughput, 50 rules / no rules", Unit::Share, &streams),
    ])
}

async fn attach(testbed: &Testbed, host: usize, egress: Option<String>) -> Result<PathBuf> {
    let sandbox = testbed.hosts.namespaces.make(&name(host))?;
    let request = AttachEndpoint {
        network: NETWORK.into(),
        name: name(host),
        netns: sandbox.display().to_string(),
        policy: EndpointPolicy { egress, ..Default::default() },
        ..AttachEndpoint::default()
    };
    testbed.node(host)?.client().attach_endpoint(&request).await?;
    Ok(sandbox)
}

fn name(host: usize) -> String {
    format!("outbound{host}")
}
