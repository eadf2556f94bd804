//! Declares each operation of the control API for the client, the daemon's router and the `OpenAPI` description.
//!
//! To add an operation, declare it here, assign its handler in `node/src/control/routes.rs`, add a client method,
//! and regenerate `docs/openapi.json`. This module is not part of the stable API.

mod operation;

pub use operation::{Events, Json, JsonText, Lines, Method, MetricsText, Operation};

use self::operation::{
    Method::{Delete, Get, Post, Put},
    declare,
};
use crate::{
    compose::{CheckNetwork, DockerSetup, Pin, Projects, SetPins},
    dashboard::{Dashboard, OpenDashboard},
    debug::Debug,
    devices::{AddDevice, Device, DeviceConfig, RemoveDevice, RemovedDevice, UpdateDevice},
    diff::{Diff, DiffQuery},
    dns::{DnsAnswer, DnsQuery},
    doctor::{Diagnosis, Finding, PluginWarnings},
    drivers::DriverEvent,
    endpoints::{AttachEndpoint, ChangeBackend, ChangeEndpoint, Endpoint, EndpointState},
    evict::{
        Authority, Evict, Evicted, Evictions, ExportAuthority, ExportedAuthority, ImportAuthority,
        TrustAuthority,
    },
    hosts::{AllEndpoints, AllFound, EventsQuery, FindQuery, HostEvent},
    ipam::{Reclaim, Takeovers, Usage, UsageQuery},
    keys::{Keys, RotateToken, Token},
    lb::{LbQuery, VirtualAddress},
    machine::{ConfirmMachine, ConfirmedMachine},
    metrics::Metric,
    networks::{CreateNetwork, Network, NetworkDetail, RemoveNetwork},
    node::{Leave, Left, Member, Rejoin, Rejoined, Reloaded, Scope, Scopes, Stats, Status},
    paths,
    policies::{
        ChangeRules, ChangedRules, Denials, Learn, Learning, Policies, PolicyQuery, Suggestion,
    },
    rows::{Load, LoadRow, Loaded, Receipt, Row, RowQuery, Table, WatchEvent, Write},
    services::{CreateService, SelectPorts, Service, ServiceDetail, UpdateService},
    settings::Setting,
    traffic::{AllFlows, AllLinks, AllSpread},
    upgrade::Upgrade,
    why::{Explanation, WhyRequest},
    wireguard::{SwitchWireGuard, WireGuard},
};

// This host

pub const STATUS: Operation<(), (), Json<Status>> =
    declare(Get, paths::STATUS, "status").summary("Get the status of this host and its cluster");
pub const MEMBERS: Operation<(), (), Json<Vec<Member>>> = declare(Get, paths::MEMBERS, "members")
    .summary("List the hosts of the cluster and their states");
pub const STATS: Operation<(), (), Json<Stats>> =
    declare(Get, paths::STATS, "stats").summary("Get internal counters");
pub const METRICS: Operation<(), (), MetricsText> =
    declare(Get, paths::METRICS, "metrics").summary("Get metrics in Prometheus text format");
pub const METRICS_JSON: Operation<(), (), Json<Vec<Metric>>> =
    declare(Get, paths::METRICS_JSON, "metricsJson").summary("Get metrics as JSON");
pub const DEBUG: Operation<(), (), Json<Debug>> = declare(Get, paths::DEBUG, "debug")
    .summary("Get internal queues, timers and links for debugging");
pub const DIFF: Operation<DiffQuery, (), Json<Diff>> =
    declare(Get, paths::DIFF, "diff").summary("Compare the tables of two hosts");
pub const SETTINGS: Operation<(), (), Json<Vec<Setting>>> =
    declare(Get, paths::SETTINGS, "settings")
        .summary("List all settings with their values and sources");
pub const RELOAD: Operation<(), (), Json<Reloaded>> = declare(Post, paths::RELOAD, "reload")
    .summary("Reload the settings that can change without a restart");
pub const CONFIRM_MACHINE: Operation<(), Json<ConfirmMachine>, Json<ConfirmedMachine>> =
    declare(Post, paths::MACHINE, "confirmMachine")
        .summary("Say whether this machine is a restored host or a clone");
