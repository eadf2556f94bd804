//! Load balancing: which backend gets a connection to a virtual address, by the rows of services and endpoints.
//!
//! A virtual address has *slots*, and each new connection goes to a random one. A backend has slots in proportion to its
//! weight. The module `firewall` makes rules of them. They are kept up row by row: one backend more or less costs what
//! its service has, however many others there are.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `balance` | the virtual addresses of one network, cheap to copy and to compare |
//! | `chosen` | which backends get new connections, and why the others don't |
//! | `remembered` | backends of other nodes from before a start |
//! | `slots` | the number of slots for each weight |
//! | `state` | the virtual addresses of all networks, kept up with the rows |

mod balance;
mod chosen;
mod remembered;
pub(crate) mod slots;
mod state;
#[cfg(test)]
mod tests;

pub use balance::{Balance, Kept, Moved, Spread};
pub use chosen::{Choice, Idle, kept};
pub use remembered::Remembered;
pub use slots::MAX_EXACT;
pub use state::{Balances, Explained, Share};
