//! The addresses that placed services keep while their containers are stopped or removed.

use std::{collections::BTreeSet, net::IpAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{HostRow, Instance, OnHost, Projects};

/// The stable addresses of a placed service on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Pin {
    /// The name of the project.
    pub project: String,
    /// The name of the service in the Compose file.
    pub service: String,
    /// The ID of the cluster network.
    pub network: String,
    /// The addresses that netnode chose. A second container of the service gets other addresses.
    pub chosen: BTreeSet<IpAddr>,
    /// The addresses that the project's own files ask for.
    pub fixed: BTreeSet<IpAddr>,
    /// The names of the service's first container on the network, in lower case.
    pub names: BTreeSet<String>,
}

impl Pin {
    /// The chosen and the fixed addresses.
    pub fn addresses(&self) -> BTreeSet<IpAddr> {
        &self.chosen | &self.fixed
    }
}

impl HostRow for Pin {
    const TABLE: &str = "compose-addresses";

    fn subject(&self) -> String {
        format!("{}/{}/{}", self.project, self.service, self.network)
    }
}

/// The addresses of a pin that the service's containers are configured with. A container from before the pin lacks them
/// until Compose recreates it, and gets other addresses at its next start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PinUse {
    /// The pin, as `PROJECT/SERVICE/NETWORK`.
    pub pin: String,
    /// The addresses.
    pub addresses: BTreeSet<IpAddr>,
}

impl HostRow for PinUse {
    const TABLE: &str = "compose-address-uses";

    fn subject(&self) -> String {
        self.pin.clone()
    }
}

/// A request to replace this host's pins for one project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SetPins {
    /// The name of the project.
    pub project: String,
    /// The pins that the project should have. An existing pin keeps its addresses. A new pin gets those in `chosen` if
    /// endpoints of this host have them, and otherwise unused addresses.
    pub pins: Vec<Pin>,
    /// The addresses that must not be chosen, because the project's files give them to a service.
    pub avoid: BTreeSet<IpAddr>,
}

impl Projects {
    /// The pins of the host that handled the request.
    pub fn own_pins(&self) -> impl Iterator<Item = &Pin> {
        self.pins.iter().filter(|it| it.is_self).map(|it| &it.record)
    }

    /// The pins that the names of their services may lead to. A client can keep an address for a long time, so that
    /// excludes a pin whose container would get other addresses or would be a copy, and a host that has expired.
    pub fn reliable_pins(&self) -> impl Iterator<Item = &OnHost<Pin>> {
        self.pins.iter().filter(|pin| {
            let Pin { project, service, network, .. } = &pin.record;
            let used = PinUse { pin: pin.record.subject(), addresses: pin.record.addresses() };
            let has_names = |other: &OnHost<Instance>| {
                other.host_id != pin.host_id
                    && (&other.record.project, &other.record.service) == (project, service)
                    && other.record.networks.contains(network)
                    && self.is_only_holder(other)
            };
            !pin.is_expired
                && self.pin_uses.iter().any(|it| it.host_id == pin.host_id && it.record == used)
                && !self.instances.iter().any(has_names)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on<T>(host: &str, record: T) -> OnHost<T> {
        let is_expired = host == "expired";
        let (host_id, host) = (host.into(), host.into());
        OnHost { host_id, host, is_self: false, is_expired, is_lost: false, record }
    }

    #[test]
    fn a_pin_is_reliable_only_if_its_container_returns_with_the_address_and_the_names() {
        let chosen = [[10, 0, 0, 2].into()].into();
        let pin = Pin { service: "db".into(), network: "1".into(), chosen, ..Pin::default() };
        let used = PinUse { pin: pin.subject(), addresses: pin.addresses() };
        let mut projects = Projects {
            pins: ["unused", "expired", "b", "c"].map(|host| on(host, pin.clone())).into(),
            pin_uses: ["expired", "b", "c"].map(|host| on(host, used.clone())).into(),
            ..Projects::default()
        };
        let hosts =
            |it: &Projects| it.reliable_pins().map(|it| it.host.clone()).collect::<Vec<_>>();
        assert_eq!(hosts(&projects), ["b", "c"]);
        let networks = ["1".into()].into();
        projects.instances =
            vec![on("c", Instance { service: "db".into(), networks, ..Instance::default() })];
        assert_eq!(hosts(&projects), ["c"]);
    }
}
