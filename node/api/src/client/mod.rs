//! The control API client. Each request uses a new connection, with a timeout and a response size limit.

mod cluster;
mod compose;
mod devices;
mod doctor;
mod lines;
mod load;
mod networks;
mod policies;
mod ports;
mod streams;

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{Either, Full, channel::Channel};
use hyper::{Response, StatusCode, body::Incoming};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{net::UnixStream, time::timeout};

pub use load::Loader;
pub use streams::{EventStream, HEARTBEAT, OpenedDashboard, RowStream, WatchStream};

use crate::{
    dashboard::OpenDashboard,
    debug::Debug,
    diff::{Diff, DiffQuery},
    dns::DnsAnswer,
    endpoints::{AttachEndpoint, ChangeBackend, ChangeEndpoint, Endpoint, EndpointState},
    error::{ErrorBody, Problem},
    evict::{
        Authority, Evict, Evicted, Evictions, ExportAuthority, ExportedAuthority, ImportAuthority,
        TrustAuthority,
    },
    hosts::{AllEndpoints, AllFound},
    http,
    ipam::{Reclaim, Takeovers, Usage},
    keys::{Keys, RotateToken, Token},
    lb::VirtualAddress,
    metrics::Metric,
    node::{Member, Reloaded, Scope, Scopes, Stats, Status},
    operations::{self as op, Json, Method, Operation},
    rows::{Receipt, RowQuery, Table, Write},
    services::{CreateService, Service, ServiceDetail, UpdateService},
    settings::Setting,
    start_failure::StartFailure,
    traffic::{AllFlows, AllLinks, AllSpread},
};

/// The maximum size of a non-streaming response, in bytes.
pub const MAX_ANSWER: usize = 16 << 20;

/// The default timeout of requests. It allows for the slowest requests, which are leaving the cluster and writes that
/// wait for the disk.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

type RequestBody = Either<Full<Bytes>, Channel<Bytes, io::Error>>;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Connecting to the control socket failed.
    #[error("cannot connect to netnode at {}: {source}", socket.display())]
    Unreachable {
        /// The path of the control socket.
        socket: PathBuf,
        /// The connection error, or the reason why netnode failed to start.
        source: io::Error,
    },
    /// The connection broke; whether the request took effect is not known.
    #[error("lost the connection to netnode: {0}")]
    Broken(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The request timed out, and may or may not have taken effect.
    #[error("netnode did not respond within {0:?}")]
    TimedOut(Duration),
    /// The daemon returned an error response.
    #[error("{0}")]
    Refused(Problem),
    /// This version of the client cannot parse the response.
    #[error("unexpected response from netnode: {0}")]
    NotUnderstood(String),
}

impl ClientError {
    fn broken(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Broken(Box::new(error))
    }

    /// The remedy, where one is known.
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Unreachable { source, .. } => Some(match source.kind() {
                io::ErrorKind::PermissionDenied => {
                    "use sudo, or join the group that owns the control socket (the socket_group setting)"
                        .to_owned()
                }
                _ => {
                    match source.get_ref().and_then(|inner| inner.downcast_ref::<StartFailure>()) {
                        Some(failure) => failure.hint.clone(),
                        None => format!(
                            "is netnode running? Start it with `systemctl restart netnode`. To \
                             use a different control socket, set --socket or {}",
                            crate::SOCKET_VARIABLE
                        ),
                    }
                }
            }),
            Self::Refused(problem) => problem.hint.clone(),
            Self::NotUnderstood(_) => {
                Some("install the same version of netdbctl and netnode".to_owned())
            }
            Self::Broken(_) | Self::TimedOut(_) => {
                Some("netnode may be hung or restarting; check `systemctl status netnode`".into())
            }
        }
    }
}

/// A client for one daemon's control API. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
    timeout: Duration,
}

