//! Remembers that a host talks to its cluster over IPv6, so that it listens on both IP versions by default.

use std::{fs, io, path::Path};

use netnode_kernel::outside_peers;

use crate::runtime::{state_dir::StateEntry, state_file::remove_file};

/// Whether this host can reach other machines only over IPv6.
pub(crate) fn is_only_option() -> bool {
    let peers = outside_peers();
    !peers.is_empty() && peers.iter().all(|it| it.own.is_ipv6())
}

pub(crate) fn record(state_dir: &Path, is_used: bool) -> io::Result<()> {
    if is_used {
        fs::File::create(state_dir.join(StateEntry::Ipv6))?.sync_all()
    } else {
        remove_file(&state_dir.join(StateEntry::Ipv6))
    }
}

pub(crate) fn is_used(state_dir: &Path) -> bool {
    state_dir.join(StateEntry::Ipv6).exists()
}
