//! Routes about all hosts at once, and those of network drivers outside of netnode.

use netnode_api::{dashboard, doctor, drivers, endpoints, hosts, paths, traffic, why, wireguard};

use super::{GET, POST, Route};
use crate::control;

pub(super) fn driver_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::DRIVER,
            (
                "serveDriver",
                "What a network driver outside of netnode has to do; who asks is that driver",
            ),
            control::drivers::serve,
        )
        .events::<drivers::DriverEvent>(),
        Route::new(
            POST,
            paths::ENDPOINT_STATE,
            ("reportEndpoint", "The state of an endpoint, from the driver of its network"),
            control::drivers::report,
        )
        .body::<endpoints::EndpointState>()
        .json::<endpoints::Endpoint>(),
    ]
}

pub(super) fn host_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::ALL_ENDPOINTS,
            ("allEndpoints", "The endpoints of all hosts"),
            control::hosts::list,
        )
        .json::<hosts::AllEndpoints>(),
        Route::new(
            GET,
            paths::FIND,
            ("find", "Hosts, networks, services and endpoints with a name or an address"),
            control::find::find,
        )
        .query::<hosts::FindQuery>()
        .json::<hosts::AllFound>(),
        Route::new(
            GET,
            paths::EVENTS,
            ("events", "Changes on all hosts, as they happen"),
            control::events::follow,
        )
        .query::<hosts::EventsQuery>()
        .events::<hosts::HostEvent>(),
        Route::new(
            GET,
            paths::LINKS,
            ("links", "Round trips and losses between all hosts"),
            control::traffic::links,
        )
        .json::<traffic::AllLinks>(),
        Route::new(
            GET,
            paths::FLOWS,
            ("flows", "Traffic between services; the first request starts the counters"),
            control::traffic::flows,
        )
        .json::<traffic::AllFlows>(),
        Route::new(
            GET,
            paths::SPREAD,
            ("spread", "How long writes took to reach each host"),
            control::traffic::spread,
        )
        .json::<traffic::AllSpread>(),
        Route::new(
            POST,
            paths::DASHBOARD,
            ("openDashboard", "A page on a loopback port, until the connection ends"),
            control::dashboard::open,
        )
        .body::<dashboard::OpenDashboard>()
        .events::<dashboard::Dashboard>(),
    ]
}

pub(super) fn diagnosis_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::DOCTOR,
            ("doctor", "Diagnose why this host or its containers can't reach others"),
            control::findings::doctor,
        )
        .json::<doctor::Diagnosis>(),
        Route::new(
            GET,
            paths::DOCTOR_FINDINGS,
            ("findings", "The findings that need no test of other hosts"),
            control::findings::list,
        )
        .json::<Vec<doctor::Finding>>(),
        Route::new(
            POST,
            paths::DOCTOR_WARNINGS,
            ("setWarnings", "Report a plugin's warnings about its configuration"),
            control::plugin_warnings::set,
        )
        .body::<doctor::PluginWarnings>()
        .json::<doctor::PluginWarnings>(),
        Route::new(
            POST,
            paths::WHY,
            ("why", "Explain why a container can or can't reach a destination"),
            control::why::explain,
        )
        .body::<why::WhyRequest>()
        .json::<why::Explanation>(),
    ]
}

pub(super) fn wireguard_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::WIREGUARD,
            ("wireguard", "Whether the cluster runs over WireGuard, and the way to each host"),
            control::wireguard::show,
        )
        .json::<wireguard::WireGuard>(),
        Route::new(
            POST,
            paths::WIREGUARD,
            ("switchWireguard", "Move all hosts into WireGuard, or back"),
            control::wireguard::switch,
        )
        .body::<wireguard::SwitchWireGuard>()
        .json::<wireguard::WireGuard>(),
    ]
}
