//! Explains two cluster networks with one name, in the same words for `why` and for `doctor` on every host.

use netdb::{Name, NodeId, Stopped};
use netnode_docker::CLAIMS_TABLE;
use netnode_plan::{
    records::{INGRESS, NetworkId},
    tables::catalog::{Claim, Scope},
};

use super::{Context, Fault, Reason, advice::RECREATE_SERVICE};
use crate::cluster::{
    members::{host_list, host_name_in},
    projects,
    tables::cluster_table,
};

/// Two networks that were created under one name by hosts that could not reach each other.
pub(super) struct Namesakes {
    pub(super) name: Name,
    /// Whether the split is known to affect this host.
    pub(super) is_fault: bool,
    pub(super) fault: Fault,
}

/// Returns an entry for each network that has an older namesake.
pub(super) async fn list(context: &Context) -> Result<Vec<Namesakes>, Stopped> {
    let (catalog, mut all) = (context.networks.catalog(), Vec::new());
    for (newer, listed) in catalog.iter().filter(|(_, it)| it.scope == Scope::Cluster) {
        if let Some(older) = listed.conflicts.iter().find(|it| matches!(it.claim, Claim::Name(_))) {
            all.push(explain(context, listed.record.name.clone(), newer, older.with).await?);
        }
    }
    Ok(all)
}

/// Whether the Docker of other hosts uses the network with this name, but this host's Docker has not used it yet.
pub(super) async fn belongs_to_others(context: &Context, name: &str) -> bool {
    let Ok((id, _)) = context.networks.find(name) else { return false };
    let users = docker_hosts(context, id).await.unwrap_or_default();
    !users.is_empty() && !users.contains(&context.db.id())
}

async fn explain(
    context: &Context,
    name: Name,
    newer: NetworkId,
    older: NetworkId,
) -> Result<Namesakes, Stopped> {
    let split = |what, advice| Reason::NoCommonNetwork.fault(what, advice);
    let remove = format!("`netdbctl network rm {}`", newer.short());
    if name.as_str() == INGRESS {
        let what = format!(
            "two networks are named {INGRESS}, and published ports do not work between hosts that use different ones"
        );
        let advice = format!(
            "Hosts switch to the older network within 30 seconds. If the fault persists, run {remove}"
        );
        return Ok(Namesakes { name, is_fault: true, fault: split(what, advice) });
    }
    let what = format!(
        "two networks are named {name} because they were created on hosts that could not reach each other. \
         Containers on one network cannot reach containers on the other"
    );
    let (users, is_used) = (docker_hosts(context, newer).await?, context.endpoints.is_used(newer));
    let projects = projects::read(&context.db).await?;
    if let Some(user) = projects.users_of(&newer.to_string()).next() {
        let (directory, host) = (&user.record.directory, &user.host);
        let advice =
            format!("Run `netdbctl compose` in {directory} on host {host}, and follow its steps");
        return Ok(Namesakes { name, is_fault: true, fault: split(what, advice) });
    }
    if users.is_empty() {
        let advice = format!(
            "To keep only the older network, run {remove}, which lists any hosts that still use the newer one. Detach \
             their containers first, and attach them again afterwards"
        );
        return Ok(Namesakes { name, is_fault: is_used, fault: split(what, advice) });
    }
    let members = context.db.members().await?;
    let hosts = host_list(users.iter().map(|node| host_name_in(&members, *node)));
    let on = |network: NetworkId| {
        let all = projects.instances.iter().map(|it| &it.record);
        all.filter(move |it| it.networks.contains(&network.to_string()))
    };
    let caution = on(newer).find(|it| on(older).any(|other| other.is_same_service(it))).map(|it| {
        format!(
            "first remove one copy of {}, which keeps separate data on each network. Then ",
            it.shown_service()
        )
    });
    // `docker compose down` would detach anonymous volumes, and another project name would select empty volumes.
    let advice = format!(
        "If the projects are unrelated, give the network a different `name:` in the Compose file on {hosts}. If they \
         belong together, {}use the same network settings on all hosts. In both cases, run `docker compose stop && \
         docker network rm {name} && {RECREATE_SERVICE}...` on {hosts}, with \
         the services that ran there",
        caution.unwrap_or_default()
    );
    let is_fault = is_used || users.contains(&context.db.id()) || context.endpoints.is_used(older);
    Ok(Namesakes { name, is_fault, fault: split(what, advice) })
}

/// The hosts whose Docker has created or used a network, including hosts that are off.
async fn docker_hosts(context: &Context, network: NetworkId) -> Result<Vec<NodeId>, Stopped> {
    let rows = cluster_table(&context.db, CLAIMS_TABLE).await?.list(format!("{network}/")).await?;
    let host = |key: &[u8]| str::from_utf8(key).ok()?.split_once('/')?.1.parse().ok();
    Ok(rows.iter().filter_map(|row| host(row.key())).collect())
}
