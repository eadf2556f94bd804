//! Finds the causes of connectivity problems.

pub(crate) mod doctor;
pub(crate) mod duplicates;
