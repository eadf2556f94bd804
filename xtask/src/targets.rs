//! Lists the workspace's Cargo targets, and finds their tests in the source code without building them.
//!
//! The search relies on rustfmt's layout. It must find the same names as the compiler.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::shell::{cargo, output, root};

/// The macro of the engine tests, and the two tests that it generates in a module named by its first argument.
const ENGINE_MACRO: (&str, [&str; 2]) = ("on_old_and_new_docker!(", ["old", "new"]);

/// A library, program, integration test or example.
#[derive(Deserialize)]
pub(crate) struct Target {
    #[serde(skip)]
    pub(crate) package: String,
    pub(crate) name: String,
    kind: Vec<String>,
    /// Whether `cargo test` builds the target as a test.
    #[serde(rename = "test")]
    pub(crate) is_tested: bool,
    src_path: PathBuf,
}

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    targets: Vec<Target>,
}

pub(crate) fn all() -> Result<Vec<Target>> {
    let text = output(cargo(["metadata", "--no-deps", "--format-version=1"]).current_dir(root()))?;
    let Metadata { packages } = serde_json::from_str(&text).context("reading Cargo's metadata")?;
    let of_package = |Package { name, targets }| {
        targets.into_iter().map(move |target| Target { package: name.clone(), ..target })
    };
    Ok(packages.into_iter().flat_map(of_package).collect())
}

impl Target {
    /// Cargo's name for the kind of target, such as `lib`, `bin` or `test`.
    pub(crate) fn kind(&self) -> &str {
        self.kind.first().map_or("", String::as_str)
    }

    /// The full names of the target's tests, as in `module::test`.
    pub(crate) fn tests(&self) -> Vec<String> {
        let mut tests = Vec::new();
        find_tests(&self.src_path, self.src_path.parent().unwrap_or(root()), "", &mut tests);
        tests
    }
}

/// Adds the tests of a module and of its submodules, whose files are in `directory`.
fn find_tests(file: &Path, directory: &Path, prefix: &str, tests: &mut Vec<String>) {
    let code = fs::read_to_string(file).unwrap_or_default();
    // The inline modules around the current line, each with the line that closes it.
    let mut inline: Vec<(&str, String)> = Vec::new();
    let (mut is_test, mut module_path) = (false, None);
    for line in code.lines() {
        inline.pop_if(|(_, end)| end == line);
        let text = line.trim_start();
        let item = text.strip_prefix("pub").and_then(|it| Some(it.split_once(' ')?.1));
        let item = item.unwrap_or(text).trim_start_matches("async ");
        let full_name = |name: &str| {
            let modules: Vec<_> = inline.iter().map(|(module, _)| *module).chain([name]).collect();
            format!("{prefix}{}", modules.join("::"))
        };
        if text == "#[test]" || text.starts_with("#[tokio::test") {
            // A module that is named by a macro's argument is handled where the macro is called.
            is_test = !inline.iter().any(|(module, _)| module.starts_with('$'));
        } else if let Some(path) = text.strip_prefix("#[path = \"") {
            module_path = Some(file.with_file_name(path.trim_end_matches("\"]")));
        } else if let Some(function) = item.strip_prefix("fn ").filter(|_| is_test) {
            tests.push(full_name(identifier(function)));
            is_test = false;
        } else if let Some(arguments) = text.strip_prefix(ENGINE_MACRO.0) {
            let after = code.split_once(line).map_or("", |(_, after)| after);
            // rustfmt moves a long argument to the next line.
            let module =
                identifier(if arguments.is_empty() { after.trim_start() } else { arguments });
            tests.extend(ENGINE_MACRO.1.map(|test| full_name(&format!("{module}::{test}"))));
        } else if let Some(module) = item.strip_prefix("mod ") {
            if let Some(name) = module.strip_suffix(" {") {
                inline.push((name, format!("{}}}", " ".repeat(line.len() - text.len()))));
            } else if let Some(name) = module.strip_suffix(';') {
                let names = inline.iter().map(|(module, _)| *module).chain([name]);
                let directory = directory.join(names.collect::<PathBuf>());
                let files = [directory.with_extension("rs"), directory.join("mod.rs")];
                if let Some(file) =
                    module_path.take().into_iter().chain(files).find(|it| it.is_file())
                {
                    find_tests(&file, &directory, &format!("{}::", full_name(name)), tests);
                }
            }
        }
    }
}

/// The identifier at the start of `text`.
fn identifier(text: &str) -> &str {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').next().unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, env, process::Command};

    use super::*;

    fn tests_of(name: &str, kind: &str) -> BTreeSet<String> {
        let targets = all().unwrap();
        let target = targets.iter().find(|it| it.name == name && it.kind() == kind).unwrap();
        target.tests().into_iter().collect()
    }

    #[test]
    fn the_search_finds_the_same_tests_as_the_compiler() {
        let listed = output(Command::new(env::current_exe().unwrap()).arg("--list")).unwrap();
        let compiled = listed.lines().filter_map(|line| line.strip_suffix(": test"));
        assert_eq!(tests_of("xtask", "lib"), compiled.map(str::to_owned).collect());
    }

    #[test]
    fn the_search_finds_both_tests_that_the_engine_macro_generates() {
        let tests = tests_of("engines", "test");
        let modules = |suffix| tests.iter().filter_map(move |test| test.strip_suffix(suffix));
        assert!(modules("::old").count() > 0 && modules("::old").eq(modules("::new")));
        assert!(!tests.iter().any(|test| test.contains('$') || test.contains("::::")), "{tests:?}");
    }
}
