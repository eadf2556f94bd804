//! Parses the diagnostic messages that other hosts send as text, because older releases have no typed form.
//!
//! The phrases here are part of the protocol. They must not follow changes to the wording of current messages.

use netnode_api::doctor::Finding;

/// The phrases that directly precede the container's name in a diagnostic message about a published port, as worded by
/// releases up to 0.2.0.
const BEFORE_CONTAINER: [&str; 2] = ["forwards to container", "leads to container"];

/// Returns [`Finding::container`], which older hosts send only as a part of the text.
pub(crate) fn container_of(finding: &Finding) -> Option<&str> {
    finding.container.as_deref().or_else(|| {
        let (_, rest) = BEFORE_CONTAINER.iter().find_map(|it| finding.what.split_once(it))?;
        Some(rest.split_once(',')?.0.trim())
    })
}

/// Strips the command that older releases embed in the text of a firewall finding.
pub(crate) fn without_command(text: &str) -> &str {
    text.split_once("; to let it pass: ").map_or(text, |(cause, _)| cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_name_in_a_doctor_finding_is_parsed_from_the_message_if_the_field_is_missing() {
        let finding = |what: &str, container: Option<&str>| -> Finding {
            let json = serde_json::json!({
                "cause": "port", "is_fault": true, "what": what, "container": container,
            });
            serde_json::from_value(json).unwrap()
        };
        assert_eq!(container_of(&finding("any wording", Some("web"))), Some("web"));
        for phrase in BEFORE_CONTAINER {
            let what =
                format!("published port 80/tcp {phrase} web, which listens only on [::1]:80");
            assert_eq!(container_of(&finding(&what, None)), Some("web"));
        }
        assert_eq!(container_of(&finding("a service publishes 80/tcp", None)), None);
    }

    #[test]
    fn suggested_commands_are_stripped_from_other_hosts_error_text() {
        assert_eq!(without_command("blocked by ufw; to let it pass: ipta"), "blocked by ufw");
        assert_eq!(without_command("the bridge is full"), "the bridge is full");
    }
}
