//! Docker Engine's filter tables as read from the kernel. `engine.rs` uses them to let our forwarded traffic
//! through.

use core::fmt;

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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Both IP versions.
    Inet,
    /// IPv4.
    Ip,
    /// IPv6.
    Ip6,
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Inet => "inet",
            Self::Ip => "ip",
            Self::Ip6 => "ip6",
        })
    }
}
