//! Checks a write against the rows that a read of its key would return.
//!
//! The core compares a write only with the row that it would replace, which in an `Owner` table is this node's.

use netdb_core::{
    entry::{Dot, Lifetime},
    node::{Node, Operation, Write},
    view::Filter,
};

use crate::RowError;

/// What a write requires beyond its operation.
pub(crate) struct Condition {
    /// Whether other nodes' rows are ignored, as by [`Table::own`](crate::Table::own).
    pub(crate) is_own: bool,
    /// The version of a conditional write, where `None` means that the key has no row. It is boxed, so that other writes
    /// stay small in the queues.
    pub(crate) expected: Option<Box<Option<Dot>>>,
}

impl Condition {
    pub(super) fn check(&self, node: &Node, write: &Write) -> Result<(), RowError> {
        let sees_others = write.lifetime == Lifetime::Owner && !self.is_own;
        if self.expected.is_none() && (!sees_others || write.operation == Operation::Upsert) {
            return Ok(());
        }
        let own = node.version_before(write).map_err(RowError::refused)?;
        let seen = if sees_others { first_versions(node, write) } else { Vec::from_iter(own) };
        let has_other = seen.iter().any(|it| Some(*it) != own);
        match (self.expected.as_deref(), write.operation) {
            // A node can always delete the row that it has written.
            (Some(expected), Operation::Delete) if *expected == own => Ok(()),
            (Some(expected), _) if expected.as_ref() != seen.first() => Err(RowError::Conflict),
            (Some(expected), _) if *expected != own => Err(RowError::OtherOwner),
            // The core checks this node's row, and lets `Create` replace a row from before a restart.
            (None, Operation::Create) if has_other => Err(RowError::Exists),
            (None, Operation::Update | Operation::Delete) if own.is_none() => {
                Err(if has_other { RowError::OtherOwner } else { RowError::NotFound })
            }
            _ => Ok(()),
        }
    }
}

/// The versions of the first two rows that [`Table::get`](crate::Table::get) returns. At most one is this node's.
fn first_versions(node: &Node, write: &Write) -> Vec<Dot> {
    let filter = Filter {
        network: Some(write.network.clone()),
        table: Some(write.table.clone()),
        lifetime: Some(write.lifetime),
        prefix: write.key.clone(),
        ..Filter::default()
    };
    // The filter matches by prefix, but exact matches sort first.
    let rows = node.rows_page(&filter, None, 2).into_iter().map(|it| it.1);
    rows.filter(|it| it.key() == write.key).map(|it| it.version()).collect()
}
