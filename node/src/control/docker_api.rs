//! The read-only Docker API: the requests with which Traefik, Prometheus and caddy-docker-proxy discover containers. No
//! request is passed on to Docker.

use std::{
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use axum::{
    Extension, Json, Router,
    body::Body,
    extract::{Query, State},
    http::{HeaderName, Method, StatusCode, Uri, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, stream};
use netnode_docker::discovery::{Filters, View, json};
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::Value;
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

use super::stopped;
use crate::discovery::{Client, Discovery, Snapshot};

/// How long a request waits for the container list to become available. A reverse proxy keeps its routes while its
/// request is pending. If the request fails, Traefik still keeps them, but caddy-docker-proxy drops them.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request waits for its container to be listed as a reader. A new container can be faster than its event.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of event streams, which leaves most connections for other requests.
const MAX_SUBSCRIBERS: usize = 64;

/// The state that all request handlers of the read-only Docker API share.
#[derive(Clone)]
struct Api {
    discovery: Discovery,
    host: Arc<str>,
    subscribers: Arc<Semaphore>,
    stopping: watch::Receiver<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Parameters {
    all: String,
    filters: String,
    until: String,
}

/// An error in Docker's format.
struct Refusal(StatusCode, String);

/// Builds the router for the socket.
pub(crate) fn router(
    discovery: &Discovery,
    host: &str,
    stopping: &watch::Receiver<bool>,
) -> Router {
    let api = Api {
        discovery: discovery.clone(),
        host: host.into(),
        subscribers: Arc::new(Semaphore::new(MAX_SUBSCRIBERS)),
        stopping: stopping.clone(),
    };
    Router::new().fallback(handle).with_state(api)
}

async fn handle(api: State<Api>, client: Extension<Client>, method: Method, uri: Uri) -> Response {
    let version = [(HeaderName::from_static("api-version"), json::API_VERSION)];
    (version, api.0.respond(client.0, &method, &uri).await).into_response()
}

impl Api {
    async fn respond(
        mut self,
        client: Client,
        method: &Method,
        uri: &Uri,
    ) -> Result<Response, Refusal> {
        let path = percent_decode_str(uri.path()).decode_utf8_lossy();
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        let is_version = |part: &str| part.starts_with("v1.");
        let parts = parts.split_first().filter(|it| is_version(it.0)).map_or(&*parts, |it| it.1);
        let is_read = method == Method::GET || method == Method::HEAD;
        let invalid = |why: String| Refusal(StatusCode::BAD_REQUEST, why);
        let missing =
            |kind, name| Refusal(StatusCode::NOT_FOUND, format!("No such {kind}: {name}"));
        let parameters =
            || Query::<Parameters>::try_from_uri(uri).map_err(|it| invalid(it.body_text()));
        let filters =
            |supported| Filters::parse(&parameters()?.filters, supported).map_err(invalid);
        let body: Value = match *if is_read { parts } else { &[] } {
            ["_ping"] => return Ok("OK".into_response()),
            ["version"] => json::version(),
            ["info"] => json::info(&self.host),
            ["events"] if !parameters()?.until.is_empty() => {
                let why = "netnode keeps no past events, so it doesn't support `until`; omit it";
                return Err(invalid(why.to_owned()));
            }
            ["events"] => return self.events(client, filters(Filters::EVENTS)?).await,
            ["containers", "json"] => {
                let (all, filters) = (parameters()?.0.all, filters(Filters::CONTAINERS)?);
                let all = !["", "0", "no", "false", "none"].contains(&&*all.to_lowercase());
                let view = self.view(&client).await?;
                view.containers
                    .values()
                    .filter(|it| filters.lists(it, all))
                    .map(json::summary)
                    .collect()
            }
            ["containers", name, "json"] => json::details(
                self.view(&client).await?.find(name).ok_or_else(|| missing("container", name))?,
            ),
            ["networks"] => {
                let (filters, snapshot) = (filters(Filters::NETWORKS)?, self.snapshot().await?);
                let wanted = snapshot.networks.iter().filter(|it| filters.lists_network(*it));
                wanted.map(json::network).collect()
            }
            ["networks", name] => {
                let all = Arc::clone(&self.snapshot().await?.networks);
                let found = all
                    .get_key_value(name)
                    .or_else(|| all.iter().find(|it| it.1.id.starts_with(name)));
                json::network(found.ok_or_else(|| missing("network", name))?)
            }
            _ => {
                let why = "netnode's Docker socket only lists containers, networks and events. For other \
                           requests, mount Docker's own socket";
                return Err(Refusal(StatusCode::FORBIDDEN, why.to_owned()));
            }
        };
        Ok(Json(body).into_response())
    }

    async fn snapshot(&mut self) -> Result<Arc<Snapshot>, Refusal> {
        let available =
            timeout(SNAPSHOT_TIMEOUT, self.discovery.snapshot.wait_for(Option::is_some));
        available.await.ok().and_then(|found| found.ok()?.clone()).ok_or_else(|| {
            let why =
                "netnode can't list this host's containers. Run `netdbctl doctor` on the host";
            Refusal(StatusCode::SERVICE_UNAVAILABLE, why.to_owned())
        })
    }

    /// Returns the discovery data that the requesting container is allowed to see.
    async fn view(&mut self, client: &Client) -> Result<Arc<View>, Refusal> {
        self.snapshot().await?;
        let view_in = |it: &Option<Arc<Snapshot>>| it.as_ref()?.view_for(client).cloned();
        let known = self.discovery.snapshot.wait_for(|it| view_in(it).is_some());
        let view = timeout(IDENTIFY_TIMEOUT, known).await.ok().and_then(|it| view_in(&*it.ok()?));
        view.ok_or_else(|| {
            self.discovery.refused.send_replace(Some((client.clone(), Instant::now())));
            let why = "netnode can't identify this client as a container that mounts its Docker socket. Run \
                       `netdbctl doctor` on the host";
            Refusal(StatusCode::FORBIDDEN, why.to_owned())
        })
    }

    /// Streams Docker events for changes to the containers that the client may see. Events are not queued: a slow
    /// client gets the difference between the last container list that it saw and the latest list.
    async fn events(mut self, client: Client, filters: Filters) -> Result<Response, Refusal> {
        let mut before = self.view(&client).await?;
        let permit = Arc::clone(&self.subscribers).try_acquire_owned().map_err(|_| {
            let why = format!("too many event streams; the limit is {MAX_SUBSCRIBERS}");
            Refusal(StatusCode::TOO_MANY_REQUESTS, why)
        })?;
        let lines = move |before: &View, now: &View| -> Vec<String> {
            let changes = json::changes(before, now).into_iter();
            let wanted = changes.filter(|(action, it)| filters.streams(action, it));
            let events = wanted.map(|(action, it)| json::event(&action, &it.id, SystemTime::now()));
            events.map(|event| format!("{event}\n")).collect()
        };
        // Repeat one running container's start event to make the client list the containers again, because it may have
        // missed a change between its last listing and this subscription.
        let refresh = lines(&View::default(), &before).pop();
        let Self { discovery: Discovery { mut snapshot, followers, .. }, mut stopping, .. } = self;
        snapshot.mark_changed();
        let snapshots = stream::unfold((snapshot, permit), |(mut snapshot, permit)| async {
            snapshot.changed().await.ok()?;
            let now = snapshot.borrow_and_update().clone();
            Some((stream::iter(now), (snapshot, permit)))
        });
        let changes = snapshots.flatten().map(move |now: Arc<Snapshot>| {
            if let Some(id) = now.reader_of(&client) {
                followers.send_if_modified(|all| all.insert(id.clone()));
            }
            let Some(view) = now.view_for(&client) else { return String::new() };
            let text = lines(&before, view).concat();
            before = Arc::clone(view);
            text
        });
        let all = stream::iter(refresh).chain(changes).map(Ok::<_, Infallible>);
        let body = Body::from_stream(all.take_until(async move { stopped(&mut stopping).await }));
        Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.0, Json(serde_json::json!({ "message": self.1 }))).into_response()
    }
}
