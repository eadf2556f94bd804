//! The control API: the router, the state that handlers share, and one module per group of handlers.
//!
//! Handlers must not keep node state of their own, wait for a client without a timeout, or respond in a
//! format other than the one that `netnode-api` defines.

mod absent;
mod admin;
mod attach_errors;
mod convert;
mod dashboard;
mod debug;
mod describe;
mod devices;
mod diff;
mod dns;
pub(crate) mod docker_api;
mod drivers;
mod endpoints;
mod events;
mod evict;
mod find;
mod findings;
pub(crate) mod health;
mod hosts;
mod ipam;
mod journal;
mod lb;
mod leaving;
mod load;
mod locate;
mod machine;
mod metrics;
mod names;
mod networks;
mod openapi;
mod policies;
mod problem;
mod rejoin;
mod removal;
mod routes;
mod rows;
mod scopes;
mod select;
mod serve;
mod service_ports;
mod services;
mod socket;
mod stream;
mod traffic;
pub(crate) mod upgrade;
mod watch;
mod why;
mod wireguard;

use std::{ops::Deref, path::Path, sync::Arc, time::Instant};

use axum::{
    Router,
    extract::{DefaultBodyLimit, Request},
    http::{Method, Uri},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use netdb::StopError;
use netnode_api::{
    error::{Code, Problem},
    machine::{ConfirmedMachine, MachineRole},
    node::{Left, Reloaded},
    settings::Setting,
};
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot, watch as signal};

use crate::{
    diagnose,
    endpoints::clashes,
    observe::journal::{CALLER, Journal},
    runtime::tasks,
};
pub(crate) use openapi::OPENAPI;
use problem::ApiError;
use serve::stopped;
pub(crate) use serve::{DockerApiSocket, Server};
pub(crate) use socket::ControlSocket;

/// Maximum size of a JSON body in bytes: the largest key and value with worst-case escaping.
pub(crate) const MAX_BODY: usize = 512 * 1024;

/// The path that Prometheus reads by default.
const METRICS_PATH: &str = "/metrics";

/// Capacity of the command channel to the daemon. Requests wait while it is full.
pub(crate) const COMMAND_QUEUE_SIZE: usize = 8;

/// A command for the daemon's main loop, which a handler cannot execute itself.
pub(crate) enum DaemonCommand {
    /// Reload the configuration.
    Reload(oneshot::Sender<Result<Reloaded, Problem>>),
    /// List the settings.
    Settings(oneshot::Sender<Vec<Setting>>),
    /// Leave the cluster, respond, and exit.
    Leave(oneshot::Sender<(Left, Result<(), StopError>)>),
    /// Accept what the user says about this machine, and respond. A clone then exits.
    Confirm(MachineRole, oneshot::Sender<Confirmation>),
}

/// The result of [`DaemonCommand::Confirm`], or `None` if a host that isn't held was called a clone.
pub(crate) type Confirmation = Option<(ConfirmedMachine, Result<(), StopError>)>;

/// State that all handlers share. It dereferences to the handles of the daemon's components.
#[derive(Clone)]
pub(crate) struct Control {
    components: diagnose::Context,
    journal: Journal,
    diagnosis_cache: dashboard::report::DiagnosisCache,
    /// When this node last wrote the test row that is used to measure replication latency.
    last_probe_write: Arc<Mutex<Option<Instant>>>,
    /// Limits the number of concurrent bulk loads.
    loads: Arc<Semaphore>,
    streams: stream::Streams,
    started: Instant,
    commands: mpsc::Sender<DaemonCommand>,
    /// Becomes true at shutdown, which ends streaming responses such as watches.
    stopping: signal::Receiver<bool>,
}

impl Deref for Control {
    type Target = diagnose::Context;

    fn deref(&self) -> &diagnose::Context {
        &self.components
    }
}

impl Control {
    pub(crate) fn new(
        components: diagnose::Context,
        state_dir: &Path,
        commands: mpsc::Sender<DaemonCommand>,
        stopping: signal::Receiver<bool>,
    ) -> Arc<Self> {
        let started = Instant::now();
        let journal = Journal::open(state_dir, &components.db.id().to_string());
        Arc::new(Self {
            components,
            journal,
            diagnosis_cache: dashboard::report::DiagnosisCache::default(),
            last_probe_write: Arc::default(),
            loads: Arc::new(Semaphore::new(load::MAX_LOADS)),
            streams: stream::Streams::new(),
            started,
            commands,
            stopping,
        })
    }

    /// Spawns the background tasks, which run until the node stops.
    pub(crate) fn spawn_tasks(self: &Arc<Self>) {
        tasks::stateless("the server for other hosts", self, hosts::serve);
        tasks::stateless("the server for `why`", self, why::serve);
        tasks::restartable("the event recorder", (Arc::clone(self), 0), |(it, rejected_joins)| {
            Box::pin(events::record_events(it.clone(), rejected_joins))
        });
        tasks::stateless("the conflict repair", self, |it| {
            clashes::repair(it.endpoints.clone(), it.services.clone(), it.journal.clone())
        });
        tasks::stateless("the firewall event recorder", self, events::record_flushes);
        tasks::stateless("the event journal", &self.journal, Journal::save_continuously);
        tasks::job(
            "the startup check",
            diagnose::doctor::check_after_startup(self.components.clone()),
        );
    }

    /// Flushes the journal before the daemon exits.
    pub(crate) async fn save_events(&self) {
        self.journal.save().await;
    }
}

/// Builds the router for the control socket.
pub(crate) fn router(control: Arc<Control>) -> Router {
    let routes = routes::routes().into_iter();
    routes
        .fold(Router::new(), |router, route| router.route(route.path, route.handler))
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .layer(middleware::from_fn_with_state(Arc::clone(&control), journal::record_rejection))
        .layer(middleware::from_fn(run_to_completion))
        .layer(middleware::from_fn(serve::limit_body_time))
        .with_state(control)
}

/// Runs a mutating request to completion even if its client disconnects. A partial change would leak
/// addresses and interfaces.
async fn run_to_completion(request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    let caller = CALLER.try_with(|caller| *caller).ok().flatten();
    let ended = tokio::spawn(CALLER.scope(caller, next.run(request))).await;
    ended.unwrap_or_else(|error| {
        let problem = Problem::new(
            Code::Internal,
            format!("the request was interrupted by an internal error: {error}"),
        );
        ApiError::from(problem).into_response()
    })
}

/// Builds the router for the unauthenticated metrics port.
pub(crate) fn metrics_router(control: Arc<Control>) -> Router {
    let router = Router::new().route(METRICS_PATH, get(metrics::metrics)).fallback(no_such_path);
    router.method_not_allowed_fallback(no_such_method).with_state(control)
}

/// Builds a router that rejects every request with the current reason why the service is idle.
pub(crate) fn idle_router(explain: impl Fn() -> Problem + Clone + Send + Sync + 'static) -> Router {
    Router::new().fallback(move || async move { ApiError::from(explain()) })
}

async fn no_such_path(uri: Uri) -> ApiError {
    let problem = Problem::new(Code::NotFound, format!("unknown API path {}", uri.path()));
    problem.with_hint("install the same version of netdbctl and netnode").into()
}

async fn no_such_method(method: Method, uri: Uri) -> ApiError {
    Problem::new(Code::NotFound, format!("method {method} is not supported for {}", uri.path()))
        .into()
}
