//! Computes the desired state of a host from the replicated tables, without I/O. `planner` is the entry
//! point. Each module uses only the modules above it in this table.
//!
//! | module | purpose |
//! | --- | --- |
//! | `links` | namespaces, links and their entries |
//! | `redirects` | the gateway address, multicast and published ports in Docker containers |
//! | `tunnels` | tunnel source and destination addresses |
//! | `reach` | the host addresses on which a service's port is open |
//! | `lb` | the backends of virtual addresses |
//! | `firewall` | the packet filter |
//! | `host_rules` | the subnets and interfaces that the user's own rules name |
//! | `policy` | routing rules |
//! | `publish` | published ports |
//! | `host_ports` | service ports in `host` mode |
//! | `desired` | the complete desired kernel state |
//! | `reconcile` | the actions from the observed to the desired state |
//! | `ipsec` | keys of encrypted overlays |
//! | `paths` | tests of the tunnels to other hosts |
//! | `overlay` | the overlay driver |
//! | `bridge` | the bridge driver |
//! | `routed` | overlays whose traffic the hosts route |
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
pub mod host_rules;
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
pub mod reach;
pub mod reconcile;
pub mod redirects;
pub mod routed;
pub mod tunnels;