pub const LEAVE: Operation<Leave, (), Json<Left>> =
    declare(Post, paths::LEAVE, "leave").summary("Leave the cluster permanently and stop netnode");
pub const OPENAPI: Operation<(), (), JsonText> =
    declare(Get, paths::OPENAPI, "openapi").summary("Get this API description");

// Keys, tokens and upgrades

pub const KEYS: Operation<(), (), Json<Keys>> = declare(Get, paths::KEYS, "keys")
    .summary("Get the status of the cluster keys and their rotation");
pub const ROTATE_KEYS: Operation<(), (), Json<Keys>> =
    declare(Post, paths::ROTATE_KEYS, "rotateKeys").summary("Start a key rotation");
pub const UPGRADE: Operation<(), (), Json<Upgrade>> = declare(Get, paths::UPGRADE, "upgrade")
    .summary("Get the protocol version that the cluster uses");
pub const FINISH_UPGRADE: Operation<(), (), Json<Upgrade>> =
    declare(Post, paths::FINISH_UPGRADE, "finishUpgrade")
        .summary("Upgrade the protocol without waiting for hosts that are down");
pub const TOKEN: Operation<(), (), Json<Token>> =
    declare(Get, paths::TOKEN, "token").summary("Get the secret join token");
pub const ROTATE_TOKEN: Operation<(), Json<RotateToken>, Json<Token>> =
    declare(Post, paths::ROTATE_TOKEN, "rotateToken")
        .summary("Create a new join token and revoke the old one");
pub const REJOIN: Operation<(), Json<Rejoin>, Json<Rejoined>> =
    declare(Post, paths::REJOIN, "rejoin").summary("Reconnect this host to its cluster");

// WireGuard and devices

pub const WIREGUARD: Operation<(), (), Json<WireGuard>> =
    declare(Get, paths::WIREGUARD, "wireguard")
        .summary("Get the WireGuard status and the path to each host");
pub const SWITCH_WIREGUARD: Operation<(), Json<SwitchWireGuard>, Json<WireGuard>> =
    declare(Post, paths::WIREGUARD, "switchWireguard")
        .summary("Enable or disable WireGuard on all hosts");
pub const DEVICES: Operation<(), (), Json<Vec<Device>>> =
    declare(Get, paths::DEVICES, "devices").summary("List the devices of all hosts");
pub const ADD_DEVICE: Operation<(), Json<AddDevice>, Json<DeviceConfig>> =
    declare(Post, paths::DEVICES, "addDevice")
        .summary("Give a WireGuard client access to a network");
pub const UPDATE_DEVICE: Operation<(), Json<UpdateDevice>, Json<DeviceConfig>> =
    declare(Post, paths::DEVICE, "updateDevice")
        .summary("Get a device's settings, add networks to it, or move it to this host");
pub const REMOVE_DEVICE: Operation<RemoveDevice, (), Json<RemovedDevice>> =
    declare(Delete, paths::DEVICE, "removeDevice").summary("Disconnect and remove a device");

// Evictions

pub const EVICTIONS: Operation<(), (), Json<Evictions>> =
    declare(Get, paths::EVICTIONS, "evictions")
        .summary("List evicted hosts and hosts that have not confirmed the evictions");
pub const EVICT: Operation<(), Json<Evict>, Json<Evicted>> =
    declare(Post, paths::EVICTIONS, "evict").summary("Evict hosts from the cluster permanently");
pub const AUTHORITY: Operation<(), (), Json<Authority>> =
    declare(Get, paths::AUTHORITY, "authority").summary("Get the status of the authority key");
pub const CREATE_AUTHORITY: Operation<(), (), Json<Authority>> =
    declare(Post, paths::AUTHORITY, "createAuthority")
        .summary("Create an authority key for a cluster that has none");
pub const FORGET_AUTHORITY: Operation<(), (), Json<Authority>> =
    declare(Delete, paths::AUTHORITY, "forgetAuthority")
        .summary("Delete the authority key from this host");
