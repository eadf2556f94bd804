//! Sans-IO name resolution for the DNS driver: answers a sandbox's queries from the rows of its networks.
//!
//! | module | purpose |
//! | --- | --- |
//! | `zone` | the names of one network, updated row by row |
//! | `zones` | the zones of all networks that a node has joined |
//! | `check` | validation of DNS names |
//! | `shared_names` | the choice between services that have the same name or alias |
//! | `contest` | a description of that choice for diagnostics |
//! | `hostname` | a container's own host name |
//! | `order` | the order in which a sandbox's networks are searched |
//! | `pins` | the addresses that answer for a host that is away |
//! | `search` | queries that a resolver derives from internal names with its search list |
//! | `shadowed` | service names that resolve to another service |
//! | `view` | lookups across the zones of one sandbox, and the decision to forward upstream |
//!
//! A zone is only an index over rows: the same rows produce the same zone in any order. A zone must never
//! answer from a deleted row, and never deny a name that exists.

mod check;
mod contest;
mod hostname;
mod order;
mod pins;
mod search;
mod shadowed;
mod shared_names;
#[cfg(test)]
mod tests;
mod view;
mod zone;
mod zones;

use crate::records::Family;
pub use check::{DnsNameError, check};
pub use contest::{Contender, Contest};
pub use hostname::Hostname;
pub use netnode_values::Verdict;
pub use order::lookup_order;
pub use search::{SearchList, Searches};
pub use shadowed::{Shadowed, shadowed};
pub use shared_names::{Client, Owner, TASKS_PREFIX, project_of};
pub use view::{Answer, Seat, View};
pub use zone::{OwnerStatus, Part, Zone};
pub use zones::Zones;

/// The default domain of fully qualified names. `.internal` is reserved for private use (ICANN Board, 29 July
/// 2024).
pub const DEFAULT_DOMAIN: &str = "netnode.internal";
