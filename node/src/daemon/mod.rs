//! The daemon's lifecycle: startup, the main loop that handles signals and reloads, and shutdown.
//!
//! Only an API request makes the node leave the cluster. On a signal, the node stops and announces a restart,
//! or withdraws its rows if the host is shutting down.

mod cleanup;
mod confirm;
mod disk_reserve;
mod events;
pub(crate) mod logging;
mod namespaces;
mod reload;
pub(crate) mod setup;
pub(crate) mod uninstall;
mod waiting;

use std::{iter, path::Path, pin::pin, sync::Arc, time::Duration};

use futures_util::future::OptionFuture;
use netdb::{Farewell, MemberState, NetDb, OpenError, StopError};
use netnode_api::{doctor::Cause, node::Left};
use netnode_runtime::{state_dir::StateEntry, tasks::spawn_blocking};
use tokio::{
    net::TcpListener,
    signal::unix::{Signal, SignalKind, signal},
    sync::{mpsc, watch},
};

use crate::{
    Failure,
    cluster::{
        contacts::Contacts,
        machine::Machine,
        members::{host_list, host_name},
    },
    control::{self, COMMAND_QUEUE_SIZE, Control, ControlSocket, DaemonCommand, Server},
    dataplane::planning,
    devices::{self, Devices},
    diagnose::{
        Context, WarningStore,
        doctor::{self, back, refused, remote},
        duplicates,
    },
    discovery::{self, Discovery},
    dns::Dns,
    endpoints::Endpoints,
    ipam::{Handover, replace},
    networks::{self, Networks, scopes::Scopes},
    policies::Policies,
    runtime::{
        config_file::ConfigFile, dns_sockets, fallbacks::Fallback, handover::Claim, systemd, tasks,
        watchdog,
    },
    services::Services,
    settings::{self, MetricsAddress, Resolved, Settings},
    wireguard::{self, WireGuard},
};
pub(crate) use cleanup::clean_up;
use logging::Logging;
use reload::LiveSettings;
pub(crate) use waiting::serve_error_to_docker;

/// The hint shown on a host that has not joined a cluster.
const NO_CLUSTER_HINT: &str = "run `netnode init` to create a cluster, or `netnode join ADDRESS` to join an \
     existing cluster";

/// The hint shown when an essential task has failed.
const FAILED_HINT: &str = "if the log shows no other cause, please report this as a bug";

const SERVE_DOCKER_API: Fallback = Fallback::note(
    Cause::Container,
    "serve the read-only Docker socket",
    "proxies cannot discover containers. Restart netnode",
);

/// The signals that netnode handles.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

/// The reason why the daemon exits.
#[derive(Debug, PartialEq, Eq)]
enum ExitReason {
    /// SIGTERM or SIGINT was received.
    Signalled,
    /// The node has left the cluster.
    Left,
    /// An essential task has failed, for this reason.
    Failed(String),
}

/// Runs the daemon until a signal or a leave request stops it.
pub(crate) async fn run(
    file: ConfigFile,
    resolved: Resolved,
    logging: Logging,
    docker: Option<netnode_docker::Config>,
) -> Result<(), Failure> {
    for warning in &resolved.warnings {
        tracing::warn!("{warning}");
    }
    let (mut signals, settings) = (Signals::listen()?, &resolved.settings);
    let socket = ControlSocket::bind(&settings.socket, settings.socket_group.as_deref());
    let socket = socket.await.map_err(Failure::new)?;
    let metrics = bind_metrics(settings.metrics_listen).await?;
    check_state_files(&settings.state_dir)?;
    let machine = Machine::examine(&settings.state_dir);
    let db = match disk_reserve::open(wireguard::node_config(&resolved)?, machine.is_held()).await {
        Ok(db) => db,
        Err(OpenError::NotAMember(_)) if systemd::is_managed() => {
            return waiting::wait(settings, socket, &mut signals).await;
        }
        Err(error) => return Err(open_failure(&error)),
    };
    machine.record().await;
    let (commands, mut command_queue) = mpsc::channel(COMMAND_QUEUE_SIZE);
    let (stop, stopping) = watch::channel(false);
    let parts = start_components(&db, settings, (file, machine), docker).await?;
    start_monitors(&db, &parts, settings.timings().monitor_period);
    let control = Control::new(parts.clone(), &settings.state_dir, commands, stopping.clone());
    let servers = serve(socket, metrics, &control, &stopping);
    let log = tasks::stateless("the event logger", &db, events::log);
    announce_start(&parts, &resolved);
    let mut live = LiveSettings { resolved, logging, parts: parts.clone() };
    let mut watchdog = pin!(watchdog::run(Some(&db)));
    let end = loop {
        tokio::select! {
            _ = signals.terminate.recv() => break after_signal(),
            _ = signals.interrupt.recv() => break after_signal(),
            _ = signals.hangup.recv() => {
                // Errors are logged, and there is no client to report them to.
                let _ = reload(&mut live).await;
            }
            Some(command) = command_queue.recv() => {
                if let Some(end) = execute(command, &mut live).await {
                    break end;
                }
            }
            never = &mut watchdog => match never {},
            reason = tasks::fatal_failure() => break ExitReason::Failed(reason),
        }
    };
    systemd::notify_stopping();
    let result = stop_node(&parts, &end, &mut signals, &stop, servers).await;
    if end != ExitReason::Left {
        control.save_events().await;
        parts.config_file.retry_save(&live.resolved);
    }
    log.abort();
    result
}

