//! The routes for cluster-wide queries, diagnostics, policies, devices, WireGuard and external network drivers.

use netnode_api::{
    dashboard, devices, doctor, drivers, endpoints, hosts, paths, policies, traffic, why, wireguard,
};

use super::{DELETE, GET, POST, Route};
use crate::control;

pub(super) fn driver_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::DRIVER,
            ("serveDriver", "Register as an external network driver and stream its events"),
            control::drivers::serve,
        )
        .events::<drivers::DriverEvent>(),
        Route::new(
            POST,
            paths::ENDPOINT_STATE,
            (
                "reportEndpoint",
                "Report the state of an endpoint from an external driver, or a failed hand-over",
            ),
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
            ("allEndpoints", "List the endpoints on all hosts"),
            control::hosts::list,
        )
        .json::<hosts::AllEndpoints>(),
        Route::new(
            GET,
            paths::FIND,
            ("find", "Search the cluster by name, ID, address or published port"),
            control::find::find,
        )
        .query::<hosts::FindQuery>()
        .json::<hosts::AllFound>(),
        Route::new(
            GET,
            paths::EVENTS,
            ("events", "Stream events from all hosts"),
            control::events::follow,
        )
        .query::<hosts::EventsQuery>()
        .events::<hosts::HostEvent>(),
        Route::new(
            GET,
            paths::LINKS,
            ("links", "Get round-trip times and packet loss between all hosts"),
            control::traffic::links,
        )
        .json::<traffic::AllLinks>(),
        Route::new(
            GET,
            paths::FLOWS,
            ("flows", "Get traffic rates between services (the first request starts measuring)"),
            control::traffic::flows,
        )
        .json::<traffic::AllFlows>(),
        Route::new(
            GET,
            paths::SPREAD,
            ("spread", "Get histograms of how long writes took to reach each host"),
            control::traffic::spread,
        )
        .json::<traffic::AllSpread>(),
        Route::new(
            POST,
            paths::DASHBOARD,
            (
                "openDashboard",
                "Serve the dashboard on a loopback port until the client disconnects",
            ),
            control::dashboard::open,
        )
        .body::<dashboard::OpenDashboard>()
        .events::<dashboard::Dashboard>(),
    ]
}

pub(super) fn device_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::DEVICES,
            ("devices", "List this host's devices"),
            control::devices::list,
        )
        .json::<Vec<devices::Device>>(),
        Route::new(
            POST,
            paths::DEVICES,
            ("addDevice", "Give a WireGuard client access to a network"),
            control::devices::add,
        )
        .body::<devices::AddDevice>()
        .json::<devices::DeviceConfig>(),
        Route::new(
            DELETE,
            paths::DEVICE,
            ("removeDevice", "Disconnect and remove a device"),
            control::devices::remove,
        )
        .query::<devices::RemoveDevice>()
        .json::<devices::RemovedDevice>(),
    ]
}

pub(super) fn policy_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::POLICIES,
            ("policies", "List network policies and the connections that they denied"),
            control::policies::list,
        )
        .query::<policies::PolicyQuery>()
        .json::<policies::Policies>(),
        Route::new(
            POST,
            paths::RULES,
            ("addRules", "Add policy rules to a network"),
            control::policies::add,
        )
        .body::<policies::ChangeRules>()
        .json::<policies::ChangedRules>(),
        Route::new(
            POST,
            paths::REMOVE_RULES,
            ("removeRules", "Remove policy rules from a network"),
            control::policies::remove,
        )
        .body::<policies::ChangeRules>()
        .json::<policies::ChangedRules>(),
    ]
}

pub(super) fn diagnosis_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::DOCTOR,
            ("doctor", "Diagnose connectivity problems of this host and its containers"),
            control::findings::doctor,
        )
        .json::<doctor::Diagnosis>(),
        Route::new(
            GET,
            paths::DOCTOR_FINDINGS,
            ("findings", "List diagnostic findings without testing other hosts"),
            control::findings::list,
        )
        .json::<Vec<doctor::Finding>>(),
        Route::new(
            POST,
            paths::DOCTOR_WARNINGS,
            ("setWarnings", "Report a plugin's warnings about its configuration"),
            control::findings::set_plugin_warnings,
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
            ("wireguard", "Get the WireGuard status and the path to each host"),
            control::wireguard::show,
        )
        .json::<wireguard::WireGuard>(),
        Route::new(
            POST,
            paths::WIREGUARD,
            ("switchWireguard", "Enable or disable WireGuard on all hosts"),
            control::wireguard::switch,
        )
        .body::<wireguard::SwitchWireGuard>()
        .json::<wireguard::WireGuard>(),
    ]
}