pub const EXPORT_AUTHORITY: Operation<(), Json<ExportAuthority>, Json<ExportedAuthority>> =
    declare(Post, paths::EXPORT_AUTHORITY, "exportAuthority")
        .summary("Export the authority key, encrypted with a passphrase");
pub const IMPORT_AUTHORITY: Operation<(), Json<ImportAuthority>, Json<Authority>> =
    declare(Post, paths::IMPORT_AUTHORITY, "importAuthority")
        .summary("Import the authority key so that this host can evict hosts");
pub const TRUST_AUTHORITY: Operation<(), Json<TrustAuthority>, Json<Authority>> =
    declare(Post, paths::TRUST_AUTHORITY, "trustAuthority")
        .summary("Trust an authority key that was created on another host");

// Networks

pub const PROJECTS: Operation<(), (), Json<Projects>> =
    declare(Get, paths::PROJECTS, "projects").summary("List the Compose projects that span hosts");
pub const DOCKER_SETUP: Operation<(), (), Json<DockerSetup>> =
    declare(Get, paths::DOCKER_SETUP, "dockerSetup")
        .summary("Show the defaults of this host's Docker for new networks");
pub const CHECK_NETWORK: Operation<(), Json<CheckNetwork>, Json<Vec<String>>> =
    declare(Post, paths::CHECK_NETWORK, "checkNetwork")
        .summary("List the rules and Docker defaults of this host that a network would escape");
pub const SET_PINS: Operation<(), Json<SetPins>, Json<Vec<Pin>>> =
    declare(Put, paths::PINS, "setPins")
        .summary("Pin addresses to this host's services of a project");
pub const NETWORKS: Operation<(), (), Json<Vec<Network>>> =
    declare(Get, paths::NETWORKS, "networks").summary("List networks");
pub const CREATE_NETWORK: Operation<(), Json<CreateNetwork>, Json<Network>> =
    declare(Post, paths::NETWORKS, "createNetwork")
        .summary("Create a network for the whole cluster, or for this host");
pub const INSPECT_NETWORK: Operation<(), (), Json<NetworkDetail>> =
    declare(Get, paths::NETWORK, "inspectNetwork").summary("Get a network and its address usage");
pub const REMOVE_NETWORK: Operation<RemoveNetwork, (), ()> =
    declare(Delete, paths::NETWORK, "removeNetwork").summary("Remove a network");
pub const IPAM_USAGE: Operation<UsageQuery, (), Json<Usage>> =
    declare(Get, paths::IPAM_USAGE, "ipamUsage")
        .summary("Get the usage of subnets and pools by host");
pub const IPAM_RECLAIM: Operation<(), Json<Reclaim>, Json<Takeovers>> =
    declare(Post, paths::IPAM_RECLAIM, "ipamReclaim")
        .summary("Reclaim the address ranges of hosts that are permanently down");
pub const IPAM_TAKEOVERS: Operation<(), (), Json<Takeovers>> =
    declare(Get, paths::IPAM_TAKEOVERS, "ipamTakeovers")
        .summary("List reclaimed ranges that are waiting to be transferred");

// Services

pub const SERVICES: Operation<(), (), Json<Vec<Service>>> =
    declare(Get, paths::SERVICES, "services").summary("List services");
pub const CREATE_SERVICE: Operation<(), Json<CreateService>, Json<Service>> =
    declare(Post, paths::SERVICES, "createService").summary("Create a service on a network");
pub const INSPECT_SERVICE: Operation<(), (), Json<ServiceDetail>> =
    declare(Get, paths::SERVICE, "inspectService").summary("Get a service and its backends");
pub const UPDATE_SERVICE: Operation<(), Json<UpdateService>, Json<Service>> =
    declare(Post, paths::SERVICE, "updateService").summary("Update a service");
pub const REMOVE_SERVICE: Operation<(), (), ()> = declare(Delete, paths::SERVICE, "removeService")
    .summary("Remove a service without detaching its backends");
pub const CLAIM_PORTS: Operation<(), Json<SelectPorts>, Json<Service>> =
    declare(Post, paths::SERVICE_CLAIM, "claimPorts")
        .summary("Give a service the ports that stopped processes of this host have used");
