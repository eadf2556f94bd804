//! Writes received files to the disk while more of them arrive. It never ignores an error, because Linux reports a
//! failed write only once, and reading the files back from the cache would not reveal it.

use std::{
    fs::File,
    io,
    path::Path,
    sync::mpsc::{SyncSender, sync_channel},
    thread::{self, JoinHandle},
};

use nix::unistd::syncfs;

/// Linux would keep a tenth of the memory unwritten, and the service would stay down while all of that is written.
const INTERVAL_BYTES: usize = 32 << 20;

pub(super) struct Writeback {
    /// This channel has no queue, so a request fails while the thread is busy.
    requests: SyncSender<()>,
    thread: JoinHandle<io::Result<()>>,
    unrequested_bytes: usize,
}

impl Writeback {
    /// From now on, every failed write on the file system of `directory` is noticed.
    pub(super) fn start(directory: &Path) -> io::Result<Self> {
        let directory = File::open(directory)?;
        Ok(Self::with(move || Ok(syncfs(&directory)?)))
    }

    /// Counts bytes that have arrived. It never waits for the disk.
    pub(super) fn count(&mut self, bytes: usize) {
        self.unrequested_bytes = self.unrequested_bytes.saturating_add(bytes);
        if self.unrequested_bytes >= INTERVAL_BYTES && self.requests.try_send(()).is_ok() {
            self.unrequested_bytes = 0;
        }
    }

    /// Returns when everything is on the disk.
    pub(super) fn finish(self) -> io::Result<()> {
        // If the thread has ended, it returns the reason.
        let _ = self.requests.send(());
        drop(self.requests);
        self.thread.join().map_err(|_| io::Error::other("the writing thread has crashed"))?
    }

    fn with(mut sync: impl FnMut() -> io::Result<()> + Send + 'static) -> Self {
        let (requests, receiver) = sync_channel(0);
        let thread = thread::spawn(move || receiver.iter().try_for_each(|()| sync()));
        Self { requests, thread, unrequested_bytes: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_is_returned_whether_it_is_early_or_last() {
        for is_early in [true, false] {
            let mut error = Some(io::ErrorKind::StorageFull);
            let mut writeback =
                Writeback::with(move || error.take().map_or(Ok(()), |it| Err(it.into())));
            writeback.count(if is_early { INTERVAL_BYTES } else { 1 });
            while writeback.unrequested_bytes >= INTERVAL_BYTES {
                thread::yield_now();
                writeback.count(0);
            }
            assert_eq!(writeback.finish().unwrap_err().kind(), io::ErrorKind::StorageFull);
        }
    }
}
