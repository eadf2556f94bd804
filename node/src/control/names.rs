//! Translates between node IDs and host names for API requests and responses.

use std::collections::BTreeMap;

use netdb::{Generation, MemberInfo, MemberState, Name, NetDb, NodeId, Stopped};
use netnode_api::{
    error::{Code, Problem},
    node::Who,
};

/// A snapshot of the members' names.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeMap<NodeId, HostName>);

#[derive(Clone, Debug)]
struct HostName {
    name: Option<String>,
    is_up: bool,
    generation: Generation,
}

impl Names {
    pub(super) async fn load(db: &NetDb) -> Result<Self, Stopped> {
        Ok(Self::from_members(&db.members().await?))
    }

    /// Like [`Self::load`], but includes nodes that were admitted and never ran, or that have expired from
    /// the member list.
    pub(super) async fn load_all(db: &NetDb) -> Result<Self, Stopped> {
        Ok(Self::load(db).await?.with(db.admitted().await?))
    }

    /// Adds the given node IDs and names. A node that was not in the list before is recorded as down.
    pub(super) fn with(self, more: Vec<(NodeId, Name)>) -> Self {
        let Self(mut known) = self;
        for (node, name) in more {
            let (name, generation) = (Some(name.to_string()), Generation(0));
            let known =
                known.entry(node).or_insert(HostName { name: None, is_up: false, generation });
            known.name = known.name.take().or(name);
        }
        Self(known)
    }

    pub(super) fn from_members(members: &[MemberInfo]) -> Self {
        let known = |info: &MemberInfo| {
            let name = info.name.as_ref().map(ToString::to_string);
            let is_up = !matches!(info.state, MemberState::Failed | MemberState::Left);
            (info.member.id, HostName { name, is_up, generation: info.member.generation })
        };
        Self(members.iter().map(known).collect())
    }

    pub(super) fn of(&self, node: NodeId) -> Option<&str> {
        self.0.get(&node)?.name.as_deref()
    }

    pub(super) fn name_or_id(&self, node: NodeId) -> String {
        self.of(node).map_or_else(|| node.to_string(), ToOwned::to_owned)
    }

    pub(super) fn name_or_short_id(&self, node: NodeId) -> String {
        self.of(node).map_or_else(|| node.short(), ToOwned::to_owned)
    }

    /// The name of a member that is up.
    pub(super) fn name_if_up(&self, node: NodeId) -> Option<&str> {
        self.0.get(&node).filter(|known| known.is_up)?.name.as_deref()
    }

    pub(super) fn who(&self, node: NodeId) -> Who {
        Who { id: node.to_string(), name: self.of(node).map(ToOwned::to_owned) }
    }

    pub(super) fn all(&self, nodes: Vec<NodeId>) -> Vec<Who> {
        nodes.into_iter().map(|node| self.who(node)).collect()
    }

    /// Finds a member by name, ID or unique ID prefix. A reinstalled host shares its name with its old node,
    /// so a live node is preferred.
    pub(super) fn find(&self, text: &str) -> Result<NodeId, Problem> {
        self.find_one(text, true)
    }

    /// Finds a member that is down. If several have the same name, returns the most recently started.
    pub(super) fn find_down(&self, text: &str) -> Result<NodeId, Problem> {
        self.find_one(text, false)
    }

    fn find_one(&self, text: &str, is_up: bool) -> Result<NodeId, Problem> {
        if let Ok(id) = text.parse() {
            return Ok(id);
        }
        let mut named = self.select(|_, name| name == Some(text));
        prefer(&mut named, |id| self.0.get(id).is_some_and(|known| known.is_up == is_up));
        if !named.iter().any(|id| self.0.get(id).is_some_and(|known| known.is_up)) {
            let last = named.iter().max_by_key(|id| self.0.get(id).map(|known| known.generation));
            named = last.copied().into_iter().collect();
        }
        let text_of_id = text.to_lowercase();
        let found = if named.is_empty() && !text.is_empty() {
            self.select(|id, _| id.to_string().starts_with(&text_of_id))
        } else {
            named
        };
        match found.as_slice() {
            [id] => Ok(*id),
            [] => Err(Problem::new(Code::NotFound, format!("host {text} not found"))
                .with_hint("run `netdbctl hosts` to list the hosts")),
            several => {
                let message = format!("{text} is ambiguous: it matches {} hosts", several.len());
                Err(Problem::new(Code::Invalid, message).with_hint("specify the full host ID"))
            }
        }
    }

    fn select(&self, wanted: impl Fn(NodeId, Option<&str>) -> bool) -> Vec<NodeId> {
        let all = self.0.iter();
        all.filter(|(id, known)| wanted(**id, known.name.as_deref())).map(|(id, _)| *id).collect()
    }
}

/// Removes the items that don't match `is_preferred`. If no item matches, the list is left unchanged.
pub(super) fn prefer<T>(all: &mut Vec<T>, is_preferred: impl Fn(&T) -> bool) {
    if all.iter().any(&is_preferred) {
        all.retain(is_preferred);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_found_by_name_id_or_id_prefix() {
        let id = |byte: u8| NodeId([byte; 16]);
        let called = |name: Option<&str>, is_up, generation| {
            let name = name.map(ToOwned::to_owned);
            HostName { name, is_up, generation: Generation(generation) }
        };
        let names = Names(BTreeMap::from([
            (id(0x11), called(Some("a"), true, 1)),
            (id(0x12), called(Some("twin"), true, 1)),
            (id(0x22), called(Some("twin"), true, 2)),
            (id(0x33), called(None, true, 1)),
            (id(0x51), called(Some("reused"), false, 1)),
            (id(0x52), called(Some("reused"), false, 2)),
            (id(0x53), called(Some("reused"), true, 3)),
        ]));
        assert_eq!((names.find("reused"), names.find_down("reused")), (Ok(id(0x53)), Ok(id(0x52))));
        assert_eq!(names.find_down("a"), Ok(id(0x11)));
        assert_eq!(names.find("a"), Ok(id(0x11)));
        assert_eq!(names.find("33"), Ok(id(0x33)));
        assert_eq!(names.find(&id(0x44).to_string()), Ok(id(0x44)));
        assert_eq!(names.find("twin").unwrap_err().code, Code::Invalid);
        assert_eq!(names.find("1").unwrap_err().code, Code::Invalid);
        assert_eq!(names.find("nobody").unwrap_err().code, Code::NotFound);
        assert_eq!(names.find("").unwrap_err().code, Code::NotFound);
    }
}
