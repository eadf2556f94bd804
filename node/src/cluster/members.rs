//! Formats host names and lists of hosts for user-facing messages.

use netdb::{MemberInfo, NetDb, NodeId, Stopped};

/// Looks up a node and formats it as "host NAME".
pub(crate) async fn look_up_host_label(db: &NetDb, node: NodeId) -> Result<String, Stopped> {
    Ok(format!("host {}", host_name_in(&db.members().await?, node)))
}

/// Formats a member as "host NAME".
pub(crate) fn host_label(info: &MemberInfo) -> String {
    format!("host {}", host_name(info))
}

/// A member's name, falling back to its address and ID.
pub(crate) fn host_name(info: &MemberInfo) -> String {
    let (id, address) = (info.member.id, info.member.addr);
    match &info.name {
        Some(name) => name.to_string(),
        None if address.port() == 0 => id.to_string(),
        None => format!("{} (ID {id})", address.ip().to_canonical()),
    }
}

/// The name of a node, or its ID if it is not among `members`.
pub(crate) fn host_name_in(members: &[MemberInfo], node: NodeId) -> String {
    members.iter().find(|info| info.member.id == node).map_or_else(|| node.to_string(), host_name)
}

/// Formats one or more host names as "host a" or "hosts a and b".
pub(crate) fn host_list(names: impl ExactSizeIterator<Item = String>) -> String {
    let noun = if names.len() == 1 { "host" } else { "hosts" };
    format!("{noun} {}", short_list(names))
}

/// Joins the first few names into an English list, such as "a, b, c and 2 more".
pub(crate) fn short_list(names: impl ExactSizeIterator<Item = String>) -> String {
    const MAX_LISTED: usize = 3;
    let more = names.len().saturating_sub(MAX_LISTED);
    let mut shown: Vec<String> = names.take(MAX_LISTED).collect();
    shown.extend((more > 0).then(|| format!("{more} more")));
    let last = shown.pop().unwrap_or_default();
    if shown.is_empty() { last } else { format!("{} and {last}", shown.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_are_formatted_as_an_english_list_and_long_lists_are_shortened() {
        let list = |names: &[&str]| short_list(names.iter().map(ToString::to_string));
        assert_eq!(list(&[]), "");
        assert_eq!(list(&["a"]), "a");
        assert_eq!(list(&["a", "c"]), "a and c");
        assert_eq!(list(&["a", "b", "c", "d", "e"]), "a, b, c and 2 more");
        let hosts = |names: &[&str]| host_list(names.iter().map(ToString::to_string));
        assert_eq!(hosts(&["a"]), "host a");
        assert_eq!(hosts(&["a", "b", "c", "d"]), "hosts a, b, c and 1 more");
    }
}
