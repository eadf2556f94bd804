//! A small client: one connection per request, every answer bounded in size and time.

mod cluster;
mod doctor;
mod lines;
mod load;
mod networks;
mod streams;

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::{Either, Full, channel::Channel};
use hyper::{Method, Response, StatusCode, body::Incoming};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{net::UnixStream, time::timeout};

pub use load::Loader;
pub use streams::{EventStream, HEARTBEAT, OpenedDashboard, RowStream, WatchStream};

use crate::{
    dashboard::OpenDashboard,
    debug::Debug,
    diff::{Diff, DiffQuery},
    dns::DnsAnswer,
    endpoints::{AttachEndpoint, ChangeBackend, ChangeEndpoint, Endpoint},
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
    node::{Left, Member, Reloaded, Scope, Scopes, Stats, Status},
    paths,
    rows::{Receipt, RowQuery, Table, Write},
    services::{CreateService, Service, ServiceDetail, UpdateService},
    settings::Setting,
    start_failure::StartFailure,
    traffic::{AllFlows, AllLinks, AllSpread},
};

/// The most bytes of an answer that comes as one JSON document.
pub const MAX_ANSWER: usize = 16 << 20;

/// Default timeout of requests. Leaving and durable writes take the longest.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

type RequestBody = Either<Full<Bytes>, Channel<Bytes, io::Error>>;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// Nobody answers on the socket.
    #[error("cannot connect to netnode at {}: {source}", socket.display())]
    Unreachable {
        /// The socket.
        socket: PathBuf,
        /// The problem.
        source: io::Error,
    },
    /// The connection broke; whether the request took effect is not known.
    #[error("lost the connection to netnode: {0}")]
    Broken(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// No answer in time; whether the request took effect is not known.
    #[error("netnode did not respond within {0:?}")]
    TimedOut(Duration),
    /// The daemon refused, and says why.
    #[error("{0}")]
    Refused(Problem),
    /// The answer is not what this version of the client understands.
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

/// Asks one netnode. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
    timeout: Duration,
}

