//! Reports running Docker containers that have lost a netnode network, and that only a restart can reconnect safely.

use std::{collections::BTreeSet, time::Duration};

use netnode_api::doctor::{Cause, Finding, Place};
use netnode_docker::FoundContainer;
use tokio::time::sleep;

use super::{Inputs, docker::compare_networks, fault};
use crate::diagnose::{Context, list, namesakes};

/// How long a container must have been without its network. Docker lists a stopping container as running until it has
/// disconnected the container.
const STOP_TIME: Duration = Duration::from_secs(1);

/// How a container has lost its network.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    /// The endpoint on this network is missing, as after `leave` and `join`.
    Endpoint(String),
    /// This container, whose network namespace it shares, has restarted.
    Namespace(String),
}

/// Returns one fault for each network or namespace that containers have lost.
pub(super) async fn examine(inputs: &Inputs<'_>) -> Vec<Finding> {
    let context = inputs.context;
    let before = losses(context, inputs.running_containers().await);
    if before.is_empty() {
        return Vec::new();
    }
    sleep(STOP_TIME).await;
    let running = context.running_containers().await;
    let lasting = Vec::from_iter(&before & &losses(context, &running));
    let mut findings = Vec::new();
    for group in lasting.chunk_by(|one, next| one.0 == next.0) {
        let Some((loss, _)) = group.first() else { continue };
        let names = list(group.iter().map(|(_, name)| name.clone()));
        let mut command =
            restart_command(&running, |it| group.iter().any(|(_, name)| *name == it.name));
        let what = match loss {
            Loss::Namespace(owner) => {
                format!("{names} lost the network when container {owner} restarted")
            }
            Loss::Endpoint(network) => {
                // If Docker's settings differ from the cluster's, the containers would fail to start.
                let (mismatched, _) = compare_networks(context).await.unwrap_or_default();
                let caution = if mismatched.iter().any(|it| it.name == *network) {
                    command = None;
                    ". Recreate that network first"
                } else if namesakes::belongs_to_others(context, network).await {
                    ". Other hosts have a network with that name, which a restart would join. If their project is \
                     unrelated, give this network a different `name:` instead"
                } else {
                    ""
                };
                format!(
                    "Docker is running {names} without an endpoint on network {network}{caution}"
                )
            }
        };
        let place = command.as_ref().map(|_| Place::Here);
        findings.push(Finding { command, place, ..fault(Cause::Endpoint, what) });
    }
    findings
}

/// The command that restarts the selected containers, and then the containers that share their network namespaces.
pub(super) fn restart_command(
    running: &[FoundContainer],
    is_selected: impl Fn(&FoundContainer) -> bool,
) -> Option<String> {
    let selected: Vec<&str> =
        running.iter().filter(|it| is_selected(it)).map(|it| &*it.name).collect();
    let sidecars = running.iter().filter(|it| {
        it.shares_network_of.as_deref().is_some_and(|owner| selected.contains(&owner))
    });
    let names: Vec<&str> = selected.iter().copied().chain(sidecars.map(|it| &*it.name)).collect();
    (!names.is_empty()).then(|| format!("docker restart {}", names.join(" ")))
}

/// Returns each loss with the name of its container.
fn losses(context: &Context, running: &[FoundContainer]) -> BTreeSet<(Loss, String)> {
    let keys: BTreeSet<_> =
        context.endpoints.list().into_iter().filter_map(|it| it.local.key).collect();
    let is_ours =
        |name: &String| running.iter().any(|it| it.name == *name && !it.endpoints.is_empty());
    let loss = |it: &FoundContainer| {
        let lost = it.endpoints.iter().find(|(_, key)| !keys.contains(*key));
        let lost = lost.map(|(network, _)| Loss::Endpoint(network.clone()));
        let owner = it.shares_network_of.clone().filter(|owner| it.is_stranded && is_ours(owner));
        Some((lost.or(owner.map(Loss::Namespace))?, it.name.clone()))
    };
    running.iter().filter_map(loss).collect()
}
