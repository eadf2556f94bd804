//! Decodes table rows into indexed records for the planner and the API. Each module uses only the modules
//! before it.
//!
//! | module | contents |
//! | --- | --- |
//! | `holder` | rows with their owners, and the precedence of endpoints |
//! | `rows` | the decoder, and the records of each network |
//! | `survivors` | the endpoints of failed nodes that stay in service |
//! | `away` | the pinned addresses of hosts that are away |
//! | `conflicts` | conflicts over names, ports and numbers |
//! | `catalog` | all networks |
//! | `services` | all services |
//! | `backends` | backend lists, and the messages that exchange them |
//! | `request` | conversion of a network creation request to a record |
//! | `external` | the encoding of external drivers' networks |
//! | `host_nets` | the host's unmanaged networks and routes |
//! | `own_networks` | creation of host-local networks |
//! | `cache` | the incrementally updated cache of all records |

pub mod away;
pub mod backends;
pub mod cache;
pub mod catalog;
pub mod conflicts;
pub mod external;
mod holder;
pub mod host_nets;
pub mod own_networks;
pub mod request;
mod rows;
pub mod services;
pub mod survivors;

pub use holder::{Holder, Row};
pub(crate) use holder::{Precedence, precedence};
pub use rows::{OwnedRow, RowChange, Rows, Tables};
