//! The result that the planner's zones give to the DNS server.

/// The outcome of a DNS lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The name has records of the requested type.
    Found,
    /// The name exists, but currently has no records of the requested type.
    NoData,
    /// The name is in our domain, but doesn't exist.
    NoName,
    /// The name may exist, because the sandbox's networks are still synchronising.
    Unsure,
    /// The name is external, and is left to the upstream resolvers.
    NotOurs,
}
