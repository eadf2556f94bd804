//! Reports hosts whose release is too old to share a cluster with this host, although it has the same protocol version.
//!
//! Only a row that a host has written since its last start counts as evidence. A host that is starting or switched off,
//! and a program that embeds the library, must never be reported.

use std::time::Duration;

use netdb::{Lifetime, MemberInfo, MemberState, Stopped};
use netnode_api::doctor::{Cause, Finding};
use netnode_plan::records::{FEATURE_LEVEL, FEATURES, ROUTES};

use super::{Inputs, fault};
use crate::cluster::{
    clock,
    members::{host_list, host_name},
    tables::cluster_filter,
};

/// How long a daemon may take to write its first [`FEATURES`] row, even on a full disk.
const ADVERTISE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn examine(inputs: &Inputs<'_>) -> Result<Option<Finding>, Stopped> {
    let db = &inputs.context.db;
    let entries = async |table, lifetime| {
        let rows = db.rows(cluster_filter(table, lifetime, "")).await?;
        Ok::<Vec<_>, Stopped>(rows.into_iter().map(|(_, row)| row.entry).collect())
    };
    let (running, stored) =
        (entries(FEATURES, Lifetime::Owner).await?, entries(FEATURES, Lifetime::Cluster).await?);
    let with_low_level = running
        .iter()
        .filter(|it| matches!(it.value.as_deref(), Some([level]) if *level < FEATURE_LEVEL));
    // Release 0.1.0 has no such rows. Every daemon publishes its routes, which tells it from a program with the library.
    let (routes, now_us) = (entries(ROUTES, Lifetime::Owner).await?, clock::now_us(db).await);
    let without_level = routes.iter().filter(|it| {
        Duration::from_micros(now_us.saturating_sub(it.at)) > ADVERTISE_TIMEOUT
            && running.iter().chain(&stored).all(|row| *row.row.key != it.row.owner.0)
    });
    let old: Vec<_> = with_low_level
        .chain(without_level)
        .map(|it| (it.dot.writer.node, it.dot.writer.generation))
        .collect();
    let is_old = |it: &&MemberInfo| {
        it.state == MemberState::Alive && old.contains(&(it.member.id, it.member.generation))
    };
    let names: Vec<_> = inputs.members.iter().filter(is_old).map(host_name).collect();
    Ok((!names.is_empty()).then(|| {
        let hosts = host_list(names.into_iter());
        let what = format!(
            "the netnode release on {hosts} is older than 0.5.0, and is not supported in a cluster with this release. \
             Policy rules may not be enforced there, and names may lead to the wrong container. Upgrade netnode on {hosts}"
        );
        fault(Cause::Setting, what)
    }))
}
