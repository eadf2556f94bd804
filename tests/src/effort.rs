//! Scales the size of tests: small in ordinary runs, large in long runs.

/// Returns `few` in an ordinary test run, and `many` in a long run (`cargo xtask test --long`, which sets
/// `$NETDB_LONG`).
pub fn few_or_many(few: usize, many: usize) -> usize {
    if std::env::var_os("NETDB_LONG").is_some() { many } else { few }
}
