//! Tells Cargo that the build dependencies are intended. They only select features, as `Cargo.toml` explains.

use syn as _;
use syn2 as _;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
