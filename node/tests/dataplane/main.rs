//! The drivers against the real kernel, in network namespaces that a test makes for itself.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that can't do what it needs has failed"
)]

mod access_commands;
mod access_dns;
mod access_host;
mod access_overlay;
mod access_records;
mod access_tables;
mod aliases;
mod attacks;
mod balance;
mod bandwidth;
mod beside_gateway;
mod bridge;
mod browser;
mod changes;
mod clashes;
mod crowd;
mod daemon;
mod daemon_set;
mod dashboard;
mod detach;
mod dns_fallbacks;
mod dns_redirect;
mod doctor;
mod doctor_causes;
mod doctor_containers;
mod egress;
mod elsewhere;
mod ended;
mod external;
mod fallbacks;
mod firewall;
mod firewall_tests;
mod frames;
mod gone_clients;
mod hairpin;
mod half_closed;
mod handed_over;
mod host_nets;
mod host_ports;
mod hostile;
mod hosts_off;
mod ingress;
mod inner_containers;
mod ipsec;
mod lab;
mod life;
mod link_groups;
mod lookups;
mod macvlan;
mod many;
mod mesh;
mod mesh_routes;
mod moves;
mod names;
mod neighbours;
mod obstacles;
mod one_number;
mod one_vni;
mod outbound;
mod outcomes;
mod outer;
mod overlay;
mod own_rows;
mod ping;
mod port_ranges;
mod probes;
mod random;
mod reconciler;
mod refusals;
mod rejections;
mod removed;
mod repairs;
mod resets;
mod resolved;
mod resolver_files;
mod resolvers;
mod restarts;
mod reunions;
mod reuse;
mod routed;
mod sandboxes;
mod saved_ruleset;
mod sctp;
mod services;
mod silence;
mod sites;
mod small_buffers;
mod spellings;
mod state_files;
mod strays;
#[cfg(debug_assertions)]
mod supervision;
mod talk;
mod uplinks;
mod upstreams;
mod vpn;
mod why;
mod wireguard;
mod without_v6;
