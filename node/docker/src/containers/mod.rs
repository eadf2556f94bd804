//! Handles Docker's requests and events for containers.

pub(crate) mod access;
mod deploy_labels;
mod differences;
mod driver;
pub(crate) mod events;
mod exposure;
pub(crate) mod failed_restarts;
pub(crate) mod gateway;
pub(crate) mod hand_over;
pub(crate) mod hosts_file;
pub(crate) mod joining;
pub(crate) mod lookup;
pub(crate) mod placed;
pub(crate) mod projects;
mod published;
mod queue;
mod review;
mod sync;
