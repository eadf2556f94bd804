//! Starting with a port, state directory or socket that is already in use.

use std::net::{TcpListener, UdpSocket};

use netdb_tests::cluster::Cluster;

use crate::SHORT_KEY_LIFE;

#[tokio::test(flavor = "multi_thread")]
async fn startup_reports_a_port_socket_or_state_directory_in_use() {
    let mut cluster = Cluster::start(1, SHORT_KEY_LIFE).await.unwrap();
    let mut node = cluster.prepare().unwrap();
    node.join(cluster.token(), &[cluster.nodes[0].address()]).await.unwrap();
    let address = node.address();
    let refused = async |expected: &[&str]| {
        let ended = node.netnode(&["run"]).await.unwrap().failed_with(1).unwrap();
        for text in expected {
            assert!(ended.stderr.contains(text), "{text:?} is not in: {}", ended.describe());
        }
        // The error message must be short.
        assert!(ended.stderr.lines().count() < 6, "{}", ended.describe());
    };
    let shown = address.to_string();
    let taken = UdpSocket::bind(address).unwrap();
    refused(&[&shown, "in use", "--listen"]).await;
    drop(taken);
    let taken = TcpListener::bind(address).unwrap();
    refused(&[&shown, "in use", "--listen"]).await;
    drop(taken);

    // The node starts once the port is free, and then a second instance is refused.
    node.start().await.unwrap();
    let second = node.netnode(&["run"]).await.unwrap().failed_with(1).unwrap();
    assert!(
        second.stderr.contains("control socket")
            && second.stderr.contains("is already in use by process"),
        "{}",
        second.describe()
    );
    let mut third = cluster.prepare_as("third").unwrap();
    third.set_state_dir(node.state_dir().to_owned());
    let third = third.netnode(&["run"]).await.unwrap().failed_with(1).unwrap();
    let state_dir = node.state_dir().display().to_string();
    assert!(third.stderr.contains(&state_dir), "{}", third.describe());
    assert!(third.stderr.contains("is in use by process"), "{}", third.describe());
    // The running node is unaffected by the failed starts.
    node.wait_alive(2).await.unwrap();
    node.terminate().await.unwrap();
}
