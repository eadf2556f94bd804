//! The services of Docker's containers.

pub(crate) mod activity;
pub(crate) mod backends;
pub(crate) mod catalog;
pub(crate) mod data;
pub(crate) mod endpoint;
pub(crate) mod holders;
pub(crate) mod publish;
pub(crate) mod shared_names;
pub(crate) mod starting;
pub(crate) mod unhealthy;
pub(crate) mod usage;
pub(crate) mod usage_table;
mod vips;
