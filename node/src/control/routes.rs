//! The route table, which is the single source for both request dispatch and the `OpenAPI` description.

mod cluster;
mod signature;

use std::sync::Arc;

use axum::{
    extract::Query,
    handler::Handler,
    routing::{self, MethodRouter},
};
use netnode_api::{paths, rows as api_rows};
use schemars::{JsonSchema, Schema, SchemaGenerator};

use self::signature::{Input, Output, Signature};
use super::{
    Control, admin, debug as inside, diff, dns, endpoints, evict, ipam, lb, load, metrics,
    networks, openapi, removal, rows, scopes, services, upgrade, watch,
};

/// Generates the JSON schema of a type.
pub(super) type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

/// The format of a request or response body.
#[derive(Clone, Copy)]
pub(super) struct Body {
    pub(super) media_type: &'static str,
    /// The schema of each JSON document in the body. Text has no schema.
    pub(super) schema: Option<SchemaFn>,
}

impl Body {
    const fn of<T: JsonSchema>(media_type: &'static str) -> Self {
        Self { media_type, schema: Some(SchemaGenerator::subschema_for::<T>) }
    }
}

/// The media type of one JSON document per line.
const JSON_LINES: &str = "application/x-ndjson";

/// One operation of the API.
pub(super) struct Route {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) name: &'static str,
    pub(super) summary: &'static str,
    pub(super) query: Option<SchemaFn>,
    pub(super) body: Option<Body>,
    pub(super) response: Option<Body>,
    pub(super) handler: MethodRouter<Arc<Control>>,
}

impl Route {
    /// Takes the query, body and response types from the handler's signature.
    fn new<H, T: 'static, Leading, Last: Input, Returned: Future<Output: Output>>(
        (method, filter): (&'static str, routing::MethodFilter),
        path: &'static str,
        (name, summary): (&'static str, &'static str),
        handler: H,
    ) -> Self
    where
        H: Handler<T, Arc<Control>> + Signature<Leading, Last, Returned>,
    {
        let handler = routing::on(filter, handler);
        let (query, body, response) = (Last::QUERY, Last::BODY, Returned::Output::BODY);
        Self { method, path, name, summary, query, body, response, handler }
    }

    /// Declares the route's query parameters explicitly. This is needed if they are not the handler's last argument,
    /// which is the only argument whose type is inferred.
    fn query<T: JsonSchema>(self) -> Self {
        Self { query: Query::<T>::QUERY, ..self }
    }

    fn body_lines<T: JsonSchema>(self) -> Self {
        Self { body: Some(Body::of::<T>(JSON_LINES)), ..self }
    }

    fn lines<T: JsonSchema>(self) -> Self {
        Self { response: Some(Body::of::<T>(JSON_LINES)), ..self }
    }

    fn events<T: JsonSchema>(self) -> Self {
        Self { response: Some(Body::of::<T>("text/event-stream")), ..self }
    }

    fn text(self, media_type: &'static str) -> Self {
        Self { response: Some(Body { media_type, schema: None }), ..self }
    }
}

const GET: (&str, routing::MethodFilter) = ("get", routing::MethodFilter::GET);
const PUT: (&str, routing::MethodFilter) = ("put", routing::MethodFilter::PUT);
const POST: (&str, routing::MethodFilter) = ("post", routing::MethodFilter::POST);
const DELETE: (&str, routing::MethodFilter) = ("delete", routing::MethodFilter::DELETE);

/// All operations of the API.
pub(super) fn routes() -> Vec<Route> {
    let mut all = node_routes();
    all.extend(key_routes());
    all.extend(cluster::wireguard_routes());
    all.extend(eviction_routes());
    all.extend(network_routes());
    all.extend(service_routes());
    all.extend(cluster::policy_routes());
    all.extend(endpoint_routes());
    all.extend(cluster::host_routes());
    all.extend(cluster::diagnosis_routes());
    all.extend(cluster::driver_routes());
    all.extend(table_routes());
    all
}

