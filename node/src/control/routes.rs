//! The route table, which assigns a handler to each operation that `netnode-api` declares. Both request dispatch and
//! the `OpenAPI` description read this table.

mod signature;

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    handler::Handler,
    response::Response,
    routing::{self, MethodFilter, MethodRouter},
};
use futures_util::future::BoxFuture;
use netnode_api::operations::{self as op, Method, Operation};

use self::signature::{Input, Output, Signature};
#[cfg(test)]
use super::openapi::generator::{Described, Description};
use super::{
    Control, admin, dashboard, debug, devices, diff, dns, drivers, endpoints, events, evict, find,
    findings, hosts, ipam, lb, load, machine, metrics, networks, openapi, policies, rejoin,
    removal, rows, scopes, service_ports, services, traffic, upgrade, watch, why, wireguard,
};

/// A handler without its types, so that axum's routing code is generated only once.
type AnyHandler = dyn Fn(Request, Arc<Control>) -> BoxFuture<'static, Response> + Send + Sync;

/// Only the test that generates the `OpenAPI` description needs the schemas of an operation.
#[cfg(not(test))]
trait Described {}
#[cfg(not(test))]
impl<T> Described for T {}

/// One operation of the API with its handler.
pub(super) struct Route {
    pub(super) method: Method,
    pub(super) path: &'static str,
    pub(super) handler: MethodRouter<Arc<Control>>,
    #[cfg(test)]
    pub(super) description: Description,
}

impl Route {
    /// Compiles only if the handler takes and returns the types that the operation declares.
    fn new<Q, B, R, H, T: 'static, Arguments, Returned>(
        operation: &Operation<Q, B, R>,
        handler: H,
    ) -> Self
    where
        Operation<Q, B, R>: Described,
        H: Handler<T, Arc<Control>, Future = BoxFuture<'static, Response>>,
        H: Signature<Arguments, Returned, Request: Input<Q, B>>,
        Returned: Future<Output: Output<R>>,
    {
        let handler = Arc::new(move |request, control| handler.clone().call(request, control));
        Self {
            method: operation.method,
            path: operation.path,
            handler: method_router(operation.method, handler),
            #[cfg(test)]
            description: operation.description(),
        }
    }
}

fn method_router(method: Method, handler: Arc<AnyHandler>) -> MethodRouter<Arc<Control>> {
    let filter = match method {
        Method::Get => MethodFilter::GET,
        Method::Put => MethodFilter::PUT,
        Method::Post => MethodFilter::POST,
        Method::Delete => MethodFilter::DELETE,
    };
    routing::on(filter, move |State(control), request: Request| handler(request, control))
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
        Route::new(&op::METRICS_JSON, metrics::metrics_json),
        Route::new(&op::DEBUG, debug::debug),
        Route::new(&op::DIFF, diff::diff),
        Route::new(&op::SETTINGS, admin::settings),
        Route::new(&op::RELOAD, admin::reload),
        Route::new(&op::CONFIRM_MACHINE, machine::confirm),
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
        Route::new(&op::DOCKER_SETUP, findings::docker_setup),
        Route::new(&op::CHECK_NETWORK, findings::check_network),
        Route::new(&op::SET_PINS, networks::set_pins),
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
        Route::new(&op::CLAIM_PORTS, service_ports::claim),
        Route::new(&op::RESTRICT_PORTS, service_ports::restrict),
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
