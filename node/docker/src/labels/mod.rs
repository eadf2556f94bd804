//! Interprets a container's labels and mounts. These modules do no I/O.

pub(crate) mod generated;
pub(crate) mod host_projects;
pub(crate) mod names;
pub(crate) mod policy;
pub(crate) mod ports;
pub(crate) mod shared_names;
