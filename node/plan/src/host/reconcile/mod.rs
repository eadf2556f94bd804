//! Compares the desired and observed kernel state, and lists the actions for the daemon to apply. [`Model`]
//! simulates the effect of those actions.

mod action;
mod announce;
mod container;
mod diff;
mod entries;
mod filters;
mod fresh;
mod model;
mod part;
#[cfg(test)]
mod tests;

pub use action::{Action, LinkChange};
pub use announce::{ArpForm, Neighbour, frame};
pub use diff::{Obstacle, Plan, plan};
pub use filters::plan_filters;
pub use model::Model;
pub use part::Part;
