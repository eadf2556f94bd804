//! Restarts of netnode that no other host notices.

use std::{net::UdpSocket, path::Path, time::Duration};

use netdb_tests::dns::question;
use netnode_api::rows::{Row, RowQuery};

use crate::{
    daemon::{Daemon, cluster, until, until_known},
    lab::{Lab, inside},
};

/// The DNS server of a sandbox.
const SERVER: &str = "127.0.0.11:53";

/// Stops netnode, sends DNS queries from a sandbox, and starts netnode again. Returns the number of queries whose
/// response has no address.
pub(crate) fn unanswered(daemon: &mut Daemon, sandbox: &Path, names: &[String]) -> usize {
    daemon.stop();
    let socket = inside(sandbox, || UdpSocket::bind("127.0.0.1:0").unwrap());
    socket.connect(SERVER).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    for (id, name) in (0..).zip(names) {
        socket.send(&question(id, name)).unwrap();
    }
    daemon.start();
    let has_address = || {
        let mut answer = [0; 512];
        socket.recv(&mut answer).unwrap();
        // Bytes 6 and 7 of a DNS response hold the number of answer records (RFC 1035, 4.1.1).
        answer[6..8] != [0, 0]
    };
    names.iter().filter(|_| !has_address()).count()
}

/// A node's endpoint rows in a network, as another node sees them.
fn rows_of(owner: &str, network: &str, by: &Daemon) -> Vec<Row> {
    let query = RowQuery {
        network: Some(network.to_owned()),
        table: Some("endpoints".to_owned()),
        owner: Some(owner.to_owned()),
        // Include the rows of failed nodes, because on a slow machine the owner may briefly be declared failed.
        failed: true,
        ..RowQuery::default()
    };
    by.ask(async { by.client.rows(&query).await?.collect().await }).unwrap()
}

#[test]
fn endpoints_are_republished_after_a_crash_that_follows_a_network_removal() {
    let test = "endpoints_are_republished_after_a_crash_that_follows_a_network_removal";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    for (host, name) in ["here", "there"].into_iter().enumerate() {
        daemons[host].attach("web", name, &lab.namespace(name));
    }
    daemons[0].create("overlay", "job", false);
    until_known(&daemons, "job");
    daemons[0].attach("job", "job", &lab.namespace("job"));
    daemons[0].ask(daemons[0].client.detach_endpoint("job", "job")).unwrap();
    daemons[0].ask(daemons[0].client.remove_network("job")).unwrap();
    daemons[0].kill();
    // Rows that the node has not republished within this time after its restart are withdrawn.
    daemons[0].set("NETNODE_REPLACE_AFTER", "4s");
    daemons[0].start();
    let own = daemons[0].ask(daemons[0].client.status()).unwrap();
    until("its endpoint is said again", || {
        let rows = rows_of(&own.node, "web", &daemons[1]);
        assert_eq!(rows.len(), 1);
        rows[0].dot.generation == own.generation
    });
}
