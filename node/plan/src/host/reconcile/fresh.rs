//! The state of a link right after its creation.

use crate::host::links::{Kind, Link, SeenLink};

/// The state of a link after [`AddLink`](super::Action::AddLink). All other properties, including the alias,
/// are still unset.
pub(super) fn initial_state(link: &Link) -> SeenLink {
    // Only the name of a veth peer is specified at creation.
    let is_configured = link.kind != Kind::VethEnd;
    SeenLink {
        kind: Some(link.kind.clone()),
        mac: link.mac.filter(|_| is_configured),
        mtu: if is_configured { link.mtu } else { 0 },
        ..SeenLink::default()
    }
}