fn node_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::STATUS,
            ("status", "Get the status of this host and its cluster"),
            admin::status,
        ),
        Route::new(
            GET,
            paths::MEMBERS,
            ("members", "List the hosts of the cluster and their states"),
            admin::members,
        ),
        Route::new(GET, paths::STATS, ("stats", "Get internal counters"), admin::stats),
        Route::new(
            GET,
            paths::METRICS,
            ("metrics", "Get metrics in Prometheus text format"),
            metrics::metrics,
        )
        .text(crate::observe::metrics::CONTENT_TYPE),
        Route::new(
            GET,
            paths::DEBUG,
            ("debug", "Get internal queues, timers and links for debugging"),
            inside::debug,
        ),
        Route::new(GET, paths::DIFF, ("diff", "Compare the tables of two hosts"), diff::diff),
        Route::new(
            GET,
            paths::SETTINGS,
            ("settings", "List all settings with their values and sources"),
            admin::settings,
        ),
        Route::new(
            POST,
            paths::RELOAD,
            ("reload", "Reload the settings that can change without a restart"),
            admin::reload,
        ),
        Route::new(
            POST,
            paths::LEAVE,
            ("leave", "Leave the cluster permanently and stop netnode"),
            admin::leave,
        ),
        Route::new(GET, paths::OPENAPI, ("openapi", "Get this API description"), openapi::serve)
            .text("application/json"),
    ]
}

fn key_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::KEYS,
            ("keys", "Get the status of the cluster keys and their rotation"),
            admin::keys,
        ),
        Route::new(
            POST,
            paths::ROTATE_KEYS,
            ("rotateKeys", "Start a key rotation"),
            admin::rotate_keys,
        ),
        Route::new(
            GET,
            paths::UPGRADE,
            ("upgrade", "Get the protocol version that the cluster uses"),
            upgrade::show,
        ),
        Route::new(
            POST,
            paths::FINISH_UPGRADE,
            ("finishUpgrade", "Upgrade the protocol without waiting for hosts that are down"),
            upgrade::finish,
        ),
        Route::new(GET, paths::TOKEN, ("token", "Get the secret join token"), admin::token),
        Route::new(
            POST,
            paths::ROTATE_TOKEN,
            ("rotateToken", "Create a new join token and revoke the old one"),
            admin::rotate_token,
        ),
        Route::new(
            POST,
            paths::REJOIN,
            ("rejoin", "Reconnect this host to its cluster"),
            super::rejoin::rejoin,
        ),
    ]
}

fn eviction_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::EVICTIONS,
            ("evictions", "List evicted hosts and hosts that have not confirmed the evictions"),
            evict::evictions,
        ),
        Route::new(
            POST,
            paths::EVICTIONS,
            ("evict", "Evict hosts from the cluster permanently"),
            evict::evict,
        ),
        Route::new(
            GET,
            paths::AUTHORITY,
            ("authority", "Get the status of the authority key"),
            evict::authority,
        ),
        Route::new(
            POST,
            paths::AUTHORITY,
            ("createAuthority", "Create an authority key for a cluster that has none"),
            evict::create_authority,
        ),
        Route::new(
            DELETE,
            paths::AUTHORITY,
            ("forgetAuthority", "Delete the authority key from this host"),
            evict::forget_authority,
        ),
        Route::new(
            POST,
            paths::EXPORT_AUTHORITY,
            ("exportAuthority", "Export the authority key, encrypted with a passphrase"),
            evict::export_authority,
        ),
        Route::new(
            POST,
            paths::IMPORT_AUTHORITY,
            ("importAuthority", "Import the authority key so that this host can evict hosts"),
            evict::import_authority,
        ),
        Route::new(
            POST,
            paths::TRUST_AUTHORITY,
            ("trustAuthority", "Trust an authority key that was created on another host"),
            evict::trust_authority,
        ),
    ]
}

fn network_routes() -> Vec<Route> {
    vec![
        Route::new(GET, paths::NETWORKS, ("networks", "List networks"), networks::list),
        Route::new(
            POST,
            paths::NETWORKS,
            ("createNetwork", "Create a network for the whole cluster, or for this host"),
            networks::create,
        ),
        Route::new(
            GET,
            paths::NETWORK,
            ("inspectNetwork", "Get a network and its address usage"),
            networks::inspect,
        ),
        Route::new(DELETE, paths::NETWORK, ("removeNetwork", "Remove a network"), removal::remove),
        Route::new(
            GET,
            paths::IPAM_USAGE,
            ("ipamUsage", "Get the usage of subnets and pools by host"),
            ipam::usage,
        ),
        Route::new(
            POST,
            paths::IPAM_RECLAIM,
            ("ipamReclaim", "Reclaim the address ranges of hosts that are permanently down"),
            ipam::reclaim,
        ),
        Route::new(
            GET,
            paths::IPAM_TAKEOVERS,
            ("ipamTakeovers", "List reclaimed ranges that are waiting to be transferred"),
            ipam::takeovers,
        ),
    ]
}

