//! Process-wide facilities that all components use, such as task supervision, timers, state files and systemd
//! integration.

pub(crate) mod config_file;
pub(crate) mod dns_sockets;
pub(crate) mod fallbacks;
pub(crate) mod handover;
pub(crate) mod state_file;
pub(crate) mod systemd;
pub(crate) mod tasks;
pub(crate) mod timers;
pub(crate) mod watchdog;