/// Executes a command of the control API, and returns a reason if the daemon must exit. Replies may fail, because the
/// client may have gone away.
async fn execute(command: DaemonCommand, live: &mut LiveSettings) -> Option<ExitReason> {
    let (parts, state_dir) = (&live.parts, &live.resolved.settings.state_dir);
    match command {
        DaemonCommand::Leave(reply) => {
            tracing::info!("leaving the cluster permanently");
            systemd::notify_stopping();
            let _ = reply.send(leave(&parts.db, parts, state_dir).await);
            return Some(ExitReason::Left);
        }
        DaemonCommand::Confirm(role, reply) => {
            if confirm::execute(parts, state_dir, role, reply).await {
                return Some(ExitReason::Left);
            }
            notify_ready(parts);
        }
        DaemonCommand::Settings(reply) => drop(reply.send(settings::list(&live.resolved))),
        DaemonCommand::Reload(reply) => drop(reply.send(reload(live).await)),
    }
    None
}

/// Fails on a damaged state file before gossip starts. In a restart loop, the other hosts would otherwise hear from
/// this host every second, and never notice that its netnode is down.
fn check_state_files(state_dir: &Path) -> Result<(), Failure> {
    let checks = [networks::check_file, planning::store::check_file, devices::check_file];
    checks.iter().try_for_each(|check| check(state_dir)).map_err(Failure::new)
}

/// Records and announces that the daemon has started with these settings.
fn announce_start(parts: &Context, resolved: &Resolved) {
    let db = &parts.db;
    parts.config_file.save_copy(resolved);
    waiting::MissingSettings::remove(&resolved.settings.socket);
    tracing::info!(node = %db.id(), cluster = %db.cluster(), listen = %db.local_addr(),
        socket = %resolved.settings.socket.display(), "running");
    notify_ready(parts);
    tasks::job("the detection of restart loops", async {
        tokio::time::sleep(dns_sockets::STABLE_AFTER).await;
        dns_sockets::mark_stable();
    });
}

/// Notifies the service manager, and sets the line that `systemctl status` shows.
fn notify_ready(Context { db, config_file, machine, .. }: &Context) {
    let status = match machine.fault().or_else(|| config_file.fault()) {
        Some(fault) => {
            tracing::error!("{fault}");
            format!("fault: {fault}")
        }
        None => format!("host {} listening on {}", db.id(), db.local_addr()),
    };
    systemd::notify_ready(&status);
}

/// The reason to exit after a stop signal, which must not hide an earlier failure.
fn after_signal() -> ExitReason {
    tasks::failure_so_far().map_or(ExitReason::Signalled, ExitReason::Failed)
}

