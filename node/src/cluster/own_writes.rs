//! Read-your-writes consistency for the control API. Snapshots lag slightly behind the rows, so a request
//! waits for its change to appear before it responds.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::timeout};

/// How long to wait for a write to appear in the snapshot. It is expected to expire only while the node is stopping.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until the snapshot satisfies `is_visible`.
pub(crate) async fn wait_until_visible<T>(
    snapshots: &watch::Receiver<Arc<T>>,
    mut is_visible: impl FnMut(&T) -> bool,
) {
    // The change has been made even if the wait times out.
    let _ = timeout(VISIBILITY_TIMEOUT, snapshots.clone().wait_for(|all| is_visible(all))).await;
}
