//! The route table, which assigns a handler to each operation that `netnode-api` declares. Both request dispatch and
//! the `OpenAPI` description read this table.

mod signature;

use std::sync::Arc;

use axum::{
    handler::Handler,
    routing::{self, MethodFilter, MethodRouter},
};
use netnode_api::operations::{self as op, Method, Operation};
use schemars::JsonSchema;

use self::signature::{Input, Output, Signature};
use super::openapi::{Body, Format, SchemaFn};
use super::{
    Control, admin, dashboard, debug, devices, diff, dns, drivers, endpoints, events, evict, find,
    findings, hosts, ipam, lb, load, metrics, networks, openapi, policies, rejoin, removal, rows,
    scopes, services, traffic, upgrade, watch, why, wireguard,
};

/// One operation of the API with its handler.
pub(super) struct Route {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) name: &'static str,
    pub(super) summary: &'static str,
    pub(super) query: SchemaFn,
    pub(super) body: Option<Body>,
    pub(super) response: Option<Body>,
    pub(super) handler: MethodRouter<Arc<Control>>,
}

impl Route {
    /// Compiles only if the handler takes and returns the types that the operation declares.
    fn new<Q: JsonSchema, B: Format, R: Format, H, T: 'static, Arguments, Returned>(
        operation: &Operation<Q, B, R>,
        handler: H,
    ) -> Self
    where
        H: Handler<T, Arc<Control>> + Signature<Arguments, Returned, Request: Input<Q, B>>,
        Returned: Future<Output: Output<R>>,
    {
        let Operation { method, path, name, summary, .. } = *operation;
        let (method, filter) = name_and_filter(method);
        let handler = routing::on(filter, handler);
        // Inline the query's schema instead of referring to it, so that each field becomes a query parameter.
        let query = Q::json_schema;
        Self { method, path, name, summary, query, body: B::BODY, response: R::BODY, handler }
    }
}

fn name_and_filter(method: Method) -> (&'static str, MethodFilter) {
    match method {
        Method::Get => ("get", MethodFilter::GET),
        Method::Put => ("put", MethodFilter::PUT),
        Method::Post => ("post", MethodFilter::POST),
        Method::Delete => ("delete", MethodFilter::DELETE),
    }
}

/// All operations of the API.
pub(super) fn routes() -> Vec<Route> {
    let groups = [cluster_routes(), network_routes(), diagnosis_routes(), extension_routes()];
    groups.into_iter().flatten().collect()
}

fn cluster_routes() -> Vec<Route> {
    vec![
        Route::new(&op::STATUS, admin::status),
        Route::new(&op::MEMBERS, admin::members),
        Route::new(&op::STATS, admin::stats),
        Route::new(&op::METRICS, metrics::metrics),
        Route::new(&op::DEBUG, debug::debug),
        Route::new(&op::DIFF, diff::diff),
        Route::new(&op::SETTINGS, admin::settings),
        Route::new(&op::RELOAD, admin::reload),
        Route::new(&op::LEAVE, admin::leave),
        Route::new(&op::OPENAPI, openapi::serve),
        Route::new(&op::KEYS, admin::keys),
        Route::new(&op::ROTATE_KEYS, admin::rotate_keys),
        Route::new(&op::UPGRADE, upgrade::show),
        Route::new(&op::FINISH_UPGRADE, upgrade::finish),
        Route::new(&op::TOKEN, admin::token),
        Route::new(&op::ROTATE_TOKEN, admin::rotate_token),
        Route::new(&op::REJOIN, rejoin::rejoin),
        Route::new(&op::WIREGUARD, wireguard::show),
        Route::new(&op::SWITCH_WIREGUARD, wireguard::switch),
        Route::new(&op::DEVICES, devices::list),
        Route::new(&op::ADD_DEVICE, devices::add),
        Route::new(&op::UPDATE_DEVICE, devices::update),
        Route::new(&op::REMOVE_DEVICE, devices::remove),
        Route::new(&op::EVICTIONS, evict::evictions),
        Route::new(&op::EVICT, evict::evict),
        Route::new(&op::AUTHORITY, evict::authority),
        Route::new(&op::CREATE_AUTHORITY, evict::create_authority),
        Route::new(&op::FORGET_AUTHORITY, evict::forget_authority),
        Route::new(&op::EXPORT_AUTHORITY, evict::export_authority),
        Route::new(&op::IMPORT_AUTHORITY, evict::import_authority),
        Route::new(&op::TRUST_AUTHORITY, evict::trust_authority),
    ]
}

