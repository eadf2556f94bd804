//! The two cluster-wide lock services. Each has its own rule for choosing a coordinator, on which older hosts rely.

mod coordinator;
pub(crate) mod name_claims;
pub(crate) mod row_locks;