pub const RESTRICT_PORTS: Operation<(), Json<SelectPorts>, Json<Service>> =
    declare(Post, paths::SERVICE_RESTRICT, "restrictPorts")
        .summary("Limit the ports that an upgrade has kept open on all addresses of this host");
pub const LB: Operation<LbQuery, (), Json<Vec<VirtualAddress>>> = declare(Get, paths::LB, "lb")
    .summary("Show how connections to virtual IPs are distributed among backends");
pub const DNS_QUERY: Operation<DnsQuery, (), Json<DnsAnswer>> =
    declare(Get, paths::DNS_QUERY, "dnsQuery")
        .summary("Resolve a name as a container would, and explain the result");

// Policies

pub const POLICIES: Operation<PolicyQuery, (), Json<Policies>> =
    declare(Get, paths::POLICIES, "policies")
        .summary("List network policies and the connections that they denied");
pub const ADD_RULES: Operation<(), Json<ChangeRules>, Json<ChangedRules>> =
    declare(Post, paths::RULES, "addRules").summary("Add policy rules to a network");
pub const REMOVE_RULES: Operation<(), Json<ChangeRules>, Json<ChangedRules>> =
    declare(Post, paths::REMOVE_RULES, "removeRules").summary("Remove policy rules from a network");
pub const DENIALS: Operation<PolicyQuery, (), Json<Denials>> =
    declare(Get, paths::DENIALS, "denials")
        .summary("List the connections and DNS queries that policies have recently denied");
pub const LEARN: Operation<(), Json<Learn>, Json<Learning>> =
    declare(Post, paths::LEARNING, "learn")
        .summary("Start, extend or stop recording the connections of a network");
pub const SUGGESTION: Operation<(), (), Json<Suggestion>> =
    declare(Get, paths::SUGGESTION, "suggestion")
        .summary("Get the labels that allow the recorded connections of a network");

// Endpoints

pub const ENDPOINTS: Operation<(), (), Json<Vec<Endpoint>>> =
    declare(Get, paths::ENDPOINTS, "endpoints").summary("List the endpoints on this host");
pub const ATTACH_ENDPOINT: Operation<(), Json<AttachEndpoint>, Json<Endpoint>> =
    declare(Post, paths::ENDPOINTS, "attachEndpoint")
        .summary("Attach a container on this host to a network");
pub const DETACH_ENDPOINT: Operation<(), (), ()> =
    declare(Delete, paths::ENDPOINT, "detachEndpoint")
        .summary("Detach an endpoint on this host by network and name");
pub const ENDPOINT: Operation<(), (), Json<Endpoint>> =
    declare(Get, paths::ONE_ENDPOINT, "endpoint").summary("Get an endpoint on this host");
pub const CHANGE_ENDPOINT: Operation<(), Json<ChangeEndpoint>, Json<Endpoint>> =
    declare(Post, paths::ONE_ENDPOINT, "changeEndpoint")
        .summary("Update an endpoint on this host without detaching it");
pub const REMOVE_ENDPOINT: Operation<(), (), ()> =
    declare(Delete, paths::ONE_ENDPOINT, "removeEndpoint")
        .summary("Detach an endpoint on this host by name, ID or key");
pub const CHANGE_BACKEND: Operation<(), Json<ChangeBackend>, Json<Endpoint>> =
    declare(Post, paths::BACKEND, "changeBackend")
        .summary("Set the health or state of a backend on this host");

// Queries to all hosts

pub const ALL_ENDPOINTS: Operation<(), (), Json<AllEndpoints>> =
    declare(Get, paths::ALL_ENDPOINTS, "allEndpoints").summary("List the endpoints on all hosts");
pub const FIND: Operation<FindQuery, (), Json<AllFound>> = declare(Get, paths::FIND, "find")
    .summary("Search the cluster by name, ID, address or published port");
pub const EVENTS: Operation<EventsQuery, (), Events<HostEvent>> =
    declare(Get, paths::EVENTS, "events").summary("Stream events from all hosts");
