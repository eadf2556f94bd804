//! The database file of a simulated node, which is kept in memory and outlives the node.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use netdb_core::node::DiskOp;

use super::{Batch, Storage};

/// The latest change to each key. Clones refer to the same file.
#[derive(Clone, Debug)]
pub(crate) struct SimulatedFile(Arc<Mutex<Batch>>);

impl SimulatedFile {
    /// Returns the changes that recreate the file.
    pub(crate) fn read(&self) -> Vec<DiskOp> {
        self.lock().clone().into_iter().map(|(key, value)| DiskOp { key, value }).collect()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Batch> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Storage {
    /// Creates a store on a new simulated file that contains `ops`.
    pub(crate) fn simulated(ops: &[DiskOp]) -> (Self, SimulatedFile) {
        let batch = ops.iter().map(|op| (op.key.clone(), op.value.clone())).collect();
        let file = SimulatedFile(Arc::new(Mutex::new(batch)));
        (Self { simulated: Some(file.clone()), ..Self::discarding() }, file)
    }

    pub(crate) fn is_simulated(&self) -> bool {
        self.simulated.is_some()
    }
}
