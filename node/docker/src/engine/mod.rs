//! A minimal client for the Docker Engine API. Each request uses a new connection, with a timeout and a
//! response size limit.

mod activation;
mod defaults;
mod dns;
mod folders;
mod objects;

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use activation::Listener;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use hyper::{Method, Response, StatusCode, body::Incoming};
use netnode_api::http;
use netnode_lifecycle::{
    docker::{EngineNetwork, Spec},
    ids::DockerId,
};
use netnode_runtime::{lock, tasks::spawn_blocking};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::{net::UnixStream, time::timeout};

pub(crate) use defaults::DefaultsCache;
pub(crate) use dns::DEFAULT_CONFIG_FILE;
pub use dns::DnsSettings;
pub(crate) use objects::{
    Actor, Container, ContainerNetwork, ContainerSummary, Event, ListedPort, Mount,
    NetworkSettings, PortBinding, Volume,
};

/// The network that Docker creates for the outbound traffic of a plugin's containers.
pub(crate) const GATEWAY_NETWORK: &str = "docker_gwbridge";
/// How long a request waits for an engine that may still be starting.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// The request timeout. It is long because inspecting a starting container blocks until the container has started.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// The maximum size of one event, in bytes.
const MAX_EVENT_BYTES: usize = 1 << 20;

/// A failed Engine API request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EngineError {
    #[error("failed to connect to Docker at {}: {error}", socket.display())]
    Unreachable { socket: PathBuf, error: io::Error },
    #[error("lost the connection to Docker: {0}")]
    Broken(String),
    #[error("Docker did not respond within {}s", REQUEST_TIMEOUT.as_secs())]
    TimedOut,
    #[error("Docker returned an error: {message}")]
    Refused { status: StatusCode, message: String },
    #[error("failed to parse Docker's response: {0}")]
    NotUnderstood(#[from] serde_json::Error),
}

/// The state of Docker's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ApiState {
    Serving,
    /// The engine accepts connections, but doesn't respond until it has restarted the containers that ran before.
    Starting,
    /// The socket is the wrong one, or an engine that isn't known to be starting is too busy to respond.
    Unreachable,
}

/// A client for this host's Docker Engine.
#[derive(Debug, Default)]
pub(crate) struct Engine {
    socket: PathBuf,
    /// Whether the event stream is open, which proves that Docker is running.
    is_up: AtomicBool,
    /// Whether Docker has activated the plugin since the event stream was last opened. Each engine does that once.
    is_activated: AtomicBool,
    listener: Listener,
    /// The running engine's DNS settings, once they have been read.
    dns: Mutex<Option<DnsSettings>>,
    /// The folder that contains the containers' folders, once it has been found.
    containers: Mutex<Option<PathBuf>>,
}

