//! The command line of `netnode`, and the files that are generated from it.

pub(crate) mod args;
pub(crate) mod generated;
