//! The read-only Docker API through which a proxy discovers the containers of all hosts. The daemon replicates the rows
//! and serves the socket. These modules decide what the socket shows, and do no I/O.
//!
//! A *reader* is a container that mounts the socket, whether it is running or not.
//!
//! | module | purpose |
//! | --- | --- |
//! | `container` | the fields of a container that readers may see |
//! | `network` | the same for a network |
//! | `labels` | the labels that make two containers replicas, or put them in conflict |
//! | `view` | merges the containers of all hosts |
//! | `departures` | bridges the time until a proxy notices that a container is gone |
//! | `json`, `filters` | Docker's response formats and query filters |

mod container;
mod departures;
mod filters;
pub mod json;
mod labels;
mod network;
#[cfg(test)]
mod tests;
mod view;

pub use container::{Attachment, Container, Description, Placement};
pub use departures::{Departures, Forward};
pub use filters::Filters;
pub(crate) use labels::{served_rules, wanted_proxy};
pub use network::LocalNetwork;
pub use view::{Conflict, View};
