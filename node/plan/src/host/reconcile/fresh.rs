//! The state of a link right after its creation.

use crate::host::links::{Kind, Link, SeenLink};

/// The state of a link after [`AddLink`](super::Action::AddLink). All other properties, including the alias,
/// are still unset.
pub(super) fn initial_state(link: &Link) -> SeenLink {
    // The peer end of a veth pair is created with only a name, so it doesn't get the desired MAC address or MTU yet.
    let is_configured = link.kind != Kind::VethEnd;
    SeenLink {
        kind: Some(link.kind.clone()),
        mac: link.mac.filter(|_| is_configured),
        mtu: if is_configured { link.mtu } else { 0 },
        ..SeenLink::default()
    }
}
