//! The routes for cluster-wide queries, diagnostics, policies, devices, WireGuard and external network drivers.

use netnode_api::{dashboard, drivers, hosts, paths};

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
        ),
    ]
}

pub(super) fn host_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::ALL_ENDPOINTS,
            ("allEndpoints", "List the endpoints on all hosts"),
            control::hosts::list,
        ),
        Route::new(
            GET,
            paths::FIND,
            ("find", "Search the cluster by name, ID, address or published port"),
            control::find::find,
        ),
        Route::new(
            GET,
            paths::EVENTS,
            ("events", "Stream events from all hosts"),
            control::events::follow,
        )
        .events::<hosts::HostEvent>(),
        Route::new(
            GET,
            paths::LINKS,
            ("links", "Get round-trip times and packet loss between all hosts"),
            control::traffic::links,
        ),
        Route::new(
            GET,
            paths::FLOWS,
            ("flows", "Get traffic rates between services (the first request starts measuring)"),
            control::traffic::flows,
        ),
        Route::new(
            GET,
            paths::SPREAD,
            ("spread", "Get histograms of how long writes took to reach each host"),
            control::traffic::spread,
        ),
        Route::new(
            POST,
            paths::DASHBOARD,
            (
                "openDashboard",
                "Serve the dashboard on a loopback port until the client disconnects",
            ),
            control::dashboard::open,
        )
        .events::<dashboard::Dashboard>(),
    ]
}

pub(super) fn policy_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::POLICIES,
            ("policies", "List network policies and the connections that they denied"),
            control::policies::list,
        ),
        Route::new(
            POST,
            paths::RULES,
            ("addRules", "Add policy rules to a network"),
            control::policies::add,
        ),
        Route::new(
            POST,
            paths::REMOVE_RULES,
            ("removeRules", "Remove policy rules from a network"),
            control::policies::remove,
        ),
        Route::new(
            GET,
            paths::DENIALS,
            ("denials", "List the connections and DNS queries that policies have recently denied"),
            control::policies::records::denied,
        ),
        Route::new(
            POST,
            paths::LEARNING,
            ("learn", "Start, extend or stop recording the connections of a network"),
            control::policies::records::learn,
        ),
        Route::new(
            GET,
            paths::SUGGESTION,
            ("suggestion", "Get the labels that allow the recorded connections of a network"),
            control::policies::records::suggest,
        ),
    ]
}

pub(super) fn diagnosis_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::DOCTOR,
            ("doctor", "Diagnose connectivity problems of this host and its containers"),
            control::findings::doctor,
        ),
        Route::new(
            GET,
            paths::DOCTOR_FINDINGS,
            ("findings", "List diagnostic findings without testing other hosts"),
            control::findings::list,
        ),
        Route::new(
            POST,
            paths::DOCTOR_WARNINGS,
            ("setWarnings", "Report a plugin's warnings about its configuration"),
            control::findings::set_plugin_warnings,
        ),
        Route::new(
            POST,
            paths::WHY,
            ("why", "Explain why a container can or can't reach a destination"),
            control::why::explain,
        ),
    ]
}

pub(super) fn wireguard_routes() -> Vec<Route> {
    vec![
        Route::new(
            GET,
            paths::WIREGUARD,
            ("wireguard", "Get the WireGuard status and the path to each host"),
            control::wireguard::show,
        ),
        Route::new(
            POST,
            paths::WIREGUARD,
            ("switchWireguard", "Enable or disable WireGuard on all hosts"),
            control::wireguard::switch,
        ),
        Route::new(
            GET,
            paths::DEVICES,
            ("devices", "List the devices of all hosts"),
            control::devices::list,
        ),
        Route::new(
            POST,
            paths::DEVICES,
            ("addDevice", "Give a WireGuard client access to a network"),
            control::devices::add,
        ),
        Route::new(
            POST,
            paths::DEVICE,
            (
                "updateDevice",
                "Get a device's settings, add networks to it, or move it to this host",
            ),
            control::devices::update,
        ),
        Route::new(
            DELETE,
            paths::DEVICE,
            ("removeDevice", "Disconnect and remove a device"),
            control::devices::remove,
        ),
    ]
}
