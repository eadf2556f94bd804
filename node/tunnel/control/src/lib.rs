//! The messages between the daemon and `netnode-tunnel`, which are lines of JSON on a Unix stream socket.
//!
//! A daemon replaces the tunnel of another build, but first reads its peers. [`Request::Look`] and [`State`] must
//! therefore stay compatible across releases: never rename a field, and give each new field a default.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The file name of the tunnel program, and the prefix of its abstract socket's name.
pub const PROGRAM: &str = "netnode-tunnel";
/// The environment variable that limits the tunnel's offloads to `none`, `tcp` or `udp`.
pub const OFFLOADS_VARIABLE: &str = "NETNODE_TUNNEL_OFFLOADS";
/// Maximum size of a message in bytes, which is enough for 10,000 peers. A longer message closes the connection.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;

/// A WireGuard key, or the token that authorises changes.
pub type Key = [u8; 32];

/// A request to the tunnel, which sends one [`Response`] to each request.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Opens the link and the UDP port. This is the first request on the tunnel's standard input, and is valid only
    /// there.
    Start(Start),
    /// Lets the tunnel outlive its standard input. The daemon sends it after publishing the socket's name, so that no
    /// tunnel runs which a later daemon can't find.
    Detach,
    /// Permits changes on this connection, if the token is that of [`Start`].
    Authorise(Key),
    /// Reads the [`State`].
    Look,
    /// Moves the tunnel to another UDP port, and keeps the sessions.
    SetPort(u16),
    /// Adds or changes a peer.
    SetPeer(PeerChange),
    /// Removes a peer with its sessions, timers and allowed IPs.
    RemovePeer(Key),
}

/// A message from the tunnel.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The name of the tunnel's abstract socket. The tunnel sends it once on its standard input, without a request.
    Listening(String),
    /// The request succeeded.
    Done,
    /// The response to [`Request::Look`].
    State(State),
    /// The request failed with this `errno`, and changed nothing.
    Failed(i32),
}

/// The configuration of a new tunnel process.
#[derive(Serialize, Deserialize)]
pub struct Start {
    /// The name of the TUN device, which is created if it doesn't exist.
    pub link: String,
    /// WireGuard's private key, which never changes during the life of a process.
    pub private: Key,
    /// The token for [`Request::Authorise`].
    pub token: Key,
    /// The UDP listen port.
    pub port: u16,
    /// Identifies the program file. The tunnel only reports it in [`State`].
    pub build: String,
    /// The peers of the previous process. The tunnel immediately starts a handshake with each peer that has an
    /// endpoint.
    pub peers: Vec<Peer>,
}

/// The state of a running tunnel.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// WireGuard's public key.
    pub public: Key,
    /// The UDP listen port.
    pub port: u16,
    /// The value from [`Start`].
    pub build: String,
    /// All peers, in the order of their keys.
    pub peers: Vec<Peer>,
}

/// The settings and counters of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer {
    /// The peer's public key.
    pub key: Key,
    /// The source of the last authenticated packet, unless an endpoint was set since.
    pub endpoint: Option<SocketAddr>,
    /// The local address at which that packet arrived.
    pub source: Option<IpAddr>,
    /// Seconds between persistent keepalives; 0 for none.
    pub keepalive: u16,
    /// The peer's allowed IPs.
    pub allowed: Vec<Ipv4Addr>,
    /// Bytes received, including handshakes and keepalives.
    pub received: u64,
    /// Bytes sent, including handshakes and keepalives.
    pub sent: u64,
    /// The time of the latest handshake, in seconds since the Unix epoch.
    pub handshake_s: Option<u64>,
}

/// The settings to apply to one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerChange {
    /// The peer's public key.
    pub key: Key,
    /// The new endpoint, or `None` to keep the current endpoint.
    pub endpoint: Option<SocketAddr>,
    /// Seconds between persistent keepalives; 0 for none.
    pub keepalive: u16,
    /// Allowed IPs to add, which other peers lose.
    pub allowed: Vec<Ipv4Addr>,
    /// Whether the peer's existing allowed IPs are removed first.
    pub replaces_allowed: bool,
}

/// Encodes a message, including the newline that ends it.
pub fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

/// Decodes one line.
pub fn decode<T: DeserializeOwned>(line: &[u8]) -> io::Result<T> {
    Ok(serde_json::from_slice(line)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Don't edit the text in this test, because installed tunnels send and expect it.
    #[test]
    fn the_peers_of_the_first_release_of_the_tunnel_can_be_read() {
        assert_eq!(encode(&Request::Look).unwrap(), b"\"Look\"\n");
        let key = format!("{:?}", [7; 32]);
        let line = format!(
            r#"{{"State":{{"public":{key},"port":7941,"build":"b","unknown":1,"peers":[{{"key":{key},
            "endpoint":"192.0.2.1:7941","source":"192.0.2.2","keepalive":25,"allowed":["244.0.0.1"],
            "received":1,"sent":2,"handshake_s":3}}]}}}}"#
        );
        let peer = Peer {
            key: [7; 32],
            endpoint: "192.0.2.1:7941".parse().ok(),
            source: "192.0.2.2".parse().ok(),
            keepalive: 25,
            allowed: vec![Ipv4Addr::new(244, 0, 0, 1)],
            received: 1,
            sent: 2,
            handshake_s: Some(3),
        };
        let state = State { public: [7; 32], port: 7941, build: "b".into(), peers: vec![peer] };
        assert_eq!(decode::<Response>(line.as_bytes()).unwrap(), Response::State(state));
    }
}
