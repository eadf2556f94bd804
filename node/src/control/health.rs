//! Serves health checks for external load balancers. A service's health port reports whether this host has
//! backends for external traffic.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use axum::{Json, Router, http::StatusCode, response::IntoResponse};
use netnode_api::doctor::Cause;
use netnode_kernel::{has_v6, listening_ports};
use netnode_plan::{
    records::{Protocol, PublishedPort, ServiceId},
    tables::services::{Claim, Services as All},
};
use serde_json::json;
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::serve::Server;
use crate::{endpoints::Endpoints, runtime::fallbacks::Fallback, services::Services};

const LISTEN: Fallback = Fallback::note(
    Cause::Port,
    "open a service's health check port",
    "load balancers get no response from netnode. Free the port, or choose another one",
);

/// Delay before a port that is in use is tried again.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a port is left free after another local process listened on it, so that the process can restart.
const RESTART_GRACE: Duration = Duration::from_mins(5);
/// How long responses in progress may take when a port is closed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// The HTTP server on one health port.
struct HealthServer {
    server: Server,
    stop: watch::Sender<bool>,
}

/// Opens and closes the health ports of services, until the node stops.
pub(crate) async fn serve(services: Services, endpoints: Endpoints) {
    let mut all = services.watch();
    let mut open: BTreeMap<(u16, ServiceId), HealthServer> = BTreeMap::new();
    let mut programs = ForeignListeners::default();
    loop {
        let wanted = desired_ports(&all.borrow_and_update().clone());
        let gone: Vec<_> =
            open.keys().filter(|port| !wanted.contains_key(*port)).copied().collect();
        for HealthServer { server, stop } in gone.iter().filter_map(|port| open.remove(port)) {
            stop.send_replace(true);
            // Don't wait long for slow clients, because another service may need the port next.
            let _ = timeout(SHUTDOWN_TIMEOUT, server.ended()).await;
        }
        programs.0.retain(|port, _| wanted.keys().any(|(wanted, _)| wanted == port));
        let mut errors = Vec::new();
        for (port, name) in wanted {
            if open.contains_key(&port) {
                continue;
            }
            match programs.listen(port.0).await {
                Ok(listener) => {
                    let (stop, stopping) = watch::channel(false);
                    let router = router(name, port.1, endpoints.clone());
                    let server = Server::start(listener, router, stopping);
                    open.insert(port, HealthServer { server, stop });
                }
                Err(error) => errors.push(format!("port {} of {name}: {error}", port.0)),
            }
        }
        let missing = LISTEN.check(errors.into_iter().next().map_or(Ok(()), Err)).is_none();
        let changed = tokio::select! {
            changed = all.changed() => changed,
            () = sleep(BIND_RETRY_DELAY), if missing => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

/// For each health check port, the time at which a process other than netnode was last seen listening on it.
#[derive(Default)]
struct ForeignListeners(BTreeMap<u16, Instant>);

impl ForeignListeners {
    /// Listens on a port, unless a process that recently used it may be restarting.
    async fn listen(&mut self, port: u16) -> io::Result<TcpListener> {
        if listening_ports(Protocol::Tcp).contains(&port) {
            self.0.insert(port, Instant::now());
        }
        if self.0.get(&port).is_some_and(|seen| seen.elapsed() < RESTART_GRACE) {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        listen(port).await
    }
}

/// Listens on both IP versions, or on IPv4 only if the kernel lacks IPv6.
async fn listen(port: u16) -> io::Result<TcpListener> {
    let any: IpAddr =
        if has_v6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    TcpListener::bind((any, port)).await
}

/// Returns the health check ports to listen on. If two services claim the same port, only the service that wins the
/// conflict gets it.
fn desired_ports(all: &All) -> BTreeMap<(u16, ServiceId), String> {
    let ports = all.in_mesh().filter_map(|(id, listed)| {
        let port: PublishedPort = listed.record.health()?;
        let lost = listed.conflicts.iter().any(|conflict| conflict.claim == Claim::Port(port));
        (!lost).then(|| ((port.published, id), listed.record.name.to_string()))
    });
    ports.collect()
}

fn router(service: String, id: ServiceId, endpoints: Endpoints) -> Router {
    Router::new().fallback(move || {
        let share = endpoints.rows.shares().get(&id).copied().unwrap_or_default();
        let serves = share.v4 > 0 || share.v6 > 0;
        let status = if serves { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let body = json!({ "service": service, "serves": serves });
        async move { (status, Json(body)).into_response() }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn health_port_is_not_taken_right_after_another_process_stops_listening_on_it() {
        let program = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = program.local_addr().unwrap().port();
        let mut programs = ForeignListeners::default();
        // Try several times, because the kernel's socket list may skip a socket while other sockets are being opened or
        // closed.
        for _ in 0..3 {
            assert!(programs.listen(port).await.is_err());
        }
        drop(program);
        assert!(programs.listen(port).await.is_err());
    }
}
