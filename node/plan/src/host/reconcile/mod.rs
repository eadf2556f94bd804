//! From what is wanted and what a kernel has to the steps between, and a model of a kernel that takes them.

mod action;
mod announce;
mod diff;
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
