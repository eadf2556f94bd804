//! Relays queries to the container engine's embedded resolver, which knows the names on a container's other
//! networks and forwards the rest to the container's upstream resolvers.
//!
//! Queries and responses pass unchanged and over the client's transport, so the container gets the same result as
//! without netnode. The responses are specific to one container, so they must never be cached or shared.

use std::{io, net::SocketAddr, sync::Mutex, time::Duration};

use tokio::time::{Instant, timeout};

use super::{
    exchange::{Resolver, send_over_tcp},
    lock,
    sandbox::Sandbox,
};
use crate::wire::Via;

/// Delay before an absent resolver is tried again. The engine starts it when the container joins a network.
const ABSENT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The embedded resolver of one sandbox, which may start or stop at any time.
pub(crate) struct Engine {
    address: SocketAddr,
    absent_until: Mutex<Option<Instant>>,
}

/// The result of relaying a query.
pub(crate) enum Relayed {
    /// The resolver's response, which may be an error.
    Response(Vec<u8>),
    TimedOut,
    /// The sandbox has no reachable resolver.
    Absent,
}

impl Engine {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self { address, absent_until: Mutex::default() }
    }

    /// Returns false if the resolver was recently found to be absent.
    pub(crate) fn may_answer(&self) -> bool {
        lock(&self.absent_until).is_none_or(|end| end <= Instant::now())
    }

    /// Sends a client's query to the resolver, and waits for at most `limit`.
    pub(crate) async fn relay(
        &self,
        sandbox: &Sandbox,
        (query, via): (&[u8], Via),
        limit: Duration,
    ) -> Relayed {
        let resolver = Resolver::InSandbox(sandbox, self.address);
        match timeout(limit, send(resolver, query, via)).await {
            Ok(Ok(response)) => Relayed::Response(response),
            Ok(Err(_)) => {
                *lock(&self.absent_until) = Some(Instant::now() + ABSENT_RETRY_DELAY);
                Relayed::Absent
            }
            Err(_) => Relayed::TimedOut,
        }
    }
}

async fn send(resolver: Resolver<'_>, query: &[u8], via: Via) -> io::Result<Vec<u8>> {
    if via == Via::Tcp {
        return send_over_tcp(resolver, query).await;
    }
    let socket = resolver.connect_udp().await?;
    socket.send(query).await?;
    // Wait for the response before allocating its buffer, so that a pending query doesn't hold 64 KiB.
    socket.peek(&mut [0]).await?;
    let mut response = Vec::with_capacity(u16::MAX.into());
    socket.recv_buf(&mut response).await?;
    response.shrink_to_fit();
    Ok(response)
}