impl Engine {
    pub(crate) fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), ..Self::default() }
    }

    /// Finds out whether Docker serves its API.
    pub(crate) async fn api_state(&self) -> ApiState {
        if self.is_up.load(Ordering::Relaxed) {
            return ApiState::Serving;
        }
        match timeout(PING_TIMEOUT, self.exchange(Method::GET, "/_ping", None)).await {
            Ok(Ok(_)) => ApiState::Serving,
            Err(_) if self.is_activated.load(Ordering::Relaxed) => ApiState::Starting,
            Ok(Err(_)) | Err(_) => ApiState::Unreachable,
        }
    }

    /// Records that an engine uses the plugin for the first time.
    pub(crate) fn record_activation(&self) {
        self.is_activated.store(true, Ordering::Relaxed);
    }

    /// The DNS settings of containers that have no `dns:` key.
    pub(crate) async fn dns_settings(&self) -> Result<DnsSettings, EngineError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Version {
            version: String,
        }
        if let Some(known) = lock(&self.dns).clone() {
            return Ok(known);
        }
        let Version { version } = self.get("/version").await?;
        let read =
            spawn_blocking(move || DnsSettings::of_engine(&version)).await.map_err(broken)?;
        Ok(lock(&self.dns).insert(read).clone())
    }

    pub(crate) async fn networks(&self) -> Result<Vec<EngineNetwork>, EngineError> {
        self.get("/networks").await
    }

    /// A network with its endpoints.
    pub(crate) async fn network(&self, id: &str) -> Result<EngineNetwork, EngineError> {
        self.get(&format!("/networks/{id}")).await
    }

    /// Creates a network and returns its Docker ID.
    pub(crate) async fn create_network(
        &self,
        driver: &str,
        spec: &Spec,
    ) -> Result<DockerId, EngineError> {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Create<'a> {
            driver: &'a str,
            check_duplicate: bool,
            #[serde(flatten)]
            spec: &'a Spec,
        }
        self.create_network_from(&Create { driver, check_duplicate: true, spec }).await
    }

    /// Like [`Self::create_network`], with a request in the format of the Engine API.
    pub(crate) async fn create_network_from(
        &self,
        request: &impl Serialize,
    ) -> Result<DockerId, EngineError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Created {
            id: DockerId,
        }
        let body = serde_json::to_vec(request)?;
        let response = self.exchange(Method::POST, "/networks/create", Some(body)).await?;
        Ok(serde_json::from_slice::<Created>(&response)?.id)
    }

    pub(crate) async fn connect(
        &self,
        network: &str,
        container: &str,
        settings: &Value,
    ) -> Result<(), EngineError> {
        let body = json!({ "Container": container, "EndpointConfig": settings }).to_string().into();
        self.exchange(Method::POST, &format!("/networks/{network}/connect"), Some(body))
            .await
            .map(drop)
    }

    /// Makes a stopped container refer to a removed network by its name instead of its ID, with the same settings. Docker
    /// stores only the name of a network that doesn't exist, and looks it up at the container's next start.
    ///
    /// Returns `false`, and changes nothing, if the container has a fixed MAC address, which Docker would forget.
    pub(crate) async fn connect_by_name(
        &self,
        network: &str,
        container: &str,
    ) -> Result<bool, EngineError> {
        let found: Value = self.get(&format!("/containers/{container}/json")).await?;
        if found
            .pointer("/Config/MacAddress")
            .and_then(Value::as_str)
            .is_some_and(|it| !it.is_empty())
        {
            return Ok(false);
        }
        let settings = found.pointer("/NetworkSettings/Networks").and_then(|it| it.get(network));
        let Some(mut settings) = settings.and_then(Value::as_object).cloned() else {
            return Ok(false);
        };
        settings.remove("NetworkID");
        self.connect(network, container, &settings.into()).await.map(|()| true)
    }

    pub(crate) async fn remove_network(&self, id: &str) -> Result<(), EngineError> {
        self.exchange(Method::DELETE, &format!("/networks/{id}"), None).await.map(|_| ())
    }

    /// Returns the summary of a container in any state. Does not block while the container starts.
    pub(crate) async fn container_summary(
        &self,
        id: &str,
    ) -> Result<Option<ContainerSummary>, EngineError> {
        Ok(self.containers_with(&json!({ "id": [id] })).await?.into_iter().next())
    }

    /// Like [`Self::container_summary`], by name.
    pub(crate) async fn container_named(
        &self,
        name: &str,
    ) -> Result<Option<ContainerSummary>, EngineError> {
        let similar = self.containers_with(&json!({ "name": [name] })).await?;
        Ok(similar.into_iter().find(|container| container.name() == name))
    }

    /// All containers, whatever their state.
    pub(crate) async fn containers(&self) -> Result<Vec<ContainerSummary>, EngineError> {
        self.containers_with(&json!({})).await
    }

    /// The containers of a Compose project, whatever their state.
    pub(crate) async fn containers_of(
        &self,
        project: &str,
    ) -> Result<Vec<ContainerSummary>, EngineError> {
        let label = format!("{}={project}", netnode_lifecycle::docker::COMPOSE_PROJECT);
        self.containers_with(&json!({ "label": [label] })).await
    }

    /// Lists the containers configured for a network. A container that has never run refers to the network by
    /// name only.
    pub(crate) async fn containers_on(
        &self,
        id: &str,
    ) -> Result<Vec<ContainerSummary>, EngineError> {
        let name = self.network(id).await?.spec.name;
        self.containers_with(&json!({ "network": [id, name] })).await
    }

    async fn containers_with(&self, wanted: &Value) -> Result<Vec<ContainerSummary>, EngineError> {
        self.get(&format!("/containers/json?all=1&{}", filters_query(wanted))).await
    }

    /// Returns the containers' events with these actions in a past time range. Docker retains only a few hundred events.
    pub(crate) async fn past_events(
        &self,
        within: Range<SystemTime>,
        actions: &[&str],
    ) -> Result<Vec<Event>, EngineError> {
        let [since, until] = [within.start, within.end].map(|time| {
            let time = time.duration_since(UNIX_EPOCH).unwrap_or_default();
            format!("{}.{:09}", time.as_secs(), time.subsec_nanos())
        });
        let filters = filters_query(&json!({ "type": ["container"], "event": actions }));
        let path = format!("/events?since={since}&until={until}&{filters}");
        let lines = self.exchange(Method::GET, &path, None).await?;
        Ok(serde_json::Deserializer::from_slice(&lines).into_iter().collect::<Result<_, _>>()?)
    }

    /// Inspects a container. If the container is starting, Docker responds only after the start.
    pub(crate) async fn container(&self, id: &str) -> Result<Container, EngineError> {
        self.get(&format!("/containers/{id}/json")).await
    }

    pub(crate) async fn volume(&self, name: &str) -> Result<Volume, EngineError> {
        self.get(&format!("/volumes/{}", utf8_percent_encode(name, NON_ALPHANUMERIC))).await
    }

    /// Subscribes to container, network and volume events.
    pub(crate) async fn events(&self) -> Result<Events, EngineError> {
        let path = format!(
            "/events?{}",
            filters_query(&json!({ "type": ["container", "network", "volume"] }))
        );
        let opened = timeout(REQUEST_TIMEOUT, self.open(Method::GET, &path, None)).await;
        let body = opened.map_err(|_| EngineError::TimedOut)??;
        self.is_up.store(true, Ordering::Relaxed);
        self.is_activated.store(false, Ordering::Relaxed);
        Ok(Events { body, read: BytesMut::new() })
    }

    /// Records that the event stream has ended.
    pub(crate) fn record_disconnect(&self) {
        *lock(&self.dns) = None;
        self.is_up.store(false, Ordering::Relaxed);
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        Ok(serde_json::from_slice(&self.exchange(Method::GET, path, None).await?)?)
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<Vec<u8>>,
    ) -> Result<Bytes, EngineError> {
        let exchange = async { collect(self.open(method, path, body).await?).await };
        timeout(REQUEST_TIMEOUT, exchange).await.map_err(|_| EngineError::TimedOut)?
    }

    /// Sends a request and returns the streaming body of a successful response.
    async fn open(
        &self,
        method: Method,
        path: &str,
        body: Option<Vec<u8>>,
    ) -> Result<Incoming, EngineError> {
        let unreachable = |error| EngineError::Unreachable { socket: self.socket.clone(), error };
        if self.listener.would_start(&self.socket, self.is_up.load(Ordering::Relaxed)) {
            return Err(unreachable(io::Error::other(
                "Docker is stopped, and connecting to its socket would start it",
            )));
        }
        let stream = UnixStream::connect(&self.socket).await.map_err(unreachable)?;
        let body = Full::new(Bytes::from(body.unwrap_or_default()));
        success_body(http::send(stream, "docker", method, path, body).await.map_err(broken)?).await
    }
}

