//! Keeps the systemd service idle when the daemon cannot run yet, instead of failing on every boot.
//!
//! On a host without a cluster, the state directory is left unopened so that `netnode init` and `netnode
//! join` can write to it. Both commands restart the service. With invalid settings, the service stays up only
//! to respond to Docker.

use std::{path::Path, pin::pin};

use tokio::sync::watch;

use super::{NO_CLUSTER_HINT, Signals};
use crate::{
    Failure,
    control::{self, ControlSocket, Server},
    runtime::{dns_sockets, systemd, watchdog},
    settings::SettingsError,
};

/// Waits for a signal to stop. Clients of the control socket get an error with a hint.
pub(super) async fn wait(
    state_dir: &str,
    socket: ControlSocket,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let (stop, stopping) = watch::channel(false);
    let message = format!("this host is not part of a cluster yet (state directory: {state_dir})");
    let server =
        Server::start(socket, control::no_cluster_router(&message, NO_CLUSTER_HINT), stopping);
    let status = format!("{message}; {NO_CLUSTER_HINT}");
    tracing::info!("{status}");
    idle(&status, signals).await;
    systemd::notify_stopping();
    stop.send_replace(true);
    server.ended().await;
    Ok(())
}

/// Responds to Docker with the settings error until a stop signal arrives. Without a plugin for its networks,
/// Docker Engine would wait and start no containers.
pub(crate) async fn serve_error_to_docker(
    plugin: &Path,
    why: &SettingsError,
) -> Result<(), Failure> {
    let mut signals = Signals::listen()?;
    let status = format!("invalid configuration: {why}");
    tracing::error!("{status}");
    tokio::select! {
        () = idle(&status, &mut signals) => {}
        never = netnode_docker::refuse(plugin, &status) => match never {},
    }
    systemd::notify_stopping();
    Ok(())
}

/// Reports `status` to the service manager, and keeps notifying its watchdog until SIGTERM or SIGINT.
async fn idle(status: &str, signals: &mut Signals) {
    dns_sockets::close_inherited();
    dns_sockets::mark_stable();
    systemd::notify_ready(status);
    let mut watchdog = pin!(watchdog::run(None));
    loop {
        tokio::select! {
            _ = signals.terminate.recv() => break,
            _ = signals.interrupt.recv() => break,
            _ = signals.hangup.recv() => {
                // Only acknowledge the reload. The settings are read when the service is next started.
                systemd::notify_reloading();
                systemd::notify_ready(status);
            }
            never = &mut watchdog => match never {},
        }
    }
}
