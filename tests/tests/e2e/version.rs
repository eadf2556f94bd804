//! `--version` identifies the build.

use std::{path::Path, process::Command};

use netdb_tests::binaries::Binaries;

#[test]
fn the_version_of_netnode_and_netdbctl_names_a_commit_of_this_repository() {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.git");
    let Binaries { netnode, netdbctl } = Binaries::find().unwrap();
    for (name, program) in [("netnode", netnode), ("netdbctl", netdbctl)] {
        let output = Command::new(program).arg("--version").output().unwrap();
        let line = String::from_utf8(output.stdout).unwrap();
        let rest =
            line.strip_prefix(&format!("{name} {}", env!("CARGO_PKG_VERSION"))).expect(&line);
        let commit = rest.trim().trim_matches(['(', ')']);
        if repository.exists() {
            // Only check that the commit exists, because HEAD may have moved since the build.
            let kind = Command::new("git").args(["cat-file", "-t", commit]).output().unwrap();
            assert_eq!(kind.stdout, b"commit\n", "{line}");
        } else {
            assert_eq!(commit, "");
        }
    }
}
