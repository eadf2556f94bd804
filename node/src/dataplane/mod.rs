//! Plans the kernel state, applies it, and tests that the data plane works.
//!
//! | module | purpose |
//! | --- | --- |
//! | `access_overlay` | keeps ports off an overlay's bridge while its policy rules are missing |
//! | `filters` | a cache of each sandbox's nftables ruleset |
//! | `firewall` | tests whether third-party firewalls accept cluster traffic |
//! | `ipsec` | key exchange for encrypted overlays |
//! | `paths` | tests whether overlay packets reach other hosts and return |
//! | `planning` | the task that computes the desired state from the tables and local endpoints |
//! | [`reconcile`] | one reconciliation for all drivers: read, plan, apply, verify |
//! | [`reconciler`] | the loop that reconciles after every change, and periodically |
//! | [`rejections`] | keeps a feature whose rules the kernel rejects from blocking the others |
//! | `view` | a cache of the kernel's namespaces and links |
//!
//! The sans-IO half of each driver is in `netnode_plan`, and turns rows into a
//! [`Desired`](netnode_plan::host::desired::Desired) state. The states of all networks are merged, so that
//! one reconciliation covers them all.

mod access_overlay;
mod filters;
pub(crate) mod firewall;
mod host_filter;
pub(crate) mod ipsec;
pub(crate) mod paths;
pub(crate) mod planning;
pub mod reconcile;
pub mod reconciler;
pub mod rejections;
mod view;
