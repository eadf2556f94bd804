//! The pure half of the DNS driver: what a name means to a sandbox, by the rows of its networks.
//!
//! | module | purpose |
//! | --- | --- |
//! | `zone` | the names of one network, updated row by row |
//! | `zones` | the zones of all networks that a node takes part in |
//! | `check` | which names can be looked up |
//! | `hostname` | a container's own host name |
//! | `order` | the order in which a sandbox's networks are asked |
//! | `search` | questions that a resolver's search list makes of our names |
//! | `shadowed` | names of services that another service has in DNS |
//! | `view` | what one sandbox sees: the zones of its networks, and which names never go to upstream resolvers |
//!
//! A zone is an index over rows and nothing else: the same rows give the same zone, in whatever order they came. It
//! must never answer from a row that is gone, and never deny a name that exists.

mod check;
mod hostname;
mod order;
mod search;
mod shadowed;
#[cfg(test)]
mod tests;
mod view;
mod zone;
mod zones;

use crate::records::Family;
pub use check::{DnsNameError, check};
pub use hostname::Hostname;
pub use order::lookup_order;
pub use search::{SearchList, Searches};
pub use shadowed::{Shadowed, shadowed};
pub use view::{Seat, Verdict, View};
pub use zone::{OwnerStatus, Part, Zone};
pub use zones::Zones;

/// The domain of our fully qualified names. Nobody has `.internal` in the public DNS (ICANN Board, 29 July 2024).
pub const DEFAULT_DOMAIN: &str = "netnode.internal";
