//! Removes netnode's kernel state and files from the host, for `netdbctl leave` and `netnode cleanup`.
//!
//! Kernel objects of other software must never be touched. netnode recognises its own objects by the same ownership
//! markers that it uses during normal operation.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    path::Path,
    thread,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use netdb::{NetDb, StopError};
use netnode_kernel::{
    DeviceGateways, Linux, Sandboxes, Xfrm, end_host_dns_redirect, remove_sandbox_tables,
    remove_temporary_tables,
};
use netnode_plan::host::{
    desired::Desired,
    firewall::{HostFirewall, SandboxFirewall},
    ipsec::IpsecChange,
    links::{HOST, Links, Netns},
    planner::{Local, Locals},
};
use netnode_runtime::{spare, tasks::spawn_blocking};
use tokio::time::timeout;

use crate::{
    Failure,
    control::ControlSocket,
    dataplane::{reconcile::reconcile, reconciler::RETRY},
    endpoints::Endpoints,
    runtime::{
        state_dir::{Owner, StateEntry},
        state_file::remove_file,
    },
    settings::Settings,
    wireguard,
};

/// How long to wait for the reconciler to exit after the node has stopped.
const RECONCILER_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of attempts to remove all of netnode's kernel state. Several may be needed, because a reconciliation
/// may still be running at the same time.
const MAX_CLEANUP_PASSES: u32 = 40;
/// Maximum number of endpoints detached concurrently.
const MAX_CONCURRENT_DETACHES: usize = 32;

/// Detaches all endpoints, makes the node leave, and cleans up the host. Adds to `warnings` if the cleanup fails.
pub(super) async fn leave(
    db: &NetDb,
    endpoints: &Endpoints,
    state_dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<(), StopError> {
    let sandboxes = detach_all(endpoints).await;
    let left_cluster = db.leave().await;
    if let Err(why) = sweep(endpoints, state_dir, sandboxes).await {
        let warning = format!("cleanup of this host is incomplete: {why}");
        tracing::warn!("{warning}");
        warnings.push(warning);
    }
    left_cluster
}

/// Detaches all endpoints while the other nodes can still be notified to stop sending to them.
async fn detach_all(endpoints: &Endpoints) -> BTreeSet<String> {
    let all = endpoints.list();
    let sandboxes = all.iter().map(|endpoint| endpoint.local.netns.clone()).collect();
    // Skip the endpoints in the host's namespace, because the routing mesh would only attach its own endpoint again.
    let others = all.iter().filter(|endpoint| endpoint.local.netns != HOST);
    let detached =
        stream::iter(others).for_each_concurrent(MAX_CONCURRENT_DETACHES, async |endpoint| {
            let (network, name) = (endpoint.local.network.to_string(), &endpoint.local.name);
            if let Err(error) = endpoints.detach(&network, name).await {
                tracing::warn!(%name, "failed to detach the endpoint cleanly: {error}");
            }
        });
    detached.await;
    sandboxes
}

/// Removes the remaining kernel state and the cluster's files, after the node has stopped.
async fn sweep(
    endpoints: &Endpoints,
    state_dir: &Path,
    sandboxes: BTreeSet<String>,
) -> Result<(), String> {
    let mut shown = endpoints.watch();
    // The channel closes when the planner and its reconciler have ended.
    let ended = async { while shown.changed().await.is_ok() {} };
    let _ = timeout(RECONCILER_EXIT_TIMEOUT, ended).await;
    // A daemon without privileges has only served tables, and has created nothing in the kernel.
    let needs_privileges = !sandboxes.is_empty();
    let swept =
        clean_stopped_host(state_dir, endpoints.sandboxes(), sandboxes, needs_privileges).await;
    let mut of_cluster = StateEntry::ALL.iter().filter(|entry| entry.owner() == Owner::Cluster);
    of_cluster.try_for_each(|entry| remove_state_file(state_dir, *entry)).and(swept)
}

/// Removes the kernel state of a host that remains a member. netnode must not be running.
pub(crate) async fn clean_up(settings: &Settings, out: &mut dyn Write) -> Result<(), Failure> {
    let state_dir = &settings.state_dir;
    if !state_dir.exists() {
        return Ok(());
    }
    // Bind the control socket as a guard, which fails if netnode is running.
    let _socket = ControlSocket::bind(&settings.socket, None).await.map_err(Failure::new)?;
    super::namespaces::recover(state_dir).await;
    let (held, locals) = Endpoints::prepare_cleanup(state_dir).await.map_err(Failure::new)?;
    let running = running_containers(&held, &locals);
    if !running.is_empty() {
        // A closed output must not leave the host half cleaned while its package is removed.
        let _ = writeln!(
            out,
            "Disconnecting these running containers from netnode's networks: {}.\nTo connect them again, install and \
             start netnode, and then restart them.",
            Vec::from_iter(running).join(", ")
        );
    }
    let sandboxes = locals.values().map(|local| local.netns.clone()).collect();
    let swept = clean_stopped_host(state_dir, held, sandboxes, true).await;
    // After a failure, the next attempt needs the stored endpoints to find the containers.
    let swept = swept.and_then(|()| remove_state_file(state_dir, StateEntry::Endpoints));
    swept.map_err(|why| Failure::new(format!("cleanup of this host is incomplete: {why}")))
}

/// The names of the containers that still exist.
fn running_containers<'a>(held: &Sandboxes, locals: &'a Locals) -> BTreeSet<&'a str> {
    let containers = locals.values().filter(|it| it.netns != HOST && it.device_resolver.is_none());
    containers.filter(|it| held.find(&it.netns).is_ok()).map(container_name).collect()
}

