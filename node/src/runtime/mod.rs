//! Process-wide facilities that all components use, such as task supervision, timers, state files and systemd
//! integration.

pub(crate) mod config_file;
pub(crate) mod dns_sockets;
pub(crate) mod handover;
pub(crate) mod systemd;
pub(crate) mod watchdog;

pub(crate) use netnode_runtime::{fallbacks, state_dir, state_file, tasks, timers};