fn service_routes() -> Vec<Route> {
    vec![
        Route::new(GET, paths::SERVICES, ("services", "List services"), services::list),
        Route::new(
            POST,
            paths::SERVICES,
            ("createService", "Create a service on a network"),
            services::create,
        ),
        Route::new(
            GET,
            paths::SERVICE,
            ("inspectService", "Get a service and its backends"),
            services::inspect,
        ),
        Route::new(POST, paths::SERVICE, ("updateService", "Update a service"), services::update),
        Route::new(
            DELETE,
            paths::SERVICE,
            ("removeService", "Remove a service without detaching its backends"),
            services::remove,
        ),
        Route::new(
            GET,
            paths::LB,
            ("lb", "Show how connections to virtual IPs are distributed among backends"),
            lb::show,
        ),
        Route::new(
            GET,
            paths::DNS_QUERY,
            ("dnsQuery", "Resolve a name as a container would, and explain the result"),
            dns::query,
        ),
    ]
}

fn endpoint_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::ENDPOINTS,
            ("endpoints", "List the endpoints on this host"),
            endpoints::list,
        ),
        Route::new(
            POST,
            paths::ENDPOINTS,
            ("attachEndpoint", "Attach a container on this host to a network"),
            endpoints::attach,
        ),
        Route::new(
            DELETE,
            paths::ENDPOINT,
            ("detachEndpoint", "Detach an endpoint on this host by network and name"),
            endpoints::detach,
        ),
        Route::new(
            GET,
            paths::ONE_ENDPOINT,
            ("endpoint", "Get an endpoint on this host"),
            endpoints::inspect,
        ),
        Route::new(
            POST,
            paths::ONE_ENDPOINT,
            ("changeEndpoint", "Update an endpoint on this host without detaching it"),
            endpoints::change,
        ),
        Route::new(
            DELETE,
            paths::ONE_ENDPOINT,
            ("removeEndpoint", "Detach an endpoint on this host by name, ID or key"),
            endpoints::remove,
        ),
        Route::new(
            POST,
            paths::BACKEND,
            ("changeBackend", "Set the health or state of a backend on this host"),
            endpoints::change_backend,
        ),
    ]
}

fn table_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::SCOPES,
            ("scopes", "List the gossip scopes in the cluster"),
            scopes::list,
        ),
        Route::new(
            PUT,
            paths::SCOPE,
            ("attach", "Start replicating a scope's tables on this host"),
            scopes::attach,
        ),
        Route::new(
            DELETE,
            paths::SCOPE,
            ("detach", "Stop replicating a scope's tables, and remove this host's rows"),
            scopes::detach,
        ),
        Route::new(
            GET,
            paths::PEERS,
            ("peers", "List the live hosts attached to a gossip scope"),
            scopes::peers,
        ),
        Route::new(
            POST,
            paths::COMPLETE,
            ("markComplete", "Finish republishing this host's rows and remove its stale rows"),
            scopes::complete,
        ),
        Route::new(
            GET,
            paths::TABLES,
            ("tables", "List non-empty tables and their sizes"),
            rows::tables,
        ),
        Route::new(
            GET,
            paths::ROWS,
            ("rows", "List rows, sorted by scope, table, key and owner"),
            rows::list,
        )
        .lines::<api_rows::Row>(),
        Route::new(POST, paths::ROWS, ("write", "Write or delete one row"), rows::write),
        Route::new(POST, paths::LOAD, ("load", "Write rows in bulk"), load::load)
            .query::<api_rows::Load>()
            .body_lines::<api_rows::LoadRow>(),
        Route::new(
            GET,
            paths::WATCH,
            ("watch", "Stream the current rows and all later changes"),
            watch::watch,
        )
        .events::<api_rows::WatchEvent>(),
    ]
}
