//! Makes systemd-resolved send the host's queries for netnode's domain to netnode, while `host_access` is in use.
//!
//! The DNS configuration is attached to one of the `host_access` interfaces, and disappears with that interface. A
//! global configuration would make netnode a resolver for all names.

use std::{net::SocketAddr, path::Path, process::Stdio, sync::Arc, time::Duration};

use netnode_api::doctor::Cause;
use netnode_kernel::route_loopback_address;
use netnode_plan::host::planner::State;
use nix::net::if_::if_nametoindex;
use tokio::{
    process::Command,
    sync::watch,
    time::{sleep, timeout},
};

use super::Settings;
use crate::{
    dataplane::planning::EndpointsSnapshot,
    runtime::{fallbacks::Fallback, tasks},
};

/// systemd keeps this symbolic link while resolved is running. The files of resolved itself remain after it has stopped.
const INVOCATION_LINK: &str = "/run/systemd/units/invocation:systemd-resolved.service";
/// Contains a file for each interface that has settings, named by its index. The files outlast a restart of resolved.
const SETTINGS_DIR: &str = "/run/systemd/resolve/netif";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

const CONFIGURE: Fallback = Fallback::retried(
    Cause::Container,
    "add netnode's domain to systemd-resolved for `host_access`",
);

/// Whether systemd-resolved is running. Unlike `resolvectl`, this never starts the service.
pub(crate) fn is_resolved_running() -> bool {
    Path::new(INVOCATION_LINK).is_symlink()
}

/// Runs until the node stops.
pub(super) async fn follow(
    settings: Arc<Settings>,
    mut local_state: watch::Receiver<Arc<EndpointsSnapshot>>,
) -> Option<()> {
    let (server, mut configured) = (settings.listen?, None);
    loop {
        // Attach the configuration to the oldest endpoint's interface, which is the least likely to be removed.
        let link = {
            let state = local_state.borrow_and_update();
            let own = state.locals.iter().filter(|(id, it)| {
                it.is_host_access() && state.states.get(id) == Some(&State::Ready)
            });
            own.min_by_key(|(id, _)| id.attached_ms()).map(|(_, it)| it.interface.to_string())
        };
        let Some(link) = link else {
            CONFIGURE.succeed();
            local_state.changed().await.ok()?;
            continue;
        };
        if let Some(index) = if_nametoindex(&*link).ok().filter(|_| is_resolved_running())
            && (configured != Some(index)
                || !Path::new(SETTINGS_DIR).join(index.to_string()).exists())
        {
            let result = configure(&link, index, &settings.domain, server).await;
            configured = CONFIGURE.check(result).map(|()| index);
            if configured.is_none() {
                sleep(RETRY_DELAY).await;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Configures DNS for `link` with `resolvectl`. The server is set last, so that it never receives queries for other
/// domains.
async fn configure(link: &str, index: u32, domain: &str, server: SocketAddr) -> Result<(), String> {
    if server.is_ipv4() && server.ip().is_loopback() {
        // Older releases of resolved, such as 249, send queries through the link even if the server is on the loopback.
        let routed = tasks::blocking(move || route_loopback_address(index, server.ip())).await;
        routed.map_err(|error| format!("failed to add a local route on {link}: {error}"))?;
    }
    let server = if server.port() == 53 { server.ip().to_string() } else { server.to_string() };
    for (verb, value) in [
        ("default-route", "no"),
        ("dnsovertls", "no"),
        ("domain", &format!("~{domain}")),
        ("dns", &server),
    ] {
        let mut command = Command::new("resolvectl");
        command.args([verb, link, value]).stdin(Stdio::null()).kill_on_drop(true);
        let output =
            timeout(COMMAND_TIMEOUT, command.output()).await.map_err(|_| "resolvectl timed out")?;
        let output = output.map_err(|error| format!("failed to run resolvectl: {error}"))?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }
    }
    Ok(())
}
