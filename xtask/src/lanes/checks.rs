//! The lanes that check the tree without running it: format, lints and dependencies.

use std::{fs, process::Command, time::Duration};

use netdb_tests::markdown::code_blocks;

use super::{
    Lane, Size, Verdict, fuzz, inputs,
    prebuild::{LANE_LIMIT, checks_dir},
};
use crate::{
    advisories,
    shell::{cargo, root, target_dir},
    tools,
};

pub(super) const FORMAT: Lane = Lane {
    name: "format",
    size: Size::Ci,
    about: "rustfmt agrees with every file",
    inputs: inputs::WHOLE_TREE,
    limit: Duration::from_mins(5),
    run: |shell| {
        tools::component(shell, "rustfmt", "fmt")?;
        shell.run(&mut cargo(["fmt", "--all", "--check"]))?;
        Ok(Verdict::Passed)
    },
};

pub(super) const SNIPPETS: Lane = Lane {
    name: "snippets",
    size: Size::Ci,
    about: "shellcheck, ruff and mypy accept the code in the tables guide, and three scripts",
    inputs: &[inputs::PROGRAMS, inputs::MANUAL],
    limit: Duration::from_mins(5),
    run: |shell| {
        let bin = tools::linters(shell)?;
        let page = fs::read_to_string(root().join("docs/guides/tables.md"))?;
        let [bash, python] = ["tables.sh", "tables.py"].map(|name| target_dir().join(name));
        fs::write(&bash, code_blocks(&page, "bash").join("\n"))?;
        fs::write(&python, code_blocks(&page, "python").join("\n"))?;
        shell.run(Command::new("shellcheck").arg("--shell=bash").arg(&bash))?;
        let scripts = ["node/package/postinst", "tests/vm/patch-kernel"];
        shell.run(Command::new("shellcheck").args(scripts.map(|script| root().join(script))))?;
        let python = [python, root().join("netdb/embedded/benches/chitchat/compare")];
        shell.run(Command::new(bin.join("ruff")).args(["check", "--no-cache"]).args(&python))?;
        let options = ["--strict", "--python-version=3.10", "--cache-dir=/dev/null"];
        shell.run(Command::new(bin.join("mypy")).args(options).args(&python))?;
        Ok(Verdict::Passed)
    },
};

pub(super) const DENY: Lane = Lane {
    name: "deny",
    size: Size::Ci,
    about: "licences, advisories, duplicate versions and sources of dependencies",
    inputs: inputs::WHOLE_TREE,
    limit: Duration::from_mins(20),
    run: |shell| {
        tools::cargo_deny(shell)?;
        advisories::check(shell)?;
        Ok(Verdict::Passed)
    },
};

pub(super) const CLIPPY: Lane = Lane {
    name: "clippy",
    size: Size::Ci,
    about: "clippy has no warning, also for tests, benchmarks and fuzz targets",
    inputs: inputs::WHOLE_TREE,
    limit: LANE_LIMIT,
    run: |shell| {
        tools::component(shell, "clippy", "clippy")?;
        let mut clippy =
            cargo(["clippy", "--workspace", "--all-targets", "--features", fuzz::FEATURE]);
        // Point to a nonexistent libFuzzer library, which skips the build of libFuzzer's C++ sources. Clippy links
        // nothing, so the file need not exist.
        clippy.env("CUSTOM_LIBFUZZER_PATH", "/nonexistent/libfuzzer.a");
        clippy.arg("--target-dir").arg(checks_dir());
        shell.run(clippy.args(["--", "-D", "warnings"]))?;
        Ok(Verdict::Passed)
    },
};
