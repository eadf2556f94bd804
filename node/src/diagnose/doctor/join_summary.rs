//! Summarises the diagnosis that `netnode join` runs after it has started the daemon.

use netnode_api::doctor::{Cause, Diagnosis, FIX, Finding};

use crate::settings::escape_message;

/// Describes what keeps the new member from reaching other hosts.
pub(crate) fn describe(found: &Diagnosis) -> Vec<String> {
    let mut lines = Vec::new();
    // Also list the findings that `netdbctl doctor --fix` can repair, because a firewall rule that overlays will need
    // later is worth adding now.
    let is_down = |finding: &&Finding| finding.cause == Cause::Down && found.members == 0;
    for finding in found.findings.iter().filter(|it| it.is_fault || it.is_safe || is_down(it)) {
        let text = if finding.is_safe { finding.what.clone() } else { finding.told() };
        lines.push(format!("warning: {}.", escape_message(&text)));
    }
    if found.findings.iter().any(|finding| finding.is_safe) {
        lines.push(format!("Run `{FIX}` on this host to add the required firewall rules."));
    } else if found.members == 0 {
        lines.push(
            "No other host has responded yet. To find the cause, run `netdbctl doctor` on this host and on the other \
             hosts.".to_owned(),
        );
    } else if !found.findings.iter().any(|finding| finding.is_fault) {
        let others = if found.members == 1 { "host" } else { "hosts" };
        lines.push(format!(
            "No faults were found between this host and {} other {others}.",
            found.members
        ));
    }
    lines
}
