//! Deletes several links with one request, so that the kernel waits for its RCU grace periods once instead of
//! about 35 ms per link.
//!
//! `RTM_DELLINK` accepts one link or a whole group (`IFLA_GROUP`), so the links are first moved to a new
//! group. To protect other links, the group is unused and random. If netnode is killed in between, the alias
//! still identifies the links as ours, and their group is not chosen again.

use std::{collections::BTreeSet, io};

use netnode_plan::records::LinkName;

use super::{
    links::{self, RawLink},
    socket::{MAX_BATCH, Socket},
    write,
};

/// The range of temporary link group IDs. They are far above manually assigned IDs, and positive as signed
/// integers for iproute2.
const FIRST_GROUP: u32 = 1 << 30;
const LAST_GROUP: u32 = (1 << 31) - 1;

/// Deletes the named links that have our alias, and returns their names.
///
/// # Errors
/// The kernel rejected a request. Any of the links may still exist.
pub(super) fn remove(
    socket: &mut Socket,
    names: &BTreeSet<&LinkName>,
) -> io::Result<BTreeSet<LinkName>> {
    let all = links::dump(socket)?;
    let random = getrandom::u32().map_err(|error| io::Error::other(error.to_string()))?;
    let group = unused_group(random, &all.iter().map(RawLink::group).collect());
    let group = group.ok_or(io::ErrorKind::AddrNotAvailable)?;
    // Skip links that don't have our alias yet. Only their current link group marks them as netnode's, so they must not
    // be moved to the temporary group.
    let members: Vec<(u32, LinkName)> = all
        .iter()
        .filter_map(|link| {
            let name = link.name().filter(|name| names.contains(name))?;
            link.alias_mark().map(|_| (link.index(), name))
        })
        .collect();
    let mut moved = BTreeSet::new();
    for batch in members.chunks(MAX_BATCH) {
        let requests = batch.iter().map(|(index, _)| write::set_group(*index, group));
        let failed = socket.batch(requests.collect())?;
        let done = batch.iter().enumerate().filter(|(nth, _)| failed.iter().all(|f| f.0 != *nth));
        moved.extend(done.map(|(_, (_, name))| name.clone()));
    }
    if !moved.is_empty() {
        let (message, flags) = write::remove_group(group);
        socket.change(&message, flags)?;
    }
    Ok(moved)
}

/// Finds the first unused group, starting at a random number.
fn unused_group(random: u32, used: &BTreeSet<u32>) -> Option<u32> {
    let start = FIRST_GROUP | (random & LAST_GROUP);
    (start..=LAST_GROUP).chain(FIRST_GROUP..start).find(|group| !used.contains(group))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_link_deletion_never_picks_a_link_group_id_that_is_in_use() {
        let used = [0, FIRST_GROUP, FIRST_GROUP + 1, LAST_GROUP].into();
        assert_eq!(unused_group(0, &used), Some(FIRST_GROUP + 2));
        assert_eq!(unused_group(7, &used), Some(FIRST_GROUP + 7));
        assert_eq!(unused_group(u32::MAX, &used), Some(FIRST_GROUP + 2));
    }
}
