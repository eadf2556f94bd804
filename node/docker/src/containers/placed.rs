//! Tells the inventory which services the projects that are placed on this host have, so that DNS reserves their names
//! before any host has started them.
//!
//! This must not depend on Docker's API, because Docker starts containers before it serves that API.

use std::time::Duration;

use netnode_api::compose::{HostRow, Participation, Placement};
use netnode_runtime::timers::until_ok;
use tokio::sync::Notify;

use crate::{env::Env, notes::record_attempt, tables};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Updates the inventory whenever a placement or a project changes. Never returns.
pub(crate) async fn follow_placements(env: &Env) {
    // A watch that fails is reopened only after a delay, so wait for the daemon first.
    let _ = env.local_node().await;
    let changed = Notify::new();
    let read = || async {
        let projects = env.node.projects().await;
        record_attempt("read the placed Compose projects", projects.as_ref().err());
        projects
    };
    let updates = async {
        loop {
            changed.notified().await;
            let projects = until_ok(RETRY_DELAY, read).await;
            env.inventory.set_placed(&projects);
            let own = projects.placements.iter().filter(|it| it.is_self).map(|it| &it.record.file);
            let files = own.filter(|it| !it.is_empty()).cloned();
            let saved = env.state.change(|all| all.override_files = files.clone().collect());
            record_attempt("record the override files of placed projects", saved.as_ref().err());
        }
    };
    tokio::join!(updates, tables::watch(env, &[Participation::TABLE, Placement::TABLE], &changed));
}
