//! Derives the [`Action`] of events that older releases recorded in this host's events file.
//!
//! The strings here are what those releases wrote. They must not follow changes to the current wording.

use netnode_api::hosts::{Action, HostEvent};
use serde::{Deserialize, Deserializer};

/// Deserializes an event, and adds the action if it is missing.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<HostEvent, D::Error> {
    let mut event = HostEvent::deserialize(from)?;
    event.action.get_or_insert_with(|| action_of(&event.what));
    Ok(event)
}

/// The action that an older release described with the text `what`.
pub(crate) fn action_of(what: &str) -> Action {
    let words: Vec<&str> = what.split([' ', ',', ':']).collect();
    match words.as_slice() {
        ["created"] => Action::Created,
        ["changed" | "updated"] => Action::Changed,
        ["removed"] => Action::Removed,
        ["removed", "by", "force", ..] | ["removed", "", "because", ..] => Action::ForceRemoved,
        ["evicted"] => Action::Evicted,
        ["opened"] => Action::Opened,
        ["attached", ..] => Action::Attached,
        ["moved", "here", ..] => Action::Moved,
        ["detached" | "ended", ..] => Action::Detached,
        ["degraded" | "pending", ..] => Action::Degraded,
        ["error", ..] => Action::Failed,
        ["works", "again"] => Action::Recovered,
        ["refused", ..] => Action::Refused,
        ["wrote", "row", ..] => Action::RowWritten,
        ["deleted", "row", ..] => Action::RowDeleted,
        _ => Action::Other,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn event_text_of_older_releases_maps_to_typed_actions() {
        for (what, action) in [
            ("created", Action::Created),
            ("changed", Action::Changed),
            ("updated", Action::Changed),
            ("removed", Action::Removed),
            ("removed by force, although b did not respond", Action::ForceRemoved),
            ("removed, because an older network has the same name", Action::ForceRemoved),
            ("removed device phone", Action::Other),
            ("evicted", Action::Evicted),
            ("opened", Action::Opened),
            ("attached, 10.0.0.2/20 fd00::2/64", Action::Attached),
            ("moved here, 10.0.0.2/20", Action::Moved),
            ("detached", Action::Detached),
            ("detached because its network namespace was removed", Action::Detached),
            ("ended", Action::Detached),
            ("degraded: no DNS", Action::Degraded),
            ("pending: no keys", Action::Degraded),
            ("error: no parent", Action::Failed),
            ("conflict: error", Action::Other),
            ("works again", Action::Recovered),
            ("refused: network web already exists", Action::Refused),
            ("refused 2 because the join token was invalid", Action::Refused),
            ("wrote row ", Action::RowWritten),
            ("deleted row a: b", Action::RowDeleted),
            ("", Action::Other),
        ] {
            assert_eq!(action_of(what), action, "{what}");
        }
    }

    #[test]
    fn action_is_derived_from_the_event_text_only_if_the_action_field_is_missing() {
        let mut event = json!({
            "at_us": 1, "host": { "id": "a" }, "kind": "network", "name": "web", "what": "created",
        });
        let action = |event: &Value| deserialize(event).unwrap().action;
        assert_eq!(action(&event), Some(Action::Created));
        event["action"] = json!("removed");
        assert_eq!(action(&event), Some(Action::Removed));
        event["action"] = json!("added_by_a_newer_release");
        assert_eq!(action(&event), Some(Action::Other));
    }
}