impl Client {
    /// A client of the netnode that listens on `socket`.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into(), timeout: DEFAULT_TIMEOUT }
    }

    /// The same with another limit on how long a request may take.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// The socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The node and its cluster in short.
    pub async fn status(&self) -> Result<Status, ClientError> {
        self.get(paths::STATUS).await
    }

    /// Every member known.
    pub async fn members(&self) -> Result<Vec<Member>, ClientError> {
        self.get(paths::MEMBERS).await
    }

    /// The endpoints of this host.
    pub async fn endpoints(&self) -> Result<Vec<Endpoint>, ClientError> {
        self.get(paths::ENDPOINTS).await
    }

    /// The endpoints of all hosts.
    pub async fn all_endpoints(&self) -> Result<AllEndpoints, ClientError> {
        self.get(paths::ALL_ENDPOINTS).await
    }

    /// Hosts, networks, services and endpoints that have this name or address.
    pub async fn find(&self, what: &str) -> Result<AllFound, ClientError> {
        self.get(&paths::with_query(paths::FIND, &[("what", what)])).await
    }

    /// Round trips and losses between all hosts.
    pub async fn links(&self) -> Result<AllLinks, ClientError> {
        self.get(paths::LINKS).await
    }

    /// Traffic between services. The first request starts the counters, so ask again after some seconds.
    pub async fn flows(&self) -> Result<AllFlows, ClientError> {
        self.get(paths::FLOWS).await
    }

    /// How long writes took to reach each host.
    pub async fn spread(&self) -> Result<AllSpread, ClientError> {
        self.get(paths::SPREAD).await
    }

    /// Opens a dashboard on this loopback port, or on any with 0. It closes when the result is dropped.
    pub async fn open_dashboard(&self, port: u16) -> Result<OpenedDashboard, ClientError> {
        let wanted = json(&OpenDashboard { port })?;
        let exchange = self.begin(Method::POST, paths::DASHBOARD, wanted);
        OpenedDashboard::new(exchange.await?).await
    }

    /// Follows changes on all hosts, beginning with those of so many seconds ago.
    pub async fn events(&self, since_s: u64) -> Result<EventStream, ClientError> {
        let path = paths::with_query(paths::EVENTS, &[("since_s", &since_s.to_string())]);
        Ok(EventStream::new(self.open(&path).await?))
    }

    /// The same without what happens from now on.
    pub async fn past_events(&self, since_s: u64) -> Result<EventStream, ClientError> {
        let query = [("since_s", &*since_s.to_string()), ("once", "true")];
        Ok(EventStream::new(self.open(&paths::with_query(paths::EVENTS, &query)).await?))
    }

    /// Plugs a sandbox of this host into a network.
    pub async fn attach_endpoint(&self, wanted: &AttachEndpoint) -> Result<Endpoint, ClientError> {
        self.call(Method::POST, paths::ENDPOINTS, json(wanted)?).await
    }

    /// One endpoint of this host, by its name, its id, the start of that, or the caller's id.
    pub async fn endpoint(&self, endpoint: &str) -> Result<Endpoint, ClientError> {
        self.get(&paths::of_one_endpoint(endpoint)).await
    }

    /// Changes an endpoint of this host while it works.
    pub async fn change_endpoint(
        &self,
        endpoint: &str,
        wanted: &ChangeEndpoint,
    ) -> Result<Endpoint, ClientError> {
        self.call(Method::POST, &paths::of_one_endpoint(endpoint), json(wanted)?).await
    }

    /// Detaches an endpoint of this host, named as in [`Client::endpoint`].
    pub async fn remove_endpoint(&self, endpoint: &str) -> Result<(), ClientError> {
        self.tell(Method::DELETE, &paths::of_one_endpoint(endpoint)).await
    }

    /// Plugs an endpoint of this host out of its network.
    pub async fn detach_endpoint(&self, network: &str, name: &str) -> Result<(), ClientError> {
        self.tell(Method::DELETE, &paths::of_endpoint(network, name)).await
    }

    /// Changes what an endpoint of this host is to its service.
    pub async fn change_backend(
        &self,
        endpoint: &str,
        wanted: &ChangeBackend,
    ) -> Result<Endpoint, ClientError> {
        self.call(Method::POST, &paths::of_backend(endpoint), json(wanted)?).await
    }

    /// All services.
    pub async fn services(&self) -> Result<Vec<Service>, ClientError> {
        self.get(paths::SERVICES).await
    }

    /// Creates a service.
    pub async fn create_service(&self, wanted: &CreateService) -> Result<Service, ClientError> {
        self.call(Method::POST, paths::SERVICES, json(wanted)?).await
    }

    /// A service and who serves it, by its name, its id or the start of that.
    pub async fn service(&self, service: &str) -> Result<ServiceDetail, ClientError> {
        self.get(&paths::of_service(service)).await
    }

    /// Changes a service.
    pub async fn update_service(
        &self,
        service: &str,
        wanted: &UpdateService,
    ) -> Result<Service, ClientError> {
        self.call(Method::POST, &paths::of_service(service), json(wanted)?).await
    }

    /// Removes a service; its endpoints go on.
    pub async fn remove_service(&self, service: &str) -> Result<(), ClientError> {
        self.tell(Method::DELETE, &paths::of_service(service)).await
    }

    /// Usage of subnets and pools: of one network, or of all.
    pub async fn ipam_usage(&self, network: Option<&str>) -> Result<Usage, ClientError> {
        let query: Vec<_> = network.map(|network| ("network", network)).into_iter().collect();
        self.get(&paths::with_query(paths::IPAM_USAGE, &query)).await
    }

    /// The answer that the sandbox of an endpoint of this host would get for a name.
    pub async fn dns_query(
        &self,
        endpoint: &str,
        name: &str,
        kind: &str,
    ) -> Result<DnsAnswer, ClientError> {
        let query = [("endpoint", endpoint), ("name", name), ("type", kind)];
        self.get(&paths::with_query(paths::DNS_QUERY, &query)).await
    }

    /// Backends and shares of virtual addresses: of one service, of those that the sandbox of an endpoint of this host
    /// reaches, or of all.
    pub async fn lb(
        &self,
        endpoint: Option<&str>,
        service: Option<&str>,
    ) -> Result<Vec<VirtualAddress>, ClientError> {
        let endpoint = endpoint.map(|endpoint| ("endpoint", endpoint));
        let service = service.map(|service| ("service", service));
        let query: Vec<_> = endpoint.into_iter().chain(service).collect();
        self.get(&paths::with_query(paths::LB, &query)).await
    }

    /// Takes over what nodes held that are down for good, or says what that would be.
    pub async fn reclaim(&self, wanted: &Reclaim) -> Result<Takeovers, ClientError> {
        self.call(Method::POST, paths::IPAM_RECLAIM, json(wanted)?).await
    }

    /// Ranges that wait for the nodes that take them over.
    pub async fn takeovers(&self) -> Result<Takeovers, ClientError> {
        self.get(paths::IPAM_TAKEOVERS).await
    }

    /// Attached networks and the ones heard of.
    pub async fn scopes(&self) -> Result<Scopes, ClientError> {
        self.get(paths::SCOPES).await
    }

    /// The live members attached to a network, the answering node included.
    pub async fn peers(&self, network: &str) -> Result<Vec<Member>, ClientError> {
        self.get(&paths::of_network(paths::PEERS, network)).await
    }

    /// Attaches the node to a network.
    pub async fn attach(&self, network: &str) -> Result<Scope, ClientError> {
        let path = paths::of_network(paths::SCOPE, network);
        self.call(Method::PUT, &path, Full::default()).await
    }

    /// Detaches it again; its rows there go.
    pub async fn detach(&self, network: &str) -> Result<(), ClientError> {
        let path = paths::of_network(paths::SCOPE, network);
        self.tell(Method::DELETE, &path).await
    }

    /// Says that this node's rows in a network are whole again after a restart.
    pub async fn mark_complete(&self, network: &str) -> Result<(), ClientError> {
        self.tell(Method::POST, &paths::of_network(paths::COMPLETE, network)).await
    }

    /// The tables that have rows, summed up.
    pub async fn tables(&self, query: &RowQuery) -> Result<Vec<Table>, ClientError> {
        self.get(&paths::with_query(paths::TABLES, &query.parameters())).await
    }

    /// The rows that a query selects, one by one, sorted by network, table, key and owner.
    pub async fn rows(&self, query: &RowQuery) -> Result<RowStream, ClientError> {
        let path = paths::with_query(paths::ROWS, &query.parameters());
        Ok(RowStream::new(self.open(&path).await?))
    }

    /// The rows that a query selects, then every change to them.
    pub async fn watch(&self, query: &RowQuery) -> Result<WatchStream, ClientError> {
        let path = paths::with_query(paths::WATCH, &query.parameters());
        Ok(WatchStream::new(self.open(&path).await?))
    }

    /// Writes one row; answered when the write is safe (rows of `Cluster` lifetime: on disk).
    pub async fn write(&self, write: &Write) -> Result<Receipt, ClientError> {
        self.call(Method::POST, paths::ROWS, json(write)?).await
    }

    /// Keys and rotation.
    pub async fn keys(&self) -> Result<Keys, ClientError> {
        self.get(paths::KEYS).await
    }

    /// Starts a key rotation.
    pub async fn rotate_keys(&self) -> Result<Keys, ClientError> {
        self.call(Method::POST, paths::ROTATE_KEYS, Full::default()).await
    }

    /// Throws nodes out of the cluster, or says who would go.
    pub async fn evict(&self, request: &Evict) -> Result<Evicted, ClientError> {
        self.call(Method::POST, paths::EVICTIONS, json(request)?).await
    }

    /// The evicted nodes, and who has not heard of it yet.
    pub async fn evictions(&self) -> Result<Evictions, ClientError> {
        self.get(paths::EVICTIONS).await
    }

    /// Who can evict nodes.
    pub async fn authority(&self) -> Result<Authority, ClientError> {
        self.get(paths::AUTHORITY).await
    }

    /// Makes the key that evicts nodes, in a cluster that has none.
    pub async fn create_authority(&self) -> Result<Authority, ClientError> {
        self.call(Method::POST, paths::AUTHORITY, Full::default()).await
    }

    /// The key that evicts nodes, under a passphrase.
    pub async fn export_authority(
        &self,
        request: &ExportAuthority,
    ) -> Result<ExportedAuthority, ClientError> {
        self.call(Method::POST, paths::EXPORT_AUTHORITY, json(request)?).await
    }

    /// Gives this node an exported key.
    pub async fn import_authority(
        &self,
        request: &ImportAuthority,
    ) -> Result<Authority, ClientError> {
        self.call(Method::POST, paths::IMPORT_AUTHORITY, json(request)?).await
    }

    /// Has this node obey an authority that was made on another one.
    pub async fn trust_authority(
        &self,
        request: &TrustAuthority,
    ) -> Result<Authority, ClientError> {
        self.call(Method::POST, paths::TRUST_AUTHORITY, json(request)?).await
    }

    /// Deletes the key that evicts nodes on this host.
    pub async fn forget_authority(&self) -> Result<Authority, ClientError> {
        self.call(Method::DELETE, paths::AUTHORITY, Full::default()).await
    }

    /// The join token: a secret.
    pub async fn token(&self) -> Result<Token, ClientError> {
        self.get(paths::TOKEN).await
    }

    /// A new join token; the old one ends at once.
    pub async fn rotate_token(&self, request: &RotateToken) -> Result<Token, ClientError> {
        self.call(Method::POST, paths::ROTATE_TOKEN, json(request)?).await
    }

    /// Counters since start.
    pub async fn stats(&self) -> Result<Stats, ClientError> {
        self.get(paths::STATS).await
    }

    /// The node's figures in Prometheus' text format 0.0.4.
    pub async fn metrics(&self) -> Result<String, ClientError> {
        self.text(paths::METRICS).await
    }

    /// In what two members differ.
    pub async fn diff(&self, query: &DiffQuery) -> Result<Diff, ClientError> {
        self.get(&paths::with_query(paths::DIFF, &query.parameters())).await
    }

    /// The insides of the node.
    pub async fn debug(&self) -> Result<Debug, ClientError> {
        self.get(paths::DEBUG).await
    }

    /// Every setting: what it is, and who said so.
    pub async fn settings(&self) -> Result<Vec<Setting>, ClientError> {
        self.get(paths::SETTINGS).await
    }

    /// The description of this API (`OpenAPI` 3.1), as the node serves it.
    pub async fn openapi(&self) -> Result<String, ClientError> {
        self.text(paths::OPENAPI).await
    }

    /// Takes new settings where they can change live.
    pub async fn reload(&self) -> Result<Reloaded, ClientError> {
        self.call(Method::POST, paths::RELOAD, Full::default()).await
    }

    /// Reconnects the node to its own cluster.
    pub async fn rejoin(
        &self,
        wanted: &crate::node::Rejoin,
    ) -> Result<crate::node::Rejoined, ClientError> {
        self.call(Method::POST, paths::REJOIN, json(wanted)?).await
    }

    /// Hands over what the node holds, and leaves the cluster for good; netnode ends.
    pub async fn leave(&self) -> Result<Left, ClientError> {
        self.call(Method::POST, paths::LEAVE, Full::default()).await
    }

    async fn text(&self, path: &str) -> Result<String, ClientError> {
        let body = self.exchange(Method::GET, path, Full::default()).await?;
        String::from_utf8(body.into())
            .map_err(|error| ClientError::NotUnderstood(error.to_string()))
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.call(Method::GET, path, Full::default()).await
    }

    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Full<Bytes>,
    ) -> Result<T, ClientError> {
        parse(&self.exchange(method, path, body).await?)
    }

    /// The whole body of a good answer.
    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Full<Bytes>,
    ) -> Result<Bytes, ClientError> {
        let exchange = async {
            let response = self.request(method, path, Either::Left(body)).await?;
            collect(good(response).await?).await
        };
        timeout(self.timeout, exchange).await.map_err(|_| ClientError::TimedOut(self.timeout))?
    }

    async fn tell(&self, method: Method, path: &str) -> Result<(), ClientError> {
        self.begin(method, path, Full::default()).await.map(drop)
    }

    /// The body of a good answer, to be read bit by bit.
    async fn open(&self, path: &str) -> Result<Incoming, ClientError> {
        self.begin(Method::GET, path, Full::default()).await
    }

    /// The body of a good answer, of which only the beginning has a time limit.
    async fn begin(
        &self,
        method: Method,
        path: &str,
        body: Full<Bytes>,
    ) -> Result<Incoming, ClientError> {
        let exchange = async { good(self.request(method, path, Either::Left(body)).await?).await };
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
        http::send(stream, "netnode", method, path, body).await.map_err(ClientError::Broken)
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

/// The body of a success; anything else as an error.
async fn good(response: Response<Incoming>) -> Result<Incoming, ClientError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response.into_body());
    }
    let body = collect(response.into_body()).await?;
    Err(match serde_json::from_slice::<ErrorBody>(&body) {
        Ok(ErrorBody { error }) => ClientError::Refused(error),
        Err(_) => ClientError::NotUnderstood(describe(status, &body)),
    })
}

fn describe(status: StatusCode, body: &[u8]) -> String {
    let start: String = String::from_utf8_lossy(body).chars().take(200).collect();
    format!("status {status}, {start:?}")
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, ClientError> {
    serde_json::from_slice(body).map_err(|error| ClientError::NotUnderstood(error.to_string()))
}

#[cfg(test)]
mod tests;