/// Spawns the background tasks that detect, log and publish problems until the node stops.
fn start_monitors(db: &NetDb, parts: &Context, period: Duration) {
    supervise_store(db);
    tasks::stateless("the health check server", parts, |it| {
        control::health::serve(it.services, it.endpoints)
    });
    tasks::stateless("the survivor prober", parts, crate::diagnose::survivors::follow);
    tasks::stateless("the duplicate detector", db, move |db| duplicates::watch(db, period));
    tasks::stateless("the connectivity test server", db, back::serve);
    tasks::stateless("the diagnosis server", parts, |it| remote::serve(it.db, it.endpoints));
    tasks::stateless("the rejection monitor", db, move |db| refused::watch(db, period));
    tasks::stateless("the protocol version monitor", db, control::upgrade::watch);
}

/// Starts the parts of the node: WireGuard, networks, services, this host's endpoints, DNS and devices.
async fn start_components(
    db: &NetDb,
    settings: &Settings,
    (config_file, machine): (ConfigFile, Machine),
    docker: Option<netnode_docker::Config>,
) -> Result<Context, Failure> {
    let state_dir = &settings.state_dir;
    let dns_claim = Claim::new(state_dir.join(StateEntry::DnsHandover));
    let api_claim = Claim::new(state_dir.join(StateEntry::DockerHandover));
    // Ignore errors, because leftover temporary nftables tables affect no traffic, and a daemon without privileges
    // can't remove them.
    let _ = spawn_blocking(netnode_kernel::remove_temporary_tables).await;
    namespaces::recover(state_dir).await;
    let wireguard = WireGuard::start(db, settings, &machine).await?;
    let founding = setup::load_founder_pools(settings)?;
    let policy = wireguard.policy.subscribe();
    let networks = Networks::start(db, founding, settings, policy.clone());
    let networks = networks
        .await
        .map_err(|error| Failure::new(format!("failed to initialise networks: {error}")))?;
    let scopes = Scopes::new(db, networks.ipam(), networks.tables());
    let services = Services::start(db, &networks, &scopes).await;
    let services = services
        .map_err(|error| Failure::new(format!("failed to initialise services: {error}")))?;
    replace::resume(db, networks.ipam(), state_dir);
    let discovery_failure =
        |error| Failure::new(format!("failed to initialise the read-only Docker API: {error}"));
    let publisher =
        discovery::Publisher::restore(db, state_dir).await.map_err(discovery_failure)?;
    wireguard.encrypt_pairs(&networks).await;
    let endpoints = Endpoints::start(db, &networks, &services, &scopes, settings, policy).await;
    let endpoints = endpoints
        .map_err(|error| Failure::new(format!("failed to initialise endpoints: {error}")))?;
    let inventory = docker.as_ref().map(|docker| docker.inventory.clone());
    if let Some(inventory) = inventory.clone() {
        endpoints.redirect_containers(inventory);
    }
    endpoints.follow_service_ports(inventory.clone());
    let inventory = inventory.unwrap_or_default();
    endpoints.add_rules_for_docker_ports(inventory.clone());
    let dns = Dns::start(db, &networks, &endpoints, settings, inventory.clone(), dns_claim);
    let dns =
        dns.map_err(|error| Failure::new(format!("failed to start the DNS server: {error}")))?;
    let discovery = docker.as_ref().map(|it| {
        Discovery::start(db, publisher, (&networks, &endpoints), it, state_dir, api_claim)
    });
    let discovery = OptionFuture::from(discovery).await.transpose().map_err(discovery_failure)?;
    let policies = Policies::start(db, (&networks, &endpoints, &dns), inventory, state_dir).await;
    let devices = Devices::start(db, &networks, &endpoints, settings, &machine).await;
    let contacts = Contacts::start(db, state_dir, settings.timings().monitor_period * 2);
    tasks::stateless("the record of the last shutdown", db, crate::cluster::shutdowns::withdraw);
    Ok(Context {
        unsynced: crate::diagnose::Unsynced::start(db),
        has_had_default_route: Arc::default(),
        db: db.clone(),
        networks,
        services,
        endpoints,
        policies: policies.map_err(Failure::new)?,
        dns,
        devices: devices.map_err(Failure::new)?,
        wireguard,
        contacts,
        machine,
        config_file,
        docker,
        discovery,
        plugin_warnings: WarningStore::default(),
    })
}

