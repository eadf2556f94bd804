//! Planning for the macvlan driver, whose endpoints have their own MAC addresses on a host interface.
//!
//! A missing parent such as `eth0.41` is created as a VLAN device on `eth0`, and removed with the last
//! endpoint. A parent that already exists is used but never modified.

#[cfg(test)]
mod tests;

use crate::{
    host::{
        desired::Desired,
        links::{Interface, Kind, Link, Mark, Netns, Setting, default_routes},
    },
    records::{NetworkId, NetworkRecord, Parent},
};

/// The inputs for planning one macvlan network.
#[derive(Clone, Debug)]
pub struct Network<'a> {
    /// The network's ID.
    pub id: NetworkId,
    /// The network's definition.
    pub record: &'a NetworkRecord,
    /// Whether the parent interface already exists and is not managed by netnode.
    pub parent_is_there: bool,
    /// MTU of the parent, in bytes.
    pub parent_mtu: u32,
}

/// The reason why a macvlan network can't be set up on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// No parent is configured.
    #[error("the network has no parent interface; recreate the network with `-o parent=INTERFACE`")]
    NoParent,
}

/// The network's MTU in bytes, which defaults to the parent interface's MTU and never exceeds it.
pub fn mtu(record: &NetworkRecord, parent_mtu: u32) -> u32 {
    record.options.mtu.map_or(parent_mtu, |mtu| mtu.min(parent_mtu))
}

/// The desired state of a network, without the links of its endpoints: see [`plug`].
///
/// # Errors
/// The network's definition is incomplete.
pub fn desired(network: &Network<'_>) -> Result<Desired, Fault> {
    let parent = network.record.options.parent.as_ref().ok_or(Fault::NoParent)?;
    let mut desired = Desired::default();
    if let (Parent { name, vlan: Some((below, id)) }, false) = (parent, network.parent_is_there) {
        let kind = Kind::Vlan { parent: below.clone(), id: *id };
        // Disable IPv6 and router advertisements, because the host itself must not take part in the VLAN.
        let link = Link::new(Mark::network(network.id), kind, network.parent_mtu)
            .with(Setting::DisableV6, 1)
            .with(Setting::AcceptRa, 0);
        desired.add_link(Netns::Host, name.clone(), link);
    }
    Ok(desired)
}

/// Returns the desired state of an endpoint's macvlan interface.
pub fn plug(
    (network, record): (NetworkId, &NetworkRecord),
    mtu: u32,
    interface: &Interface,
) -> Desired {
    let mut desired = Desired::default();
    let (Interface { id, attached, mac, addresses }, options) = (interface, &record.options);
    // Plan no link while the endpoint is waiting for its container. Unlike a veth, a macvlan link is not created on the
    // host for the runtime to move, but directly in the sandbox.
    let Some(parent) = options.parent.as_ref().filter(|_| !attached.is_waiting()) else {
        return desired;
    };
    let kind = Kind::Macvlan { parent: parent.name.clone(), mode: options.mode };
    let mut link = Link::new(Mark::endpoint(network, *id), kind, mtu)
        .with(Setting::DisableV6, u32::from(!record.has_v6()))
        .with(Setting::AcceptRa, 0);
    link.mac = Some(*mac);
    link.addresses = addresses.iter().copied().collect();
    if attached.default_route && !options.internal {
        link.routes = default_routes(record, addresses, attached);
    }
    desired.add_link(Netns::of_sandbox(&attached.netns), attached.interface.clone(), link);
    desired
}
