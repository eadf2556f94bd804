//! `cargo xtask api`: lists every public item of the libraries, as in `docs/api.txt`.
//!
//! It reads rustdoc's JSON output, whose format is unstable, so a new compiler may need another version of
//! `public-api`. The command must never update `docs/api.txt` itself, because a developer has to review and explain
//! each API change.

mod exhaustive;

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs,
    path::Path,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;

use super::{Lane, Size, Verdict, inputs, prebuild::checks_dir, upgrade::LATEST_RELEASE};
use crate::shell::{Shell, cargo, output, root};

/// The CI lane that checks the documentation and the public API.
pub(crate) const LANE: Lane = Lane {
    name: "api",
    size: Size::Ci,
    about: "the documentation builds without a warning, and the public API is compatible with the last release",
    inputs: inputs::WHOLE_TREE,
    limit: LIMIT,
    run: |shell| check(shell).map(|()| Verdict::Passed),
};

/// The libraries that programs use: `netdb`, and the crates whose items it re-exports.
const LIBRARIES: [&str; 4] = ["netdb", "netdb-core", "netdb-gossip", "netdb-gossip-core"];
const LIST: &str = "docs/api.txt";
const HEAD: &str = "\
Everything public in the libraries. Written by `cargo xtask api > docs/api.txt`, checked by CI: a line that
goes or changes breaks somebody's program. Left out is what derives and blanket implementations add.
";
const EXHAUSTIVE: &str = "xtask/released-types.txt";
const EXHAUSTIVE_HEAD: &str = "\
# The exhaustive public types of the latest release, with their fields and variants. CI fails if one of them changes.
# Regenerate this file only for a release: `cargo xtask api --exhaustive > xtask/released-types.txt`.
";
const LIMIT: Duration = Duration::from_mins(20);

#[derive(Args)]
pub(crate) struct Options {
    /// List the exhaustive types instead, as xtask/released-types.txt does
    #[arg(long)]
    exhaustive: bool,
}

/// The public API of the libraries.
struct Api {
    items: String,
    exhaustive: BTreeSet<String>,
}

/// Prints the public items, or the exhaustive types.
pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let api = current(&Shell::new(LANE.name, Instant::now() + LIMIT, false).aside())?;
    if options.exhaustive {
        println!("{EXHAUSTIVE_HEAD}{}", Vec::from_iter(api.exhaustive).join("\n"));
    } else {
        print!("{}", api.items);
    }
    Ok(ExitCode::SUCCESS)
}

fn check(shell: &Shell) -> Result<()> {
    let file =
        |path| fs::read_to_string(root().join(path)).with_context(|| format!("reading {path}"));
    let (listed, api) = (file(LIST)?, current(shell)?);
    let released = file(EXHAUSTIVE)?;
    // Reject an empty list of exhaustive types, against which every API change would pass. A failed `cargo xtask api
    // --exhaustive > FILE` leaves such a file.
    ensure!(released.contains('{'), "{EXHAUSTIVE} lists no type: restore it with `git checkout`");
    let breaks = exhaustive::breaks(&released, &api.exhaustive);
    ensure!(
        breaks.is_empty(),
        "a released exhaustive type has changed, so programs that construct or match it no longer compile. Put the new \
         field or variant into a private or `#[non_exhaustive]` type.\n{}",
        breaks.join("\n")
    );
    check_released_items(&api.items)?;
    print!("{}", changes(&listed, &api.items));
    ensure!(
        listed == api.items,
        "{LIST} lists something else: if that is meant, `cargo xtask api > {LIST}`"
    );
    Ok(())
}

/// Checks that no item of the latest release is missing. Reads the list from that release's commit, so regenerating the
/// file can't hide a removal.
fn check_released_items(items: &str) -> Result<()> {
    let mut show = Command::new("git");
    show.args(["show", &format!("{LATEST_RELEASE}:{LIST}")]).current_dir(root());
    let released = output(&mut show)
        .context("reading the released API; in a shallow clone, run `git fetch --unshallow`")?;
    let changes = changes(&released, items);
    let gone: Vec<&str> = changes.lines().filter(|line| line.starts_with('-')).collect();
    ensure!(
        gone.is_empty(),
        "these items of release {LATEST_RELEASE} are missing:\n{}",
        gone.join("\n")
    );
    Ok(())
}

fn current(shell: &Shell) -> Result<Api> {
    // Rustdoc's lints don't depend on the output format, so this run checks the documentation of all packages too.
    let mut doc = cargo(["doc", "--no-deps", "--workspace"]);
    doc.arg("--target-dir").arg(checks_dir()).env("RUSTDOC", root().join("xtask/rustdoc-json"));
    shell.run(doc.env("RUSTDOCFLAGS", "-D warnings -Z unstable-options --output-format json"))?;
    let mut api = Api { items: HEAD.to_owned(), exhaustive: BTreeSet::new() };
    for library in LIBRARIES {
        let json = checks_dir().join("doc").join(library.replace('-', "_")).with_extension("json");
        let items =
            read(&json).with_context(|| format!("reading what rustdoc says of {library}"))?;
        write!(api.items, "\n# {library}\n\n{items}")?;
        api.exhaustive
            .extend(exhaustive::list(library, &serde_json::from_slice(&fs::read(json)?)?));
    }
    Ok(api)
}

fn read(json: &Path) -> Result<String> {
    let api = public_api::Builder::from_rustdoc_json(json)
        .omit_blanket_impls(true)
        .omit_auto_trait_impls(true)
        .omit_auto_derived_impls(true)
        .build()?;
    Ok(api.to_string())
}

/// Returns a diff of two API listings: removed lines prefixed with `-`, then added lines prefixed with `+`.
fn changes(before: &str, now: &str) -> String {
    let [before, now]: [BTreeSet<&str>; 2] = [before, now].map(|text| text.lines().collect());
    let gone = before.difference(&now).map(|line| format!("-{line}\n"));
    gone.chain(now.difference(&before).map(|line| format!("+{line}\n"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_api_diff_lists_removed_and_added_lines() {
        assert_eq!(changes("one\ntwo\nthree\n", "one\nthree\nfour\n"), "-two\n+four\n");
    }
}