pub const LINKS: Operation<(), (), Json<AllLinks>> = declare(Get, paths::LINKS, "links")
    .summary("Get round-trip times and packet loss between all hosts");
pub const FLOWS: Operation<(), (), Json<AllFlows>> = declare(Get, paths::FLOWS, "flows")
    .summary("Get traffic rates between services (the first request starts measuring)");
pub const SPREAD: Operation<(), (), Json<AllSpread>> = declare(Get, paths::SPREAD, "spread")
    .summary("Get histograms of how long writes took to reach each host");
pub const OPEN_DASHBOARD: Operation<(), Json<OpenDashboard>, Events<Dashboard>> =
    declare(Post, paths::DASHBOARD, "openDashboard")
        .summary("Serve the dashboard on a loopback port until the client disconnects");

// Diagnosis

pub const DOCTOR: Operation<(), (), Json<Diagnosis>> = declare(Get, paths::DOCTOR, "doctor")
    .summary("Diagnose connectivity problems of this host and its containers");
pub const FINDINGS: Operation<(), (), Json<Vec<Finding>>> =
    declare(Get, paths::DOCTOR_FINDINGS, "findings")
        .summary("List diagnostic findings without testing other hosts");
pub const OUTAGES: Operation<(), (), Json<Vec<Finding>>> =
    declare(Get, paths::DOCTOR_OUTAGES, "outages")
        .summary("List the faults that cut this host off from the routed network with this name");
pub const SET_WARNINGS: Operation<(), Json<PluginWarnings>, Json<PluginWarnings>> =
    declare(Post, paths::DOCTOR_WARNINGS, "setWarnings")
        .summary("Report a plugin's warnings about its configuration");
pub const WHY: Operation<(), Json<WhyRequest>, Json<Explanation>> =
    declare(Post, paths::WHY, "why")
        .summary("Explain why a container can or can't reach a destination");

// External drivers

pub const SERVE_DRIVER: Operation<(), (), Events<DriverEvent>> =
    declare(Get, paths::DRIVER, "serveDriver")
        .summary("Register as an external network driver and stream its events");
pub const REPORT_ENDPOINT: Operation<(), Json<EndpointState>, Json<Endpoint>> =
    declare(Post, paths::ENDPOINT_STATE, "reportEndpoint")
        .summary("Report the state of an endpoint from an external driver, or a failed hand-over");

// Tables

pub const SCOPES: Operation<(), (), Json<Scopes>> =
    declare(Get, paths::SCOPES, "scopes").summary("List the gossip scopes in the cluster");
pub const ATTACH: Operation<(), (), Json<Scope>> =
    declare(Put, paths::SCOPE, "attach").summary("Start replicating a scope's tables on this host");
pub const DETACH: Operation<(), (), ()> = declare(Delete, paths::SCOPE, "detach")
    .summary("Stop replicating a scope's tables, and remove this host's rows");
pub const PEERS: Operation<(), (), Json<Vec<Member>>> =
    declare(Get, paths::PEERS, "peers").summary("List the live hosts attached to a gossip scope");
pub const MARK_COMPLETE: Operation<(), (), ()> = declare(Post, paths::COMPLETE, "markComplete")
    .summary("Finish republishing this host's rows and remove its stale rows");
pub const TABLES: Operation<RowQuery, (), Json<Vec<Table>>> =
    declare(Get, paths::TABLES, "tables").summary("List non-empty tables and their sizes");
pub const ROWS: Operation<RowQuery, (), Lines<Row>> =
    declare(Get, paths::ROWS, "rows").summary("List rows, sorted by scope, table, key and owner");
pub const WRITE: Operation<(), Json<Write>, Json<Receipt>> =
    declare(Post, paths::ROWS, "write").summary("Write or delete one row");
pub const LOAD: Operation<Load, Lines<LoadRow>, Json<Loaded>> =
    declare(Post, paths::LOAD, "load").summary("Write rows in bulk");
pub const WATCH: Operation<RowQuery, (), Events<WatchEvent>> =
    declare(Get, paths::WATCH, "watch").summary("Stream the current rows and all later changes");
