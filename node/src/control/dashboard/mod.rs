//! Serves the web dashboard on a loopback port, for as long as the API request that opened it stays
//! connected.
//!
//! Any local user can connect to that port, so its API requires an access token that only the requester
//! receives. The token grants read-only access to everything except the join token.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `report` | the report that each host provides about itself |
//! | `verdict` | merging the findings of all hosts into problems |
//! | `survey` | polling all hosts and building the page's data |

pub(super) mod report;
mod survey;
mod verdict;

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::Bytes,
    extract::{Query, Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use netnode_api::{
    Payload,
    client::HEARTBEAT,
    dashboard::{Dashboard, OpenDashboard},
    error::{Code, Problem},
    hosts::{Action, Kind},
    operations::Method,
    paths,
};
use serde::Deserialize;
use tokio::{
    net::TcpListener,
    sync::{Mutex, watch},
    time::sleep,
};

use self::{report::HostPath, survey::Survey};
use super::{
    Control, Server,
    hosts::{HostRequest, query_host},
    names::Names,
    no_such_method, no_such_path,
    problem::{ApiError, JsonBody},
    routes, stopped,
    stream::{self, Source, respond, sse_event},
};

/// Length in bytes of the access token in the dashboard URL.
const TOKEN_BYTES: usize = 16;
/// GET routes that the dashboard must not expose: the secret join token, and network driver registration.
const EXCLUDED_ROUTES: [&str; 2] = [paths::TOKEN, paths::DRIVER];
/// Allows the page to load only its own files and to connect only to this server.
const PAGE_CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The embedded assets, as (path, content type, body).
const ASSETS: [(&str, &str, &str); 3] = [
    ("/", "text/html; charset=utf-8", include_str!("../../../web/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("../../../web/style.css")),
    ("/page.js", "text/javascript; charset=utf-8", include_str!("../../../web/page.js")),
];

/// An open dashboard. Dropping the session, when its API response ends, closes the dashboard's port.
struct Session {
    control: Arc<Control>,
    url: Option<String>,
    close: watch::Sender<bool>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.close.send_replace(true);
    }
}

impl Source for Session {
    async fn next(&mut self) -> Option<Bytes> {
        if let Some(url) = self.url.take() {
            return Some(sse_event("dashboard", &Dashboard { url }));
        }
        let mut stopping = self.control.stopping.clone();
        tokio::select! {
            () = stopped(&mut stopping) => None,
            () = sleep(HEARTBEAT.min(Duration::from_secs(5))) => Some(stream::HEARTBEAT),
        }
    }
}

pub(super) async fn open(
    State(control): State<Arc<Control>>,
    JsonBody(OpenDashboard { port }): JsonBody<OpenDashboard>,
) -> Result<Response, ApiError> {
    let slot = control.streams.reserve()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(|error| {
        let message = format!("failed to open the dashboard on 127.0.0.1:{port}: {error}");
        Problem::new(Code::Conflict, message)
            .with_hint("choose a different port, or omit the port to use any free one")
    })?;
    let port = listener.local_addr().map_or(port, |address| address.port());
    let mut secret = [0; TOKEN_BYTES];
    getrandom::fill(&mut secret)
        .map_err(|error| Problem::new(Code::Internal, error.to_string()))?;
    let secret = Payload(secret.to_vec()).to_hex();
    let (close, closed) = watch::channel(false);
    let url = Some(format!("http://127.0.0.1:{port}/#{secret}"));
    // The server shuts down when `closed` becomes true, so its handle is not needed.
    let _ = Server::start(listener, router(control.clone(), &secret), closed);
    control.record_event((Kind::Cluster, "dashboard", None), Action::Opened, "opened").await;
    Ok(respond(slot, Session { control, url, close }, None))
}

/// Routes the static assets and the read-only API.
fn router(control: Arc<Control>, secret: &str) -> Router {
    let readable = routes::routes()
        .into_iter()
        .filter(|route| route.method == Method::Get && !EXCLUDED_ROUTES.contains(&route.path));
    let expected: Arc<str> = format!("Bearer {secret}").into();
    let survey = Arc::new(Mutex::new(Survey::default()));
    // These two routes serve only the dashboard page. They are not part of the public API, and may change together with
    // the page.
    let own = Router::new()
        .route("/overview", get(move |control, since| overview(control, since, survey)))
        .route("/ways", get(host_paths));
    let api = readable
        .fold(own, |router, route| router.route(route.path, route.handler))
        .fallback(no_such_path)
        .method_not_allowed_fallback(no_such_method)
        .layer(middleware::from_fn_with_state(expected, require_token))
        .with_state(control);
    let page = ASSETS.into_iter().fold(Router::new(), |router, (path, kind, text)| {
        router.route(path, get(move || async move { ([(header::CONTENT_TYPE, kind)], text) }))
    });
    page.fallback_service(api).layer(middleware::map_response(add_security_headers))
}

/// The version of the overview that the page last received.
#[derive(Deserialize)]
struct OverviewQuery {
    after: u64,
}

async fn overview(
    State(control): State<Arc<Control>>,
    Query(OverviewQuery { after }): Query<OverviewQuery>,
    survey: Arc<Mutex<Survey>>,
) -> Result<Response, ApiError> {
    Ok(Json(survey.lock().await.overview(&control, after).await?).into_response())
}

#[derive(Deserialize)]
struct HostQuery {
    host: String,
}

/// Returns the paths from one host to all other hosts, or an empty list if that host does not respond.
async fn host_paths(
    State(control): State<Arc<Control>>,
    Query(HostQuery { host }): Query<HostQuery>,
) -> Result<Json<Vec<HostPath>>, ApiError> {
    let node = Names::load(&control.db).await?.find(&host)?;
    if node == control.db.id() {
        return Ok(Json(control.own_paths().await?));
    }
    let next = |last: Option<&HostPath>| HostRequest::Ways {
        after: last.map_or_default(|last| last.link.to.clone()),
    };
    Ok(Json(query_host(&control.db, node, next).await.unwrap_or_default()))
}

/// Rejects requests without the access token.
async fn require_token(State(expected): State<Arc<str>>, request: Request, next: Next) -> Response {
    if is_authorised(request.headers(), &expected) {
        return next.run(request).await;
    }
    let problem = Problem::new(
        Code::Invalid,
        "the access token in the dashboard link is missing or has expired",
    );
    let refused = ApiError::from(problem.with_hint("run `netdbctl dashboard` to get a new link"));
    (StatusCode::UNAUTHORIZED, refused).into_response()
}

fn is_authorised(headers: &HeaderMap, expected: &str) -> bool {
    let given = headers.get(header::AUTHORIZATION).map_or(&[][..], HeaderValue::as_bytes);
    // Compare in constant time.
    let differing = given.iter().zip(expected.as_bytes()).fold(0, |all, (a, b)| all | (a ^ b));
    given.len() == expected.len() && differing == 0
}

async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, PAGE_CSP),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
