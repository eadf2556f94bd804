//! API handlers for external network drivers, which receive a stream of their networks and endpoints and
//! report endpoint states.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Json,
    body::Bytes,
    extract::{Path, State},
    response::Response,
};
use netnode_api::{
    client::HEARTBEAT,
    drivers::DriverEvent,
    endpoints::{Endpoint, EndpointState},
    error::{Code, Problem},
    networks::Network,
};
use netnode_plan::{host::planner, records::LinkName, tables::catalog::Catalog};
use tokio::{sync::watch, time::sleep};

use super::{
    Control, endpoints,
    problem::{ApiError, JsonBody, invalid},
    stopped,
    stream::{self, Source, respond, sse_event},
};
use crate::{
    dataplane::planning::{DriverRegistration, EndpointsSnapshot},
    networks::api::network,
};

/// The event stream of one connected driver.
struct DriverStream {
    control: Arc<Control>,
    _serving: DriverRegistration,
    driver: String,
    shown: watch::Receiver<Arc<EndpointsSnapshot>>,
    catalog: watch::Receiver<Arc<Catalog>>,
    /// The networks and endpoints last sent to the driver, by ID.
    networks: BTreeMap<String, Network>,
    endpoints: BTreeMap<String, Endpoint>,
    is_synced: bool,
}

pub(super) async fn serve(
    State(control): State<Arc<Control>>,
    Path(driver): Path<String>,
) -> Result<Response, ApiError> {
    let slot = control.streams.reserve()?;
    let name = parse_driver_name(&driver)?;
    let serving = control.endpoints.planning.register_driver(name.as_str()).ok_or_else(|| {
        let message =
            format!("another process is already registered as driver {driver} on this host");
        Problem::new(Code::Conflict, message).with_hint("stop that process first")
    })?;
    let source = DriverStream {
        shown: control.endpoints.watch(),
        catalog: control.networks.watch(),
        control,
        _serving: serving,
        driver,
        networks: BTreeMap::new(),
        endpoints: BTreeMap::new(),
        is_synced: false,
    };
    Ok(respond(slot, source, Some(sse_event("driver", &DriverEvent::End))))
}

/// Validates a driver name. Network records store it in place of an interface name, so the same limits apply.
pub(super) fn parse_driver_name(text: &str) -> Result<LinkName, Problem> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
    let built_in = text.parse::<netnode_plan::records::Driver>().is_ok();
    LinkName::new(text).ok().filter(|_| is_plain && !built_in).ok_or_else(|| {
        let message = format!("invalid driver name {text:?}");
        Problem::new(Code::Invalid, message)
            .with_hint("use up to 15 letters, digits, '-' and '_', and do not use the name of a built-in driver")
    })
}

impl Source for DriverStream {
    async fn next(&mut self) -> Option<Bytes> {
        let mut stopping = self.control.stopping.clone();
        loop {
            let events = self.take_events();
            if !events.is_empty() {
                return Some(events.iter().flat_map(|event| sse_event("driver", event)).collect());
            }
            tokio::select! {
                changed = self.shown.changed() => changed.ok()?,
                changed = self.catalog.changed() => changed.ok()?,
                () = stopped(&mut stopping) => return None,
                () = sleep(HEARTBEAT) => return Some(stream::HEARTBEAT),
            }
        }
    }
}

impl DriverStream {
    /// Returns events for the changes since the last call.
    fn take_events(&mut self) -> Vec<DriverEvent> {
        self.shown.borrow_and_update();
        let catalog = self.catalog.borrow_and_update().clone();
        let ours = catalog.iter().filter(|(_, on)| on.record.program() == Some(&self.driver));
        let networks: BTreeMap<String, Network> =
            ours.map(|(id, listed)| (id.to_string(), network(id, listed))).collect();
        let all = endpoints::all(&self.control).into_iter().filter(|endpoint| {
            // An endpoint is waiting if the container runtime has not yet moved its interface into the container's
            // network namespace.
            let is_waiting =
                endpoint.handed_over && endpoint.netns == netnode_plan::host::links::HOST;
            networks.contains_key(&endpoint.network) && !is_waiting
        });
        // Send every endpoint with the same fixed state, so that a state change produces no event. The external driver
        // is the source of these states, and needs no notification of them.
        let ready =
            |it| Endpoint { state: EndpointState::Ready, works: true, degraded: Vec::new(), ..it };
        let endpoints: BTreeMap<String, Endpoint> =
            all.map(|it| (it.id.clone(), ready(it))).collect();
        let mut events = Vec::new();
        for (id, endpoint) in &self.endpoints {
            if !endpoints.contains_key(id) {
                events.push(DriverEvent::EndpointGone { endpoint: Box::new(endpoint.clone()) });
            }
        }
        for (id, network) in &self.networks {
            if !networks.contains_key(id) {
                events.push(DriverEvent::NetworkGone { network: Box::new(network.clone()) });
            }
        }
        for (id, network) in &networks {
            if self.networks.get(id) != Some(network) {
                events.push(DriverEvent::Network { network: Box::new(network.clone()) });
            }
        }
        for (id, endpoint) in &endpoints {
            if self.endpoints.get(id) != Some(endpoint) {
                events.push(DriverEvent::Endpoint { endpoint: Box::new(endpoint.clone()) });
            }
        }
        if !std::mem::replace(&mut self.is_synced, true) {
            events.push(DriverEvent::Synced);
        }
        (self.networks, self.endpoints) = (networks, endpoints);
        events
    }
}

pub(super) async fn report(
    State(control): State<Arc<Control>>,
    Path(endpoint): Path<String>,
    JsonBody(state): JsonBody<EndpointState>,
) -> Result<Json<Endpoint>, ApiError> {
    let state = match state {
        EndpointState::Ready => planner::State::Ready,
        EndpointState::Pending(why) => planner::State::Pending(why),
        EndpointState::Conflict(why) => planner::State::Conflict(why),
        EndpointState::Error(why) => planner::State::Error(why),
    };
    if !control.endpoints.report_driver_state(&endpoint, state).await? {
        let message = format!(
            "cannot set the state of endpoint {endpoint}: its network uses a built-in driver"
        );
        return Err(invalid(message));
    }
    endpoints::inspect(State(control), Path(endpoint)).await
}
