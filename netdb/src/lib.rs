//! Re-exports `netdb-embedded`, so that path and git dependencies on `netdb` keep compiling. The name `netdb` on
//! crates.io belongs to an unrelated crate.
//!
//! The version of this package must stay 0.1, because such a dependency can also specify `version = "0.1"`.

pub use embedded::*;
