//! Docker Engine's filter tables as read from the kernel. `engine.rs` uses them to let our forwarded traffic
//! through.

use super::{Table, UserChain};

/// Docker's filter table for one IP version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Other {
    /// The table's family.
    pub scope: Scope,
    /// The table's chains.
    pub table: Table,
    /// The position of our rule in `DOCKER-USER`.
    pub user: UserChain,
}

/// The family of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Scope {
    /// Both IP versions.
    Inet,
    /// IPv4.
    Ip,
    /// IPv6.
    Ip6,
}
