//! Address, subnet and VNI allocation, without a quorum. Each module uses only those before it.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `ring` | the ranges of one space, and the node that holds each |
//! | `spaces` | the spaces that there are |
//! | `usage` | how full a space is |
//! | `used` | the numbers that the rows of a table use |
//! | `allocator` | all rings of a node, as one state machine |

pub mod allocator;
pub mod ring;
pub mod spaces;
pub mod usage;
pub mod used;