fn network_routes() -> Vec<Route> {
    vec![
        Route::new(&op::PROJECTS, networks::projects),
        Route::new(&op::NETWORKS, networks::list),
        Route::new(&op::CREATE_NETWORK, networks::create),
        Route::new(&op::INSPECT_NETWORK, networks::inspect),
        Route::new(&op::REMOVE_NETWORK, removal::remove),
        Route::new(&op::IPAM_USAGE, ipam::usage),
        Route::new(&op::IPAM_RECLAIM, ipam::reclaim),
        Route::new(&op::IPAM_TAKEOVERS, ipam::takeovers),
        Route::new(&op::SERVICES, services::list),
        Route::new(&op::CREATE_SERVICE, services::create),
        Route::new(&op::INSPECT_SERVICE, services::inspect),
        Route::new(&op::UPDATE_SERVICE, services::update),
        Route::new(&op::REMOVE_SERVICE, services::remove),
        Route::new(&op::LB, lb::show),
        Route::new(&op::DNS_QUERY, dns::query),
        Route::new(&op::POLICIES, policies::list),
        Route::new(&op::ADD_RULES, policies::add),
        Route::new(&op::REMOVE_RULES, policies::remove),
        Route::new(&op::DENIALS, policies::records::denied),
        Route::new(&op::LEARN, policies::records::learn),
        Route::new(&op::SUGGESTION, policies::records::suggest),
        Route::new(&op::ENDPOINTS, endpoints::list),
        Route::new(&op::ATTACH_ENDPOINT, endpoints::attach),
        Route::new(&op::DETACH_ENDPOINT, endpoints::detach),
        Route::new(&op::ENDPOINT, endpoints::inspect),
        Route::new(&op::CHANGE_ENDPOINT, endpoints::change),
        Route::new(&op::REMOVE_ENDPOINT, endpoints::remove),
        Route::new(&op::CHANGE_BACKEND, endpoints::change_backend),
    ]
}

fn diagnosis_routes() -> Vec<Route> {
    vec![
        Route::new(&op::ALL_ENDPOINTS, hosts::list),
        Route::new(&op::FIND, find::find),
        Route::new(&op::EVENTS, events::follow),
        Route::new(&op::LINKS, traffic::links),
        Route::new(&op::FLOWS, traffic::flows),
        Route::new(&op::SPREAD, traffic::spread),
        Route::new(&op::OPEN_DASHBOARD, dashboard::open),
        Route::new(&op::DOCTOR, findings::doctor),
        Route::new(&op::FINDINGS, findings::list),
        Route::new(&op::OUTAGES, findings::outages),
        Route::new(&op::SET_WARNINGS, findings::set_plugin_warnings),
        Route::new(&op::WHY, why::explain),
    ]
}

fn extension_routes() -> Vec<Route> {
    vec![
        Route::new(&op::SERVE_DRIVER, drivers::serve),
        Route::new(&op::REPORT_ENDPOINT, drivers::report),
        Route::new(&op::SCOPES, scopes::list),
        Route::new(&op::ATTACH, scopes::attach),
        Route::new(&op::DETACH, scopes::detach),
        Route::new(&op::PEERS, scopes::peers),
        Route::new(&op::MARK_COMPLETE, scopes::complete),
        Route::new(&op::TABLES, rows::tables),
        Route::new(&op::ROWS, rows::list),
        Route::new(&op::WRITE, rows::write),
        Route::new(&op::LOAD, load::load),
        Route::new(&op::WATCH, watch::watch),
    ]
}
