//! Address, subnet and VNI allocation (IPAM) without a quorum. Each module uses only the modules before it.
//!
//! | module | contents |
//! | --- | --- |
//! | `ring` | the ranges of one space, and their holders |
//! | `spaces` | the mapping of addresses, subnets and VNIs to numbers |
//! | `usage` | usage statistics and warnings |
//! | `used` | the numbers that the rows of a table use |
//! | `releases` | the addresses that a host has released, which outlast its restarts |
//! | `allocator` | all rings of a node, as one state machine |

pub mod allocator;
pub mod releases;
pub mod ring;
pub mod spaces;
pub mod usage;
pub mod used;