/// Docker's event stream, with one JSON object per line.
pub(crate) struct Events {
    body: Incoming,
    read: BytesMut,
}

impl Events {
    /// Waits for the next event. Fails when Docker stops.
    pub(crate) async fn next(&mut self) -> Result<Event, EngineError> {
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line = self.read.split_to(end + 1);
                if line.trim_ascii().is_empty() {
                    continue;
                }
                return Ok(serde_json::from_slice(&line)?);
            }
            if self.read.len() > MAX_EVENT_BYTES {
                return Err(broken("an event exceeds the size limit of 1 MiB"));
            }
            let frame = self.body.frame().await.ok_or_else(|| broken("the event stream ended"))?;
            if let Some(data) = frame.map_err(broken)?.data_ref() {
                self.read.extend_from_slice(data);
            }
        }
    }
}

/// Encodes filters as a query parameter. They need escaping because names can contain any character.
fn filters_query(wanted: &Value) -> String {
    format!("filters={}", utf8_percent_encode(&wanted.to_string(), NON_ALPHANUMERIC))
}

fn broken(error: impl std::fmt::Display) -> EngineError {
    EngineError::Broken(error.to_string())
}

async fn collect(body: Incoming) -> Result<Bytes, EngineError> {
    http::read_body(body, MAX_RESPONSE_BYTES).await.map_err(broken)
}

async fn success_body(response: Response<Incoming>) -> Result<Incoming, EngineError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response.into_body());
    }
    let body = collect(response.into_body()).await?;
    let json = serde_json::from_slice::<Value>(&body).unwrap_or_default();
    let message = json.get("message").and_then(Value::as_str).unwrap_or(status.as_str()).to_owned();
    Err(EngineError::Refused { status, message })
}
