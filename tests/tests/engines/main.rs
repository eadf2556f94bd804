//! Tests netnode with real container engines, one topic per file.
//!
//! `cargo xtask test --lane engines` installs the engines where it can. Each test has its own simulated hosts and
//! engines, and neither uses nor changes the machine's own engines.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that meets the unexpected has failed"
)]
#![cfg(target_os = "linux")]

/// Generates two tests from `async fn NAME(Engines)`, each with the given number of hosts: `NAME::old` uses this
/// machine's Docker, and `NAME::new` uses Docker 28.
macro_rules! on_old_and_new_docker {
    ($name:ident, $hosts:expr) => {
        mod $name {
            use netdb_tests::engines::{Debian, Engines};

            async fn on(system: Option<Debian>) {
                let engines = Engines::start_on(stringify!($name), &[system; $hosts]).await;
                if let Some(engines) = engines.unwrap() {
                    Box::pin(super::$name(engines)).await;
                }
            }

            #[tokio::test]
            async fn old() {
                on(None).await;
            }

            #[tokio::test]
            async fn new() {
                on(Some(Debian::Forky)).await;
            }
        }
    };
}

mod away_hosts;
mod beside;
mod bridge_parity;
mod clusters;
mod cni;
mod compose_names;
mod compose_pins;
mod compose_services;
mod data_names;
mod deploy;
mod differential;
mod differential_egress;
mod discovery;
mod discovery_differential;
mod docker;
mod docker_compose;
mod docker_defaults;
mod docker_edits;
mod docker_health;
mod docker_labels;
mod docker_mounts;
mod docker_names;
mod docker_networks;
mod docker_ports;
mod docker_restarts;
mod docker_upstreams;
mod events;
mod getting_started;
mod guide_sequence;
mod guides;
mod holders;
mod home_lab;
mod host_access;
mod kept_networks;
mod kubernetes;
mod life;
mod managers;
mod mesh_ports;
mod move_from_bridge;
mod moves;
mod names;
mod netavark;
mod outside;
mod placed_states;
mod placement;
mod plugin_startup;
mod podman;
mod policies;
mod policy_exposure;
mod policy_stack;
mod redirects;
mod shared_names;
mod stories;
mod uninstall;
mod vendor_guide;
mod vendor_networks;
mod why;
mod why_names;
