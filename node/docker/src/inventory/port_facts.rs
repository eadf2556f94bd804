//! Docker's inputs to the limits of service ports: its default bind address, and the services that have containers here.

use std::{collections::BTreeSet, fs, net::IpAddr};

use netnode_api::compose::bind_address;
use serde::Deserialize;
use tokio::sync::watch;

use super::Inventory;
use crate::{engine::DEFAULT_CONFIG_FILE, labels::names::Labels};

/// Docker's part in the decision on which addresses the ports of services open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortFacts {
    /// Docker's default bind address.
    pub default_bind: BindAnswer,
    /// The name and the cluster network ID of each service with a running or stopped container. `None` until Docker has
    /// listed its containers.
    pub services: Option<BTreeSet<(String, String)>>,
}

/// The state of the request for Docker's default bind address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BindAnswer {
    /// Docker may be running, but has not answered.
    Awaited {
        /// The address in `daemon.json`.
        configured: Option<IpAddr>,
    },
    /// Docker is stopped or not installed.
    NoEngine {
        /// The address in `daemon.json`.
        configured: Option<IpAddr>,
    },
    /// The running engine has this default, or none.
    Read(Option<IpAddr>),
}

impl PortFacts {
    /// The facts before the first attempt to connect to Docker.
    pub fn before_answer() -> Self {
        Self { default_bind: BindAnswer::Awaited { configured: configured() }, services: None }
    }
}

impl Default for PortFacts {
    fn default() -> Self {
        Self::before_answer()
    }
}

impl Inventory {
    /// Subscribes to the facts that limit the ports of services.
    pub fn port_facts(&self) -> watch::Receiver<PortFacts> {
        self.0.port_facts.subscribe()
    }

    pub(crate) fn set_default_bind(&self, address: Option<IpAddr>) {
        self.change_port_facts(|it| it.default_bind = BindAnswer::Read(address));
    }

    /// Records the outcome of an attempt to connect to Docker, until its default is read.
    pub(crate) fn await_default_bind(&self, is_running: bool) {
        let configured = configured();
        let answer = if is_running {
            BindAnswer::Awaited { configured }
        } else {
            BindAnswer::NoEngine { configured }
        };
        self.change_port_facts(|it| it.default_bind = answer);
    }

    pub(crate) fn set_services(&self, services: BTreeSet<(String, String)>) {
        self.change_port_facts(|it| it.services = Some(services));
    }

    fn change_port_facts(&self, change: impl FnOnce(&mut PortFacts)) {
        self.0.port_facts.send_if_modified(|facts| {
            let before = facts.clone();
            change(facts);
            *facts != before
        });
    }
}

/// The default in Docker's configuration file, which it will have after its next start.
fn configured() -> Option<IpAddr> {
    configured_in(&fs::read(DEFAULT_CONFIG_FILE).ok()?)
}

fn configured_in(file: &[u8]) -> Option<IpAddr> {
    #[derive(Deserialize)]
    struct File {
        #[serde(rename = "default-network-opts")]
        options: Drivers,
    }
    #[derive(Deserialize)]
    struct Drivers {
        bridge: Labels,
    }
    bind_address(&serde_json::from_slice::<File>(file).ok()?.options.bridge)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_bind_address_is_read_from_dockers_file() {
        let file = br#"{ "dns": [], "default-network-opts": { "bridge": {
            "com.docker.network.bridge.host_binding_ipv4": "127.0.0.1" } } }"#;
        assert_eq!(configured_in(file), Some([127, 0, 0, 1].into()));
        assert_eq!([configured_in(b"{}"), configured_in(b"{")], [None; 2]);
    }
}
