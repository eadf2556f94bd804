//! Looks up the group that the `socket_group` setting names.

use nix::unistd::{Gid, Group};

/// The name of a group that this host doesn't have.
#[derive(Debug, thiserror::Error)]
#[error("group {0} does not exist; create it, or choose a different group with --socket-group")]
pub(crate) struct UnknownGroup(String);

/// Finds a group by its name or number.
pub(crate) fn find_group(text: &str) -> Result<Gid, UnknownGroup> {
    let named = Group::from_name(text).ok().flatten().map(|group| group.gid);
    let numbered = || text.parse().ok().map(Gid::from_raw);
    named.or_else(numbered).ok_or_else(|| UnknownGroup(text.to_owned()))
}