/// Hands this node's address ranges over to other nodes, leaves the cluster and cleans up the host. The remaining nodes
/// later reclaim any ranges that were not transferred in time.
async fn leave(db: &NetDb, parts: &Context, state_dir: &Path) -> (Left, Result<(), StopError>) {
    let Context { networks, endpoints, devices, .. } = parts;
    let mut warnings = Vec::new();
    if let Some(docker) = &parts.docker {
        warnings = netnode_docker::remove_networks(docker).await;
    }
    if devices.forget_all().await > 0 {
        let warning = "this host's devices have lost their access. To keep one, run `netdbctl device update --move-here \
                       NAME` on another host";
        warnings.push(warning.to_owned());
    }
    // If the node has already stopped, there is nothing to hand over.
    let handover = networks.ipam().hand_over().await.unwrap_or_default();
    let Handover { taken, left, others } = handover;
    if left > 0 && others {
        let id = db.id();
        let warning = format!(
            "timed out transferring {left} address ranges to other hosts. The remaining hosts reclaim them \
             automatically once they have all been up for a minute, or you can run `netdbctl ipam reclaim {id}` on \
             one of them"
        );
        tracing::warn!("{warning}");
        warnings.push(warning);
    }
    warnings.extend(
        unnotified_members_warning(db).await.inspect(|warning| tracing::warn!("{warning}")),
    );
    let left_cluster = cleanup::leave(db, endpoints, state_dir, &mut warnings).await;
    (Left { ranges_handed_over: taken, ranges_left: left, warnings }, left_cluster)
}

/// Returns a warning if some members cannot be notified that this node is leaving.
async fn unnotified_members_warning(db: &NetDb) -> Option<String> {
    /// A sample is enough, because any reachable member gossips the leave to the others.
    const MAX_PINGED_MEMBERS: usize = 8;
    let mut others = db.members().await.ok()?;
    others.retain(|info| info.member.id != db.id() && info.state != MemberState::Left);
    let (up, down): (Vec<_>, Vec<_>) =
        others.iter().partition(|info| info.state == MemberState::Alive);
    let asked = up.iter().take(MAX_PINGED_MEMBERS).map(|info| info.member.id);
    if !others.is_empty()
        && asked.len() == doctor::reach::unresponsive_members(db, asked).await.len()
    {
        return Some(format!(
            "no other host could be notified that this host is leaving, so a backup of this host could still connect \
             to the cluster. To prevent that, run `netdbctl host evict {}` on the host that created the cluster",
            db.id()
        ));
    }
    (!down.is_empty()).then(|| {
        format!(
            "could not notify {} that this host is leaving. If a host comes back after all the hosts that it knew \
             have left, run `netnode join` on it again",
            host_list(down.into_iter().map(host_name))
        )
    })
}

