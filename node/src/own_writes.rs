//! Read-your-writes consistency for the control API. Snapshots lag slightly behind the rows, so a request
//! waits for its change to appear before it responds.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::timeout};

/// This timeout is expected to expire only while the node is stopping.
const PATIENCE: Duration = Duration::from_secs(5);

/// Waits until the snapshot satisfies `is_there`.
pub(crate) async fn until_shown<T>(
    shown: &watch::Receiver<Arc<T>>,
    mut is_there: impl FnMut(&T) -> bool,
) {
    // The change has been made even if the wait times out.
    let _ = timeout(PATIENCE, shown.clone().wait_for(|all| is_there(all))).await;
}
