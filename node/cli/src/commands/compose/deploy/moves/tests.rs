//! Tests the decisions of a move.
