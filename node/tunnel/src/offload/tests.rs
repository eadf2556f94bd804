//! Tests of splitting and merging.
