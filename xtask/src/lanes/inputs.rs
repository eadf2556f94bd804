//! Names the groups of files that lanes declare as their inputs.
//!
//! A file that is in no group, such as `Cargo.lock` or the code of xtask and of the test harness, is an input of every
//! lane. A missing group therefore only costs time, but a lane must never omit a group that it reads.

/// A part of the repository that can change the result of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Input {
    /// The files that match these git pathspecs. `*` also matches `/`, and `:!` excludes files.
    Files(&'static [&'static str]),
    /// The commit that is checked out.
    LastCommit,
}

/// The sources of the libraries and programs, without their test files.
pub(crate) const PROGRAMS: Input =
    Input::Files(&["gossip", "netdb", "node", "docs/openapi.json", ":!*/tests/*", ":!*/tests.rs"]);
pub(crate) const SIMULATOR: Input = Input::Files(&["sim", "docs/images/*.svg"]);
pub(crate) const FUZZ_TARGETS: Input = Input::Files(&["fuzz"]);
pub(crate) const DAEMON_TESTS: Input = Input::Files(&["node/tests/daemon", "netdb/embedded/tests"]);
pub(crate) const DATAPLANE_TESTS: Input =
    Input::Files(&["node/tests/dataplane", "node/tunnel/tests", "docs/guides/publish-service.md"]);
pub(crate) const END_TO_END_TESTS: Input = Input::Files(&[
    "tests/tests/e2e",
    "README.md",
    "docs/getting-started.md",
    "docs/guides",
    "docs/reference/hosts.md",
    "docs/reference/metrics.md",
]);
pub(crate) const ENGINE_TESTS: Input = Input::Files(&[
    "tests/tests/engines",
    "README.md",
    "docs/getting-started.md",
    "docs/guides",
    "docs/reference/bridge-differences.md",
    "docs/reference/security.md",
]);
pub(crate) const KUBERNETES_TESTS: Input = Input::Files(&["tests/tests/kubernetes", "docs/guides"]);
pub(crate) const UPGRADE_TESTS: Input = Input::Files(&["tests/tests/upgrade"]);
pub(crate) const MANUAL: Input =
    Input::Files(&["docs", "README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"]);
/// The unit tests that have their own files, the tidy test and the benchmarks.
pub(crate) const OTHER_TESTS: Input = Input::Files(&[
    "gossip/*/tests.rs",
    "gossip/*/tests/*",
    "netdb/*/tests.rs",
    "netdb/core/*/tests/*",
    "node/*/tests.rs",
    "node/*/tests/*",
    "tests/tests/tidy",
    "xtask/bench",
    "xtask/micro",
]);

/// All groups, for a lane that reads the whole tree.
pub(crate) const WHOLE_TREE: &[Input] = &[
    PROGRAMS,
    SIMULATOR,
    FUZZ_TARGETS,
    DAEMON_TESTS,
    DATAPLANE_TESTS,
    END_TO_END_TESTS,
    ENGINE_TESTS,
    KUBERNETES_TESTS,
    UPGRADE_TESTS,
    MANUAL,
    OTHER_TESTS,
];

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::PathBuf};

    use netdb_tests::skips::left_out;

    use super::*;
    use crate::{
        lanes::{ALL, record::list_files},
        shell::root,
    };

    fn files(inputs: &[Input]) -> BTreeSet<PathBuf> {
        let pathspecs = inputs.iter().filter_map(|input| match input {
            Input::Files(pathspecs) => Some(pathspecs),
            Input::LastCommit => None,
        });
        pathspecs.flat_map(|it| list_files(root(), it).unwrap()).collect()
    }

    fn is_repository(test: &str) -> bool {
        let has_git = root().join(".git").exists();
        if !has_git {
            left_out(test, "the tree is not a git repository");
        }
        has_git
    }

    #[test]
    fn every_declared_path_exists_and_belongs_to_the_whole_tree() {
        if !is_repository("every_declared_path_exists_and_belongs_to_the_whole_tree") {
            return;
        }
        let whole_tree = files(WHOLE_TREE);
        for lane in ALL {
            assert!(files(lane.inputs).is_subset(&whole_tree), "{}", lane.name);
        }
        for input in WHOLE_TREE {
            let Input::Files(pathspecs) = input else { continue };
            for pathspec in pathspecs.iter().filter(|it| !it.starts_with(":!")) {
                assert!(!list_files(root(), &[pathspec]).unwrap().is_empty(), "{pathspec}");
            }
        }
    }

    #[test]
    fn a_page_that_a_test_reads_is_in_the_group_of_that_test() {
        if !is_repository("a_page_that_a_test_reads_is_in_the_group_of_that_test") {
            return;
        }
        let pages = list_files(root(), &["docs/*.md", "README.md"]).unwrap();
        let groups = [
            DAEMON_TESTS,
            DATAPLANE_TESTS,
            END_TO_END_TESTS,
            ENGINE_TESTS,
            KUBERNETES_TESTS,
            UPGRADE_TESTS,
        ];
        for group in groups.map(|group| files(&[group])) {
            for source in group.iter().filter(|it| it.extension().is_some_and(|it| it == "rs")) {
                let code = fs::read_to_string(root().join(source)).unwrap_or_default();
                for page in pages.difference(&group).map(|page| page.to_str().unwrap()) {
                    // Tests name a page by its path, or by a short name such as `guides/compose`.
                    let short = page.trim_start_matches("docs/").trim_end_matches(".md");
                    let is_read = code.contains(&format!("{page}\""))
                        || code.contains(&format!("page(\"{short}\""));
                    assert!(!is_read, "{} reads {page}: add it to its group", source.display());
                }
            }
        }
    }
}
