//! The state of a link right after its creation.

use crate::host::links::{Kind, Link, SeenLink};

/// What [`AddLink`](super::Action::AddLink) sets. Everything else is still to be set, the alias included.
pub(super) fn fresh(link: &Link) -> SeenLink {
    // The peer end of a veth pair is created by its name alone.
    let told = link.kind != Kind::VethEnd;
    SeenLink {
        kind: Some(link.kind.clone()),
        mac: link.mac.filter(|_| told),
        mtu: if told { link.mtu } else { 0 },
        ..SeenLink::default()
    }
}
