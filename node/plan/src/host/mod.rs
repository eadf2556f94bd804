//! The desired state of a host. Each module uses only those before it.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `links` | namespaces, links and their entries |
//! | `tunnels` | the ends of a host's tunnels |
//! | `lb` | the backends of virtual addresses |
//! | `firewall` | the packet filter |
//! | `policy` | routing rules |
//! | `publish` | published ports |
//! | `host_ports` | ports of services on the hosts of their backends |
//! | `desired` | everything that is wanted of a kernel |
//! | `reconcile` | the steps from what a kernel has to that |
//! | `ipsec` | keys of encrypted overlays |
//! | `paths` | tests of the tunnels to other hosts |
//! | `overlay` | the overlay driver |
//! | `bridge` | the bridge driver |
//! | `macvlan` | the macvlan driver |
//! | `mesh` | the routing mesh |
//! | `dns` | names of endpoints and services |
//! | `planner` | the plan of a host, from the tables and its endpoints |

pub mod bridge;
pub mod checksum;
pub mod desired;
pub mod dns;
pub mod firewall;
pub mod host_ports;
pub mod ipsec;
pub mod lb;
pub mod links;
pub mod macvlan;
pub mod mesh;
pub mod overlay;
pub mod paths;
pub mod planner;
pub mod policy;
pub mod publish;
pub mod reconcile;
pub mod tunnels;
