//! Opens sockets inside a sandbox, where its own routes and firewall apply to the queries.

use std::{io, net::SocketAddr, os::fd::OwnedFd, sync::Arc};

use tokio::{sync::Semaphore, task::spawn_blocking};

use crate::wire::Via;

/// Maximum number of sockets being opened concurrently per sandbox. Each occupies a thread.
const MAX_CONCURRENT_OPENS: usize = 4;

/// Opens a non-blocking socket in a sandbox, and starts to connect it to an address. This may block for a moment.
pub type OpenSocket = Arc<dyn Fn(SocketAddr, Via) -> io::Result<OwnedFd> + Send + Sync>;

/// The network namespace of one sandbox.
pub(crate) struct Sandbox {
    open: OpenSocket,
    opening: Arc<Semaphore>,
}

impl Sandbox {
    pub(crate) fn new(open: OpenSocket) -> Self {
        Self { open, opening: Arc::new(Semaphore::new(MAX_CONCURRENT_OPENS)) }
    }

    pub(super) async fn connect(&self, to: SocketAddr, via: Via) -> io::Result<OwnedFd> {
        let turn = Arc::clone(&self.opening).acquire_owned().await;
        let open = Arc::clone(&self.open);
        let opening = spawn_blocking(move || {
            let _turn = turn;
            open(to, via)
        });
        opening.await?
    }
}