async fn bind_metrics(address: Option<MetricsAddress>) -> Result<Option<TcpListener>, Failure> {
    let Some(address) = address.map(MetricsAddress::get) else { return Ok(None) };
    let failed = |error| {
        Failure::new(format!("failed to serve metrics on {address}: {error}"))
            .with_hint("specify a different address with --metrics-listen")
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    // Log the address that was actually bound, because the kernel chooses the port if the configured port is 0.
    if let Ok(address) = listener.local_addr() {
        tracing::info!("serving metrics at http://{address}/metrics");
    }
    Ok(Some(listener))
}

/// Starts the control API server and, if configured, the metrics server.
fn serve(
    socket: ControlSocket,
    metrics: Option<TcpListener>,
    control: &Arc<Control>,
    stopping: &watch::Receiver<bool>,
) -> Vec<Server> {
    control.spawn_tasks();
    let api = Server::start(socket, control::router(control.clone()), stopping.clone());
    let metrics = metrics.map(|listener| {
        Server::start(listener, control::metrics_router(control.clone()), stopping.clone())
    });
    iter::once(api).chain(metrics).chain(serve_docker_api(control, stopping)).collect()
}

/// Starts the server of the read-only Docker API, if its socket is open.
fn serve_docker_api(parts: &Context, stopping: &watch::Receiver<bool>) -> Option<Server> {
    let discovery = parts.discovery.as_ref()?;
    let listener = SERVE_DOCKER_API.check(discovery.socket.as_ref().ok()?.listen())?;
    let router = control::docker_api::router(discovery, parts.db.name().as_str(), stopping);
    Some(Server::start(control::DockerApiSocket(listener), router, stopping.clone()))
}

/// At shutdown, keeps the socket of the read-only Docker API open for the next netnode process. Does nothing if it is
/// certain that no container mounts the socket.
async fn hand_over_docker_api(parts: &Context) {
    let Some((docker, discovery)) = parts.docker.as_ref().zip(parts.discovery.as_ref()) else {
        return;
    };
    let listing = docker.inventory.subscribe().borrow().clone();
    let is_used = !listing.is_complete() || listing.readers().next().is_some();
    if let Some(socket) = discovery.socket.clone().ok().filter(|_| is_used)
        && let Err(error) = tasks::blocking(move || socket.hand_over()).await
    {
        tracing::warn!(%error, "failed to keep the read-only Docker socket open; restart the containers that mount it");
    }
}

async fn reload(
    live: &mut LiveSettings,
) -> Result<netnode_api::node::Reloaded, netnode_api::error::Problem> {
    systemd::notify_reloading();
    let reloaded = live.reload().await;
    notify_ready(&live.parts);
    reloaded
}

/// Stops the node before the API servers, so that slow clients do not delay the notification of peers. Only Docker's
/// requests are finished first, because Docker never repeats a request that has failed.
async fn stop_node(
    parts: &Context,
    end: &ExitReason,
    signals: &mut Signals,
    stop: &watch::Sender<bool>,
    servers: Vec<Server>,
) -> Result<(), Failure> {
    let Context { db, dns, .. } = parts;
    let orderly = async {
        let stopped = match end {
            ExitReason::Signalled | ExitReason::Failed(_) => {
                if let Some(docker) = &parts.docker {
                    docker.shutdown.drain().await;
                }
                dns.hand_over().await;
                hand_over_docker_api(parts).await;
                if matches!(end, ExitReason::Signalled) {
                    dns_sockets::mark_stable();
                    crate::cluster::shutdowns::record(db).await;
                }
                let how = stop_reason().await;
                tracing::info!(?how, "stopping");
                db.stop(how).await
            }
            ExitReason::Left => Ok(()),
        };
        stop.send_replace(true);
        for server in servers {
            server.ended().await;
        }
        stopped
    };
    tokio::select! {
        stopped = orderly => match (end, stopped) {
            (ExitReason::Failed(reason), _) => Err(Failure::new(reason).with_hint(FAILED_HINT)),
            (_, Ok(())) => {
                tracing::info!("stopped");
                Ok(())
            }
            (_, Err(error)) => Err(Failure::new(error)),
        },
        () = signals.stop() => Err(Failure::new("received a second signal; exiting without a graceful shutdown")),
    }
}

async fn stop_reason() -> Farewell {
    if systemd::host_is_stopping().await { Farewell::ShuttingDown } else { Farewell::Restarting }
}

impl Signals {
    pub(crate) fn listen() -> Result<Self, Failure> {
        let listen = |kind| {
            let failed =
                |error| Failure::new(format!("failed to install signal handlers: {error}"));
            signal(kind).map_err(failed)
        };
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    /// Waits for SIGTERM or SIGINT.
    pub(crate) async fn stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Makes the daemon exit when the node stops.
fn supervise_store(db: &NetDb) {
    let db = db.clone();
    tasks::essential("the table store", async move {
        // Only the end of the event stream matters here.
        if let Ok(mut events) = db.events().await {
            while !matches!(events.next().await, Err(netdb::EventsError::Stopped(_))) {}
        }
    });
}

/// Says what to do about a state directory without a cluster. `more` is appended for a host that has never had one.
fn no_cluster_hint(state_dir: &Path, more: &str) -> String {
    // Only a running member writes the journal, and leaving deletes it.
    if !state_dir.join(StateEntry::Events).exists() {
        return format!("{NO_CLUSTER_HINT}{more}");
    }
    format!(
        "this host was in a cluster, but {} is missing; restore the state directory from a backup, or join the cluster \
         again with `netnode join ADDRESS`",
        StateEntry::Store
    )
}

fn open_failure(error: &OpenError) -> Failure {
    let failure = Failure::new(error);
    match error {
        OpenError::NotAMember(dir) => failure.with_hint(no_cluster_hint(
            Path::new(dir),
            "; to use a different state directory, specify --state-dir",
        )),
        OpenError::Bind(_) => {
            failure.with_hint("check whether netnode is already running, or specify a different address with --listen")
        }
        _ => failure,
    }
}
