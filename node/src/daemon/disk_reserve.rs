//! Reserves space in the state directory, so that netnode can start on a full disk.
//!
//! A node must store its new generation before it sends anything. If that write failed after a restart,
//! running containers would have no DNS or load balancing until space was freed.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use netdb::{Config, NetDb, OpenError, StorageError};
use netnode_runtime::{state_dir::StateEntry, tasks::spawn_blocking};
use rustix::fs::{FallocateFlags, fallocate};

use crate::runtime::{state_file::remove_file, tasks};

/// The file's size and allocation step, in bytes. Startup writes on the order of ten kilobytes.
const RESERVE_BYTES: u64 = 2 << 20;
const STEP_BYTES: u64 = 64 << 10;
/// Interval between attempts to grow the reserve file to its full size.
const REFILL_INTERVAL: Duration = Duration::from_mins(1);

/// Opens the node, first freeing the reserved space if the disk is full. Then reserves space for the next
/// start. With `is_held`, the node starts on standby.
pub(crate) async fn open(config: Config, is_held: bool) -> Result<NetDb, OpenError> {
    let path = config.state_dir.join(StateEntry::Reserve);
    let start = || {
        let config = config.clone();
        async move { if is_held { NetDb::open_held(config).await } else { NetDb::open(config).await } }
    };
    let db = retry_with_reserve(&path, start).await?;
    // Reserve immediately, before another process fills the space that was just freed.
    if !reserve(path.clone()).await {
        tasks::periodic("the disk reserve", REFILL_INTERVAL, (db.clone(), path), |(db, path)| {
            Box::pin(async {
                (db.info().await.is_ok() && !reserve(path.clone()).await).then_some(())
            })
        });
    }
    Ok(db)
}

/// Runs `start`. If the disk is full, deletes the reserve file at `path` and runs `start` again.
async fn retry_with_reserve<T, F>(path: &Path, mut start: impl FnMut() -> F) -> Result<T, OpenError>
where
    F: Future<Output = Result<T, OpenError>>,
{
    match start().await {
        Err(OpenError::Storage(StorageError::DiskFull(_))) if path.exists() => {}
        started => return started,
    }
    tracing::warn!("the disk is full; using netnode's reserved disk space to start");
    // Ignore an error here: if the file can't be deleted, the second attempt reports the full disk.
    let _ = remove_file(path);
    let started = start().await;
    if started.is_err() {
        // The second attempt failed too, so reserve the space again for the next start, before another process fills
        // it.
        reserve(path.to_owned()).await;
    }
    started
}

/// Reserves up to [`RESERVE_BYTES`] bytes, and returns false if the disk is too full for the whole amount. The reserve
/// is optional, and `doctor` warns when the disk is nearly full.
async fn reserve(path: PathBuf) -> bool {
    let allocate = move || -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        let mut offsets = (0..RESERVE_BYTES / STEP_BYTES).map(|step| step * STEP_BYTES);
        Ok(offsets
            .try_for_each(|offset| fallocate(&file, FallocateFlags::empty(), offset, STEP_BYTES))?)
    };
    !matches!(spawn_blocking(allocate).await, Ok(Err(error)) if error.kind() == io::ErrorKind::StorageFull)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn disk_reserve_file_is_recreated_if_startup_still_fails_after_deleting_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(StateEntry::Reserve);
        reserve(path.clone()).await;
        let mut was_reserved = Vec::new();
        let start = || {
            was_reserved.push(path.exists());
            std::future::ready(Err::<(), _>(StorageError::DiskFull(path.clone()).into()))
        };
        retry_with_reserve(&path, start).await.unwrap_err();
        assert_eq!(was_reserved, [true, false]);
        assert_eq!(path.metadata().unwrap().len(), RESERVE_BYTES);
    }
}
