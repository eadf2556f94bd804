//! Drivers turn rows of tables into the desired state of the kernel, and apply it.
//!
//! | module | what it owns |
//! | --- | --- |
//! | `filters` | packet filters of sandboxes, which are only read after another program changed them |
//! | `firewall` | tests whether other firewalls accept the packets of other hosts |
//! | `ipsec` | keys with the other hosts of encrypted overlays |
//! | `paths` | tests whether packets get to other hosts and back |
//! | [`reconcile`] | one comparison with the kernel, the same for every driver: read, plan, apply, read again |
//! | [`reconciler`] | the loop that compares after every change, and periodically |
//! | `view` | the present state of the kernel, read or known from earlier reads and changes |
//!
//! A driver's pure half has its name in `netnode_plan`: rows in, [`Desired`](netnode_plan::host::desired::Desired) or its
//! links out. The desired states of all networks are merged, so that one comparison serves all.

mod filters;
pub(crate) mod firewall;
pub(crate) mod ipsec;
pub(crate) mod paths;
pub mod reconcile;
pub mod reconciler;
mod view;