/// The endpoint of a Compose container is named `CONTAINER.HOST`, and has Docker's name for it as an alias.
fn container_name(local: &Local) -> &str {
    let name = local.name.as_str();
    let is_prefix = |alias: &&str| name.strip_prefix(alias).is_some_and(|it| it.starts_with('.'));
    local.aliases.iter().filter(is_prefix).max_by_key(|alias| alias.len()).unwrap_or(name)
}

/// Unless `needs_privileges` is set, a lack of privileges counts as success.
async fn clean_stopped_host(
    state_dir: &Path,
    held: Sandboxes,
    sandboxes: BTreeSet<String>,
    needs_privileges: bool,
) -> Result<(), String> {
    let folder = state_dir.join(StateEntry::Namespaces);
    let sweep = move || {
        // Remove the WireGuard interfaces first, because they must not outlive the rules that protect them.
        let gateways = DeviceGateways::new(&folder, held.clone());
        let removed = wireguard::remove_link().and(gateways.and_then(|all| all.retain(|_| false)));
        let swept = remove_kernel_state(&folder, held.clone(), &sandboxes, needs_privileges);
        swept.and_then(|()| remove_container_tables(&held, &sandboxes)).and(
            removed.map_err(|error| format!("failed to remove the WireGuard interface: {error}")),
        )
    };
    spawn_blocking(sweep).await.map_err(|error| error.to_string())?
}

fn remove_state_file(state_dir: &Path, file: StateEntry) -> Result<(), String> {
    // A kill during a save leaves the temporary file behind, which may contain keys too.
    let path = state_dir.join(file);
    remove_file(&path.with_added_extension("new"))
        .and(remove_file(&spare::path_of(&path)))
        .and(remove_file(&path))
        .map_err(|error| format!("failed to remove {file}: {error}"))
}

fn remove_kernel_state(
    folder: &Path,
    held: Sandboxes,
    sandboxes: &BTreeSet<String>,
    needs_privileges: bool,
) -> Result<(), String> {
    let mut wanted = Desired::default();
    wanted.add_host_firewall(HostFirewall::default());
    for path in sandboxes {
        wanted.links.insert(Netns::of_sandbox(path), Links::new());
        wanted.add_sandbox_firewall(path, SandboxFirewall::default());
    }
    let mut kernel = Linux::new(folder, held).map_err(|error| error.to_string())?;
    let is_unprivileged =
        |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied && !needs_privileges;
    for _ in 0..MAX_CLEANUP_PASSES {
        let report = match reconcile(&mut kernel, &wanted) {
            Err(failure) if is_unprivileged(&failure.error) => return Ok(()),
            report => report.map_err(|error| error.to_string())?,
        };
        if report.steps == 0 && report.is_settled() {
            return match remove_temporary_tables().and_then(|()| end_host_dns_redirect()) {
                Ok(()) => remove_ipsec_state()
                    .map_err(|error| format!("failed to remove the IPsec state: {error}")),
                Err(error) if is_unprivileged(&error) => Ok(()),
                Err(why) => Err(format!("failed to remove the temporary nftables tables: {why}")),
            };
        }
        thread::sleep(RETRY);
    }
    Err("failed to remove some of the interfaces or rules that netnode created".to_owned())
}

/// Removes the tables that would keep redirecting a running container's traffic, or blocking Docker's resolver.
fn remove_container_tables(held: &Sandboxes, sandboxes: &BTreeSet<String>) -> Result<(), String> {
    let mut running = sandboxes.iter().filter(|it| *it != HOST).filter_map(|it| held.find(it).ok());
    running.try_for_each(|it| remove_sandbox_tables(&it)).map_err(|error| {
        format!("failed to remove netnode's nftables tables from a container: {error}")
    })
}

fn remove_ipsec_state() -> io::Result<()> {
    let xfrm = Xfrm::new()?;
    // A kernel without IPsec support has no state to remove.
    let Ok(seen) = xfrm.look() else { return Ok(()) };
    let policies = seen.policies.iter().map(|policy| IpsecChange::RemovePolicy(*policy));
    let keys = seen.associations.keys().map(|association| IpsecChange::Remove(*association));
    let changes: Vec<IpsecChange> = policies.chain(keys).collect();
    if changes.is_empty() { Ok(()) } else { xfrm.act(&changes) }
}
