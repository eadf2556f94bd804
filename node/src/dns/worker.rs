//! The thread that runs the DNS servers of all sandboxes.
//!
//! One thread is more efficient than several, because with several each query wakes an extra thread. Using a
//! dedicated thread keeps bursts of queries from delaying the node's other tasks.

use std::{io, thread};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

/// A single-threaded runtime. Dropping the worker stops the thread and cancels its tasks.
#[derive(Debug)]
pub(super) struct Worker {
    runtime: Handle,
    /// The thread exits when this sender is dropped.
    _stop: oneshot::Sender<()>,
}

impl Worker {
    /// Spawns the thread.
    ///
    /// # Errors
    /// The thread or its event queue cannot be created.
    pub(super) fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (handle, (stop, stopped)) = (runtime.handle().clone(), oneshot::channel::<()>());
        thread::Builder::new().name("dns".to_owned()).spawn(move || {
            // Returns when the sender is dropped.
            let _ = runtime.block_on(stopped);
        })?;
        Ok(Self { runtime: handle, _stop: stop })
    }

    /// The runtime on which server tasks are spawned.
    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_the_dns_worker_cancels_the_tasks_on_its_thread() {
        let worker = Worker::start().unwrap();
        let (tell, begun) = oneshot::channel();
        let (held, end) = oneshot::channel::<()>();
        worker.runtime().spawn(async move {
            tell.send(()).unwrap();
            std::future::pending::<()>().await;
            drop(held);
        });
        begun.blocking_recv().unwrap();
        drop(worker);
        assert!(end.blocking_recv().is_err());
    }
}
