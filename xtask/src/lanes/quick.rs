//! Selects the Cargo targets that the quick lanes need, so that `cargo xtask test` builds nothing that only CI runs.
//!
//! The selection starts from all targets, so that a new test is never left out by accident.

use std::sync::OnceLock;

use anyhow::Result;

use crate::{
    shell::{Shell, cargo},
    targets,
};

/// The tests and programs that only the lanes of CI or of a long run use.
const DEFERRED: [&str; 5] = ["e2e", "engines", "kubernetes", "upgrade", "xtask-bench"];
/// The only package whose tests start its examples.
const TESTED_EXAMPLES: &str = "netdb-embedded";

/// Cargo's options for the selected targets.
pub(super) struct Selection {
    tests: Vec<String>,
    pub(super) examples: Vec<String>,
}

/// Builds what the quick lanes need, and returns the options that select their tests.
pub(super) fn build(shell: &Shell) -> Result<&'static [String]> {
    // Build once for all lanes, because Cargo lists every test program each time.
    static BUILT: OnceLock<Vec<String>> = OnceLock::new();
    if let Some(tests) = BUILT.get() {
        return Ok(tests);
    }
    let Selection { tests, examples } = select()?;
    shell.run(cargo(["test", "--workspace", "--no-run"]).args(&tests))?;
    shell.build_nodes()?;
    shell.run(cargo(["build", "--workspace"]).args(examples))?;
    Ok(BUILT.get_or_init(|| tests))
}

pub(super) fn select() -> Result<Selection> {
    let (mut tests, mut examples) = (vec!["--lib".to_owned()], Vec::new());
    for target in targets::all()? {
        let name = target.name.as_str();
        match target.kind() {
            kind @ ("bin" | "test") if target.is_tested && !DEFERRED.contains(&name) => {
                tests.push(format!("--{kind}={name}"));
            }
            "example" if target.package == TESTED_EXAMPLES => {
                examples.push(format!("--example={name}"));
            }
            _ => {}
        }
    }
    Ok(Selection { tests, examples })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quick_run_builds_no_benchmark_unused_example_or_test_of_another_lane() {
        let Selection { tests, examples } = select().unwrap();
        let has = |option: &str| tests.iter().chain(&examples).any(|it| it == option);
        for needed in ["--lib", "--test=daemon", "--bin=netnode-cni", "--example=presence"] {
            assert!(has(needed), "{needed}");
        }
        for unused in ["--test=engines", "--bin=xtask-bench", "--example=balance", "--bin=packet"] {
            assert!(!has(unused), "{unused}");
        }
    }
}
