//! Working with other hosts: requests, locks, and differences between releases. Nothing here manages networks.

pub(crate) mod clock;
pub(crate) mod compat;
pub(crate) mod contacts;
pub(crate) mod locks;
pub(crate) mod members;
pub(crate) mod own_writes;
pub(crate) mod rpc;
