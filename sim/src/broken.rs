//! The error that ends a run: a violated invariant or a missed deadline.

use std::{error::Error, fmt};

use netdb_gossip_core::time::Time;

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// The invariant's name, or `script` if the scenario itself could not go on.
    pub invariant: &'static str,
    /// A description of the state that violates the invariant.
    pub what: String,
    /// The virtual time of the violation.
    pub at: Time,
}

/// The result of a simulation step, which fails if an invariant is violated.
pub type Outcome<T = ()> = Result<T, Broken>;

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} broken at {}: {}", self.invariant, self.at, self.what)
    }
}

impl Error for Broken {}
