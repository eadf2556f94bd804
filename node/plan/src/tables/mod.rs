//! Rows of the tables, decoded into records. Each module uses only those before it.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `holder` | rows with their owners, and the precedence of endpoints |
//! | `rows` | the decoder, and the records of each network |
//! | `claims` | names, ports and numbers that only one row can have |
//! | `catalog` | all networks |
//! | `services` | all services |
//! | `backends` | the backends of a service, as nodes tell each other |
//! | `request` | from a request for a network to its record |
//! | `external` | the same for networks whose driver is a program |
//! | `host_nets` | the subnets that a host is on by itself |
//! | `own_networks` | networks of one host alone |
//! | `cache` | all of that, kept up row by row |

pub mod backends;
pub mod cache;
pub mod catalog;
pub mod claims;
pub mod external;
mod holder;
pub mod host_nets;
pub mod own_networks;
pub mod request;
mod rows;
pub mod services;

pub use holder::{Holder, Row};
pub(crate) use holder::{Precedence, precedence};
pub use rows::{OwnedRow, RowChange, Rows, Tables};
