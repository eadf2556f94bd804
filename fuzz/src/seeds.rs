//! Writes the seed corpora of the fuzz targets. The seeds are encoded again each time a target starts, so they always
//! match the current formats.
//!
//! This module must write only into the given directory.

use std::{env, fs, path::PathBuf};

/// The environment variable with the directory for seeds. Without it none are written.
const DIRECTORY: &str = "NETDB_FUZZ_SEEDS";

/// Writes the seeds of a target before the fuzzer reads its corpus.
///
/// # Panics
/// If they can't be written: otherwise a run without seeds would look like one with them.
pub fn plant(seeds: impl FnOnce() -> Vec<Vec<u8>>) {
    let Some(directory) = env::var_os(DIRECTORY).map(PathBuf::from) else { return };
    fs::create_dir_all(&directory).expect("the directory of the seeds");
    for (number, seed) in seeds().into_iter().enumerate() {
        fs::write(directory.join(format!("seed-{number:02}")), seed).expect("a seed");
    }
}
