//! A proxy that forwards packets and streams to a node, and records the packets.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream, UdpSocket},
    task::JoinSet,
};

/// Packets beyond this number are forwarded without being recorded.
const MAX_RECORDED: usize = 4096;
/// The size of the receive buffer, which fits the largest possible UDP packet.
const MAX_PACKET_BYTES: usize = 65_536;

/// The recording proxy, which stops when it is dropped.
pub(crate) struct Recorder {
    packets: Arc<Mutex<Vec<Vec<u8>>>>,
    _tasks: JoinSet<()>,
}

impl Recorder {
    /// Forwards from `here` to `node`.
    pub(crate) async fn start(here: SocketAddr, node: SocketAddr) -> std::io::Result<Self> {
        let packets: Arc<Mutex<Vec<Vec<u8>>>> = Arc::default();
        let socket = UdpSocket::bind(here).await?;
        let listener = TcpListener::bind(here).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(hand_on(socket, node, Arc::clone(&packets)));
        tasks.spawn(async move {
            let mut streams = JoinSet::new();
            while let Ok((mut from, _)) = listener.accept().await {
                streams.spawn(async move {
                    if let Ok(mut to) = TcpStream::connect(node).await {
                        // Ignore connection errors, because the nodes at both ends detect and handle them.
                        let _ = copy_bidirectional(&mut from, &mut to).await;
                    }
                });
            }
        });
        Ok(Self { packets, _tasks: tasks })
    }

    /// The packets recorded so far.
    pub(crate) fn packets(&self) -> Vec<Vec<u8>> {
        self.packets.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

async fn hand_on(socket: UdpSocket, node: SocketAddr, packets: Arc<Mutex<Vec<Vec<u8>>>>) {
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    while let Ok((length, _)) = socket.recv_from(&mut buffer).await {
        let packet = &buffer[..length];
        // Ignore send errors, which the nodes treat as ordinary packet loss.
        let _ = socket.send_to(packet, node).await;
        let mut packets = packets.lock().unwrap_or_else(PoisonError::into_inner);
        if packets.len() < MAX_RECORDED {
            packets.push(packet.to_vec());
        }
    }
}
