//! Reports hosts whose release is too old to share a cluster with this host, although it has the same protocol version.
//!
//! Only a row that a host has written since its last start counts as evidence. A host that is starting or switched off,
//! and a program that embeds the library, must never be reported.

use netdb::{Lifetime, MemberInfo, MemberState, Stopped};
use netnode_api::doctor::{Cause, Finding};
use netnode_plan::records::{FEATURE_LEVEL, FEATURES};

use super::{Inputs, fault};
use crate::cluster::{
    members::{host_list, host_name},
    tables::cluster_filter,
};

pub(super) async fn examine(inputs: &Inputs<'_>) -> Result<Option<Finding>, Stopped> {
    let rows = inputs.context.db.rows(cluster_filter(FEATURES, Lifetime::Owner, "")).await?;
    let entries = rows.iter().map(|(_, row)| &row.entry);
    let old =
        entries.filter(|it| matches!(it.value.as_deref(), Some([level]) if *level < FEATURE_LEVEL));
    let old: Vec<_> = old.map(|it| (it.dot.writer.node, it.dot.writer.generation)).collect();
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