impl Client {
    /// Creates a client for the daemon at `socket`, without connecting yet.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into(), timeout: DEFAULT_TIMEOUT }
    }

    /// Sets the request timeout.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The path of the control socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Returns a summary of the node and its cluster.
    pub async fn status(&self) -> Result<Status, ClientError> {
        self.call(op::STATUS).await
    }

    /// Lists all known cluster members.
    pub async fn members(&self) -> Result<Vec<Member>, ClientError> {
        self.call(op::MEMBERS).await
    }

    /// The endpoints of this host.
    pub async fn endpoints(&self) -> Result<Vec<Endpoint>, ClientError> {
        self.call(op::ENDPOINTS).await
    }

    /// The endpoints of all hosts.
    pub async fn all_endpoints(&self) -> Result<AllEndpoints, ClientError> {
        self.call(op::ALL_ENDPOINTS).await
    }

    /// Hosts, networks, services and endpoints that have this name or address.
    pub async fn find(&self, what: &str) -> Result<AllFound, ClientError> {
        self.call(op::FIND.query(&[("what", what)])).await
    }

    /// Returns the round-trip times and packet loss between all hosts.
    pub async fn links(&self) -> Result<AllLinks, ClientError> {
        self.call(op::LINKS).await
    }

    /// Returns the traffic between services. The first request only starts the counters, so repeat it after a few
    /// seconds.
    pub async fn flows(&self) -> Result<AllFlows, ClientError> {
        self.call(op::FLOWS).await
    }

    /// Returns how long replicated writes took to reach each host.
    pub async fn spread(&self) -> Result<AllSpread, ClientError> {
        self.call(op::SPREAD).await
    }

    /// Opens a dashboard on a loopback port (0 for any free port) until the result is dropped.
    pub async fn open_dashboard(&self, port: u16) -> Result<OpenedDashboard, ClientError> {
        let request = json(&OpenDashboard { port })?;
        let Operation { method, target, .. } = op::OPEN_DASHBOARD;
        let exchange = self.open_stream(method, &target, request);
        OpenedDashboard::new(exchange.await?).await
    }

    /// Streams events from all hosts, starting `since_s` seconds ago.
    pub async fn events(&self, since_s: u64) -> Result<EventStream, ClientError> {
        let events = op::EVENTS.query(&[("since_s", &since_s.to_string())]);
        Ok(EventStream::new(self.get_stream(events).await?))
    }

    /// Like [`Self::events`], but ends after the past events.
    pub async fn past_events(&self, since_s: u64) -> Result<EventStream, ClientError> {
        let query = [("since_s", &*since_s.to_string()), ("once", "true")];
        Ok(EventStream::new(self.get_stream(op::EVENTS.query(&query)).await?))
    }

    /// Attaches a local sandbox to a network.
    pub async fn attach_endpoint(&self, request: &AttachEndpoint) -> Result<Endpoint, ClientError> {
        self.send(op::ATTACH_ENDPOINT, request).await
    }

    /// Looks up a local endpoint by name, ID, ID prefix or key.
    pub async fn endpoint(&self, endpoint: &str) -> Result<Endpoint, ClientError> {
        self.call(op::ENDPOINT.at(endpoint)).await
    }

    /// Modifies a local endpoint without detaching it.
    pub async fn change_endpoint(
        &self,
        endpoint: &str,
        request: &ChangeEndpoint,
    ) -> Result<Endpoint, ClientError> {
        self.send(op::CHANGE_ENDPOINT.at(endpoint), request).await
    }

    /// Detaches an endpoint of this host. `endpoint` is a name, ID, ID prefix or key, as in [`Client::endpoint`].
    pub async fn remove_endpoint(&self, endpoint: &str) -> Result<(), ClientError> {
        self.call_without_body(op::REMOVE_ENDPOINT.at(endpoint)).await
    }

    /// Detaches a local endpoint, identified by its network and name.
    pub async fn detach_endpoint(&self, network: &str, name: &str) -> Result<(), ClientError> {
        self.call_without_body(op::DETACH_ENDPOINT.at(network).at(name)).await
    }

    /// Changes the health or drain state of a local service backend.
    pub async fn change_backend(
        &self,
        endpoint: &str,
        request: &ChangeBackend,
    ) -> Result<Endpoint, ClientError> {
        self.send(op::CHANGE_BACKEND.at(endpoint), request).await
    }

    /// Reports the state of an endpoint that an external driver manages, or the error with which a container runtime
    /// failed to move the endpoint's interface into its container.
    pub async fn report_endpoint(
        &self,
        endpoint: &str,
        state: &EndpointState,
    ) -> Result<Endpoint, ClientError> {
        self.send(op::REPORT_ENDPOINT.at(endpoint), state).await
    }

    /// Lists the cluster's services.
    pub async fn services(&self) -> Result<Vec<Service>, ClientError> {
        self.call(op::SERVICES).await
    }

    /// Creates a service.
    pub async fn create_service(&self, request: &CreateService) -> Result<Service, ClientError> {
        self.send(op::CREATE_SERVICE, request).await
    }

    /// Looks up a service and its backends by name, ID or ID prefix.
    pub async fn service(&self, service: &str) -> Result<ServiceDetail, ClientError> {
        self.call(op::INSPECT_SERVICE.at(service)).await
    }

    /// Changes a service.
    pub async fn update_service(
        &self,
        service: &str,
        request: &UpdateService,
    ) -> Result<Service, ClientError> {
        self.send(op::UPDATE_SERVICE.at(service), request).await
    }

    /// Removes a service. Its endpoints stay attached.
    pub async fn remove_service(&self, service: &str) -> Result<(), ClientError> {
        self.call_without_body(op::REMOVE_SERVICE.at(service)).await
    }

    /// Usage of subnets and pools: of one network, or of all.
    pub async fn ipam_usage(&self, network: Option<&str>) -> Result<Usage, ClientError> {
        let query: Vec<_> = network.map(|network| ("network", network)).into_iter().collect();
        self.call(op::IPAM_USAGE.query(&query)).await
    }

    /// Resolves a name as the sandbox of a local endpoint would.
    pub async fn dns_query(
        &self,
        endpoint: &str,
        name: &str,
        kind: &str,
    ) -> Result<DnsAnswer, ClientError> {
        let query = [("endpoint", endpoint), ("name", name), ("type", kind)];
        self.call(op::DNS_QUERY.query(&query)).await
    }

    /// Lists virtual addresses with their backends and traffic shares. The list can be limited to one
    /// service, or to the services that a local endpoint can reach.
    pub async fn lb(
        &self,
        endpoint: Option<&str>,
        service: Option<&str>,
    ) -> Result<Vec<VirtualAddress>, ClientError> {
        let endpoint = endpoint.map(|endpoint| ("endpoint", endpoint));
        let service = service.map(|service| ("service", service));
        let query: Vec<_> = endpoint.into_iter().chain(service).collect();
        self.call(op::LB.query(&query)).await
    }

    /// Reclaims the address, subnet and VNI ranges of permanently failed nodes, or previews the result.
    pub async fn reclaim(&self, request: &Reclaim) -> Result<Takeovers, ClientError> {
        self.send(op::IPAM_RECLAIM, request).await
    }

    /// Lists the address, subnet and VNI ranges of failed nodes that are waiting to be taken over by their new owners.
    pub async fn takeovers(&self) -> Result<Takeovers, ClientError> {
        self.call(op::IPAM_TAKEOVERS).await
    }

    /// Lists the gossip scopes (groups of replicated tables) that this node is attached to, and the scopes known to
    /// exist on other nodes.
    pub async fn scopes(&self) -> Result<Scopes, ClientError> {
        self.call(op::SCOPES).await
    }

    /// Lists the live members attached to a network, including this node.
    pub async fn peers(&self, network: &str) -> Result<Vec<Member>, ClientError> {
        self.call(op::PEERS.at(network)).await
    }

    /// Attaches the node to a network.
    pub async fn attach(&self, network: &str) -> Result<Scope, ClientError> {
        self.call(op::ATTACH.at(network)).await
    }

    /// Detaches the node from a network, which removes the node's rows there.
    pub async fn detach(&self, network: &str) -> Result<(), ClientError> {
        self.call_without_body(op::DETACH.at(network)).await
    }

    /// Declares that this node has republished all its rows in a network after a restart.
    pub async fn mark_complete(&self, network: &str) -> Result<(), ClientError> {
        self.call_without_body(op::MARK_COMPLETE.at(network)).await
    }

    /// Returns a summary of each non-empty table.
    pub async fn tables(&self, query: &RowQuery) -> Result<Vec<Table>, ClientError> {
        self.call(op::TABLES.query(&query.parameters())).await
    }

    /// Streams the matching rows, sorted by network, table, key and owner.
    pub async fn rows(&self, query: &RowQuery) -> Result<RowStream, ClientError> {
        Ok(RowStream::new(self.get_stream(op::ROWS.query(&query.parameters())).await?))
    }

    /// Streams the matching rows, and then every change to them.
    pub async fn watch(&self, query: &RowQuery) -> Result<WatchStream, ClientError> {
        Ok(WatchStream::new(self.get_stream(op::WATCH.query(&query.parameters())).await?))
    }

    /// Writes one row and waits for the commit. A `Cluster` row is then on disk.
    pub async fn write(&self, write: &Write) -> Result<Receipt, ClientError> {
        self.send(op::WRITE, write).await
    }

    /// Returns the keyring's status, including any rotation in progress.
    pub async fn keys(&self) -> Result<Keys, ClientError> {
        self.call(op::KEYS).await
    }

    /// Starts a key rotation.
    pub async fn rotate_keys(&self) -> Result<Keys, ClientError> {
        self.call(op::ROTATE_KEYS).await
    }

    /// Evicts nodes from the cluster, or previews the result.
    pub async fn evict(&self, request: &Evict) -> Result<Evicted, ClientError> {
        self.send(op::EVICT, request).await
    }

    /// Lists the evicted nodes, and the members that have not confirmed the evictions.
    pub async fn evictions(&self) -> Result<Evictions, ClientError> {
        self.call(op::EVICTIONS).await
    }

    /// Returns the status of the authority key, which signs evictions.
    pub async fn authority(&self) -> Result<Authority, ClientError> {
        self.call(op::AUTHORITY).await
    }

    /// Creates the authority key in a cluster that has none.
    pub async fn create_authority(&self) -> Result<Authority, ClientError> {
        self.call(op::CREATE_AUTHORITY).await
    }

    /// Exports the authority key, encrypted with a passphrase.
    pub async fn export_authority(
        &self,
        request: &ExportAuthority,
    ) -> Result<ExportedAuthority, ClientError> {
        self.send(op::EXPORT_AUTHORITY, request).await
    }

    /// Imports an exported authority key.
    pub async fn import_authority(
        &self,
        request: &ImportAuthority,
    ) -> Result<Authority, ClientError> {
        self.send(op::IMPORT_AUTHORITY, request).await
    }

    /// Makes this node trust an authority key that was created on another node.
    pub async fn trust_authority(
        &self,
        request: &TrustAuthority,
    ) -> Result<Authority, ClientError> {
        self.send(op::TRUST_AUTHORITY, request).await
    }

    /// Deletes the authority key from this host.
    pub async fn forget_authority(&self) -> Result<Authority, ClientError> {
        self.call(op::FORGET_AUTHORITY).await
    }

    /// Returns the join token, which is a secret.
    pub async fn token(&self) -> Result<Token, ClientError> {
        self.call(op::TOKEN).await
    }

    /// Creates a new join token, and invalidates the old token immediately.
    pub async fn rotate_token(&self, request: &RotateToken) -> Result<Token, ClientError> {
        self.send(op::ROTATE_TOKEN, request).await
    }

    /// Returns the counters accumulated since the daemon started.
    pub async fn stats(&self) -> Result<Stats, ClientError> {
        self.call(op::STATS).await
    }

    /// Returns the node's metrics in the Prometheus text format 0.0.4.
    pub async fn metrics(&self) -> Result<String, ClientError> {
        self.get_text(op::METRICS).await
    }

    /// Returns the node's metrics as structured data.
    pub async fn metrics_json(&self) -> Result<Vec<Metric>, ClientError> {
        self.call(op::METRICS_JSON).await
    }

    /// Compares the replicas of two members.
    pub async fn diff(&self, query: &DiffQuery) -> Result<Diff, ClientError> {
        self.call(op::DIFF.query(&query.parameters())).await
    }

    /// Returns the node's internal state for debugging.
    pub async fn debug(&self) -> Result<Debug, ClientError> {
        self.call(op::DEBUG).await
    }

    /// Lists every setting with its value and source.
    pub async fn settings(&self) -> Result<Vec<Setting>, ClientError> {
        self.call(op::SETTINGS).await
    }

    /// The description of this API (`OpenAPI` 3.1), as the node serves it.
    pub async fn openapi(&self) -> Result<String, ClientError> {
        self.get_text(op::OPENAPI).await
    }

    /// Reloads the settings that can change without a restart.
    pub async fn reload(&self) -> Result<Reloaded, ClientError> {
        self.call(op::RELOAD).await
    }

    /// Reconnects the node to its own cluster.
    pub async fn rejoin(
        &self,
        request: &crate::node::Rejoin,
    ) -> Result<crate::node::Rejoined, ClientError> {
        self.send(op::REJOIN, request).await
    }

    async fn get_text<R>(&self, op: Operation<(), (), R>) -> Result<String, ClientError> {
        let body = self.exchange(op.method, &op.target, Full::default()).await?;
        String::from_utf8(body.into())
            .map_err(|error| ClientError::NotUnderstood(error.to_string()))
    }

    async fn call<Q, T: DeserializeOwned>(
        &self,
        op: Operation<Q, (), Json<T>>,
    ) -> Result<T, ClientError> {
        parse(&self.exchange(op.method, &op.target, Full::default()).await?)
    }

    async fn send<B: Serialize, T: DeserializeOwned>(
        &self,
        op: Operation<(), Json<B>, Json<T>>,
        body: &B,
    ) -> Result<T, ClientError> {
        parse(&self.exchange(op.method, &op.target, json(body)?).await?)
    }

    /// Sends a request and reads the whole body of a successful response.
    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Full<Bytes>,
    ) -> Result<Bytes, ClientError> {
        let exchange = async {
            let response = self.request(method, path, Either::Left(body)).await?;
            collect(success_body(response).await?).await
        };
        timeout(self.timeout, exchange).await.map_err(|_| ClientError::TimedOut(self.timeout))?
    }

    async fn call_without_body<Q>(&self, op: Operation<Q, (), ()>) -> Result<(), ClientError> {
        self.open_stream(op.method, &op.target, Full::default()).await.map(drop)
    }

    /// Sends a `GET` request and returns the streaming response body.
    async fn get_stream<Q, R>(&self, op: Operation<Q, (), R>) -> Result<Incoming, ClientError> {
        self.open_stream(op.method, &op.target, Full::default()).await
    }

    /// Sends a request and returns the streaming response body, to which the timeout does not apply.
    async fn open_stream(
        &self,
        method: Method,
        path: &str,
        body: Full<Bytes>,
    ) -> Result<Incoming, ClientError> {
        let exchange =
            async { success_body(self.request(method, path, Either::Left(body)).await?).await };
        timeout(self.timeout, exchange).await.map_err(|_| ClientError::TimedOut(self.timeout))?
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        body: RequestBody,
    ) -> Result<Response<Incoming>, ClientError> {
        let unreachable = |source: io::Error| {
            let kind = source.kind();
            let failure = StartFailure::read(&self.socket)
                .filter(|_| kind != io::ErrorKind::PermissionDenied);
            let source = failure.map_or(source, |failure| io::Error::new(kind, failure));
            ClientError::Unreachable { socket: self.socket.clone(), source }
        };
        let stream = UnixStream::connect(&self.socket).await.map_err(unreachable)?;
        http::send(stream, "netnode", method.into(), path, body).await.map_err(ClientError::Broken)
    }
}

fn json(body: &impl Serialize) -> Result<Full<Bytes>, ClientError> {
    serde_json::to_vec(body)
        .map(|bytes| Full::new(bytes.into()))
        .map_err(|error| ClientError::Broken(error.into()))
}

async fn collect(body: Incoming) -> Result<Bytes, ClientError> {
    http::read_body(body, MAX_ANSWER).await.map_err(ClientError::Broken)
}

/// Returns the body of a 2xx response, and converts any other response into an error.
async fn success_body(response: Response<Incoming>) -> Result<Incoming, ClientError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response.into_body());
    }
    let body = collect(response.into_body()).await?;
    Err(match serde_json::from_slice::<ErrorBody>(&body) {
        Ok(ErrorBody { error }) => ClientError::Refused(error),
        Err(_) => ClientError::NotUnderstood(describe_response(status, &body)),
    })
}

fn describe_response(status: StatusCode, body: &[u8]) -> String {
    let start: String = String::from_utf8_lossy(body).chars().take(200).collect();
    format!("status {status}, {start:?}")
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ClientError> {
    serde_json::from_slice(body).map_err(|error| ClientError::NotUnderstood(error.to_string()))
}

#[cfg(test)]
mod tests;
