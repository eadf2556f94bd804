//! The text of `--version`, with the commit that a program is built from.
//!
//! Only a `main.rs` may call the macro, because each commit recompiles the calling crate. A build script would
//! recompile its whole package instead, including the library and the tests.

use std::{env, path::PathBuf, process::Command};

use proc_macro::{Literal, TokenStream};

/// Git's files that may change with `HEAD`, in addition to the file of the current branch.
const HEAD_FILES: [&str; 4] = ["HEAD", "logs/HEAD", "packed-refs", "reftable/tables.list"];

/// Expands to a `&'static str` such as `0.2.0 (220cd37a1b)`, or to `0.2.0` if git or the repository is missing.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let commit = git(&["rev-parse", "--short=10", "HEAD"]);
    let suffix = Literal::string(&commit.map_or_default(|commit| format!(" ({commit})")));
    let branch = git(&["symbolic-ref", "HEAD"]);
    let inputs: String =
        HEAD_FILES.into_iter().chain(branch.as_deref()).filter_map(depend_on).collect();
    let code = format!(r#"{{ {inputs} concat!(env!("CARGO_PKG_VERSION"), {suffix}) }}"#);
    code.parse().unwrap_or_default()
}

/// Returns code that makes Cargo watch one of git's files. The unused constant doesn't reach the binary.
fn depend_on(file: &str) -> Option<String> {
    let path = git(&["rev-parse", "--git-path", file])?;
    let code = format!("const _: &[u8] = include_bytes!({});", Literal::string(&path));
    PathBuf::from(path).is_file().then_some(code)
}

fn git(args: &[&str]) -> Option<String> {
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR")?);
    let workspace = package.ancestors().find(|directory| directory.join("Cargo.lock").is_file())?;
    // Git must not search further up: a source archive may be unpacked inside an unrelated repository.
    let output = Command::new("git").env("GIT_DIR", workspace.join(".git")).args(args).output();
    let output = output.ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim_end().to_owned())
}
