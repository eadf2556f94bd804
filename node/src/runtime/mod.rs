//! What every component needs from the process that it runs in.

pub(crate) mod fallbacks;
pub(crate) mod handover;
pub(crate) mod state_file;
pub(crate) mod systemd;
pub(crate) mod tasks;
pub(crate) mod timers;
pub(crate) mod watchdog;
