//! Tables of Docker's engine, which filter forwarded packets.

use core::fmt;

use super::{Table, UserChain};

/// The engine's table for one IP version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Other {
    /// Its family.
    pub scope: Scope,
    /// Its chains.
    pub table: Table,
    /// Its chain for rules of others.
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
