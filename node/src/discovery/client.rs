//! Identifies the process behind a connection to the read-only Docker socket. A process that can't be examined must
//! never count as a process of the host.

use std::fs;

/// The properties of a client's process. They are read when the connection is accepted, because the process ID may
/// later belong to another process.
#[derive(Clone, Debug, Default)]
pub(crate) struct Client {
    /// Empty if the process has exited, or is outside netnode's PID namespace.
    control_groups: String,
    /// Whether the process shares netnode's PID and network namespaces.
    pub(super) is_on_host: bool,
}

impl Client {
    pub(crate) fn of_process(pid: i32) -> Self {
        // Read the namespaces last, so that a process that exits in between doesn't count as the host's.
        let control_groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        let is_on_host = ["pid", "net"].iter().all(|kind| {
            let own = fs::read_link(format!("/proc/self/ns/{kind}")).ok();
            fs::read_link(format!("/proc/{pid}/ns/{kind}")).is_ok_and(|it| Some(it) == own)
        });
        Self { control_groups, is_on_host }
    }

    /// Whether the process runs in this container, whose ID is then part of its cgroup paths.
    pub(crate) fn is_in(&self, container_id: &str) -> bool {
        self.control_groups.contains(container_id)
    }
}
