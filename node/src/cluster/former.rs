//! Records that this Kubernetes node is still in a former netnode cluster, which the other nodes have replaced.
//!
//! The pod writes the fault to the state directory, so that it also applies after a reboot. The daemon reports the
//! fault and refuses new endpoints. It must never affect existing endpoints, or a daemon that no pod has started.

use std::{env, fs};

/// The environment variable in which the pod passes the file's path to its daemon.
pub(crate) const VARIABLE: &str = "POD_MEMBERSHIP_FAULT_FILE";

/// Returns the fault that this daemon's pod has recorded.
pub(crate) fn fault() -> Option<String> {
    fs::read_to_string(env::var_os(VARIABLE)?).ok()
}
