//! Load balancing: derives the backends of each virtual address from the service and endpoint rows.
//!
//! A virtual address has *slots*, and each new connection goes to a random slot. A backend gets slots in
//! proportion to its weight, and the `firewall` module turns slots into rules. Updates are incremental: the
//! cost of adding or removing a backend depends only on the size of its service.
//!
//! | module | purpose |
//! | --- | --- |
//! | `balance` | the virtual addresses of one network, cheap to clone and compare |
//! | `chosen` | the eligibility of backends for new connections |
//! | `remembered` | remote backends recovered from the kernel after a restart |
//! | `slots` | the conversion of weights to slots |
//! | `state` | the virtual addresses of all networks, updated row by row |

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
