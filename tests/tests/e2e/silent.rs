//! Tests peers that accept or open a TCP connection but never send any data.

use std::net::SocketAddr;

use netdb_tests::{address::Addresses, cluster::Cluster, wait::in_time};
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpSocket, TcpStream},
};

use crate::SHORT_KEY_LIFE;

/// The number of idle connections to open, which exceeds a node's limit on pending connections.
const SILENT_CONNECTIONS: usize = 100;

#[tokio::test(flavor = "multi_thread")]
async fn a_joiner_gives_up_on_a_peer_that_never_responds_and_tries_the_next_address() {
    let mut cluster = Cluster::start(1, SHORT_KEY_LIFE).await.unwrap();
    let silent = Addresses::apart().free().unwrap();
    let listener = TcpListener::bind(silent).await.unwrap();
    let holder = tokio::spawn(hold(listener));
    let joiner = cluster.prepare().unwrap();
    let peers = [silent, cluster.nodes[0].address()];
    joiner.join(cluster.token(), &peers).await.unwrap();
    holder.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_that_send_no_data_are_closed_and_do_not_block_joins() {
    let mut cluster = Cluster::start(1, SHORT_KEY_LIFE).await.unwrap();
    let address = cluster.nodes[0].address();
    let mut streams = Vec::new();
    for _ in 0..SILENT_CONNECTIONS {
        streams.push(connect(address).await.unwrap());
    }
    cluster.grow().await.unwrap();
    cluster.wait_whole().await.unwrap();
    for mut stream in streams {
        let mut answer = [0; 1];
        // The node must close or reset the connection without sending anything.
        let read = in_time("the node has cut a silent connection", stream.read(&mut answer)).await;
        assert!(!matches!(read.unwrap(), Ok(1..)));
    }
    let refused = cluster.nodes[0].counter("transport_handshakes_refused").await.unwrap();
    let away = cluster.nodes[0].counter("transport_connections_turned_away").await.unwrap();
    assert!(refused + away >= SILENT_CONNECTIONS as u64, "{refused} refused, {away} turned away");
}

/// Connects from a dedicated source address, so that these connections don't use up another client's per-source limit.
async fn connect(to: SocketAddr) -> std::io::Result<TcpStream> {
    let from = SocketAddr::from(([127, 1, 1, 1], 0));
    let socket = TcpSocket::new_v4()?;
    socket.bind(from)?;
    socket.connect(to).await
}

/// Accepts connections and keeps them open, without ever sending data.
async fn hold(listener: TcpListener) {
    let mut streams = Vec::new();
    while let Ok((stream, _)) = listener.accept().await {
        streams.push(stream);
    }
}
