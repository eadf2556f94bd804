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
///
/// The discriminants are the kernel's `NFPROTO_*` numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::FromRepr)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum Scope {
    /// Both IP versions.
    Inet = 1,
    /// IPv4.
    Ip = 2,
    /// IPv6.
    Ip6 = 10,
}
