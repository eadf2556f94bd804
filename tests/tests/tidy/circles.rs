//! Checks that the modules of each crate have no dependency cycles.
//!
//! The check follows paths that start with `crate::` or `super::`, and names that the parent module re-exports. It
//! ignores tests, and can't see method calls, glob imports or renamed re-exports.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    directions::Workspace,
    source,
    tree::{File, files, none},
};

/// The folders whose modules are checked in addition to the top-level modules of every crate.
const SUBFOLDERS: &[&str] = &[
    "node/docker/src/containers/",
    "node/docker/src/networks/",
    "node/docker/src/services/",
    "node/plan/src/host/",
    "node/plan/src/numbers/",
    "node/plan/src/tables/",
];

type Uses = BTreeMap<String, BTreeSet<String>>;

#[test]
fn modules_have_no_dependency_cycles() {
    let files = files(&["rs"]);
    let crates = Workspace::read().folders().into_keys().map(|folder| format!("{folder}/src/"));
    let mut faults = Vec::new();
    for folder in crates.chain(SUBFOLDERS.iter().map(|folder| (*folder).to_owned())) {
        let uses = uses_in(&folder, &files);
        // A small crate may have no dependencies between its modules, but a listed folder must have some.
        if SUBFOLDERS.contains(&folder.as_str()) && uses.values().all(BTreeSet::is_empty) {
            faults.push(format!("nothing was read in {folder}"));
        }
        let names = Vec::from_iter(circle(uses)).join(", ");
        if !names.is_empty() {
            faults.push(format!("in {folder} these modules use each other in a circle: {names}"));
        }
    }
    none(&faults);
}

/// For each module in a folder, the other modules there that it uses.
fn uses_in(folder: &str, files: &[File]) -> Uses {
    let (package, subfolder) = folder.split_once("src/").unwrap();
    let (sources, parent) = (format!("{package}src/"), subfolder.replace('/', "::"));
    let (mut uses, mut exporters) = (Uses::new(), BTreeMap::new());
    for file in files {
        let Some(module) = file.path.strip_prefix(&sources).map(module_of) else { continue };
        let Some(inside) = module.strip_prefix(&parent) else { continue };
        // `File::is_test` would also skip the whole crate in `tests/`.
        if module.split("::").any(|name| name == "tests") {
            continue;
        }
        let code = source::without_tests(&source::code(&file.text));
        if inside.is_empty() {
            exporters.extend(imports(&code, &parent));
        } else {
            let paths = used(&code, &module);
            let siblings = paths.iter().filter_map(|path| path.strip_prefix(&parent));
            uses.entry(word(inside)).or_default().extend(siblings.map(word));
        }
    }
    let modules: BTreeSet<String> = uses.keys().cloned().collect();
    for (module, of) in &mut uses {
        let owners = of
            .iter()
            .filter_map(|name| modules.get(name).or_else(|| modules.get(exporters.get(name)?)));
        *of = owners.filter(|owner| *owner != module).cloned().collect();
    }
    uses
}

/// The module of a file below `src/`, with `::` after each name. The crate root is the empty string.
fn module_of(path: &str) -> String {
    match path.trim_end_matches(".rs") {
        "lib" | "main" => String::new(),
        path => format!("{}::", path.trim_end_matches("/mod").replace('/', "::")),
    }
}

/// The names that the `use` declarations of `module` import, each with the first name in its path below `module`.
fn imports(text: &str, module: &str) -> Vec<(String, String)> {
    let absolute = format!("crate::{module}");
    let import = |path: String| {
        let path = path.trim_start_matches("self::").trim_start_matches(&absolute);
        let (_, name) = path.rsplit_once("::")?;
        // A trailing comma in a brace group yields an empty name.
        (!name.is_empty()).then(|| (name.to_owned(), word(path)))
    };
    text.split("use ").skip(1).flat_map(paths).filter_map(import).collect()
}

/// The `crate::` and `super::` paths in the source text of `module`, relative to the crate root.
fn used(text: &str, module: &str) -> BTreeSet<String> {
    let relative = text.match_indices("super::").filter(|(at, _)| !text[..*at].ends_with("::"));
    let relative = relative.flat_map(|(at, _)| paths(&text[at..])).map(|path| {
        let mut names: Vec<&str> = module.split_terminator("::").collect();
        for name in path.split("::") {
            if name == "super" {
                names.pop();
            } else {
                names.push(name);
            }
        }
        names.join("::")
    });
    text.split("crate::").skip(1).flat_map(paths).chain(relative).collect()
}

/// Expands the `use` tree at the start of `text` into its paths.
fn paths(text: &str) -> Vec<String> {
    if let Some(list) = text.strip_prefix('{') {
        return listed(list).iter().flat_map(|item| paths(item.trim_start())).collect();
    }
    let first = word(text);
    match text.strip_prefix(&format!("{first}::")) {
        Some(rest) => paths(rest).iter().map(|rest| format!("{first}::{rest}")).collect(),
        None => vec![first],
    }
}

/// Splits a brace group into its items, up to the closing brace.
fn listed(list: &str) -> Vec<String> {
    let (mut depth, mut items, mut item) = (0_usize, Vec::new(), String::new());
    for letter in list.chars() {
        match letter {
            '}' if depth == 0 => break,
            ',' if depth == 0 => items.push(std::mem::take(&mut item)),
            _ => item.push(letter),
        }
        depth = match letter {
            '{' => depth + 1,
            '}' => depth.saturating_sub(1),
            _ => depth,
        };
    }
    items.push(item);
    items
}

fn word(text: &str) -> String {
    text.chars().take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect()
}

/// Repeatedly removes modules without dependencies. The remaining modules are in a cycle or depend on one.
fn circle(mut uses: Uses) -> BTreeSet<String> {
    loop {
        let free: Vec<String> =
            uses.iter().filter(|(_, of)| of.is_empty()).map(|(name, _)| name.clone()).collect();
        if free.is_empty() {
            return uses.into_keys().collect();
        }
        for name in free {
            uses.remove(&name);
            for of in uses.values_mut() {
                of.remove(&name);
            }
        }
    }
}

#[test]
fn module_uses_are_parsed_and_cycles_detected() {
    let text = "use crate::{a::{b, c}, d}; let x = crate::e::f();";
    assert_eq!(used(text, "m::"), ["a::b", "a::c", "d", "e::f"].map(str::to_owned).into());
    let uses = |all: &[(&str, &str)]| -> Uses {
        let of = |to: &str| to.split_whitespace().map(str::to_owned).collect();
        all.iter().map(|(from, to)| ((*from).to_owned(), of(to))).collect()
    };
    assert_eq!(circle(uses(&[("a", "b"), ("b", "c"), ("c", "")])), BTreeSet::new());
    let found = circle(uses(&[("a", "b"), ("b", "c"), ("c", "b"), ("d", "")]));
    assert_eq!(found, ["a", "b", "c"].map(str::to_owned).into());
}

#[test]
fn relative_paths_and_re_exports_count_but_tests_do_not() {
    let files = [
        ("lib.rs", "pub use crate::{c::C}; pub use d::{D,}; use std::fmt;"),
        ("a.rs", "use super::b::B; use crate::{C, fmt,};"),
        ("b/mod.rs", "#[cfg(test)]\nmod tests { use crate::a; }"),
        ("b/tests.rs", "use crate::a;"),
        ("b/x.rs", "use super::{c, y}; fn f(_: super::super::D) {}"),
        ("b/y.rs", ""),
        ("c.rs", "// crate::a"),
        ("d.rs", ""),
    ]
    .map(|(path, text)| File { path: format!("tests/src/{path}"), text: text.to_owned() });
    let edges = |folder| -> Vec<String> {
        let uses = uses_in(folder, &files);
        uses.iter().flat_map(|(from, of)| of.iter().map(move |to| format!("{from}>{to}"))).collect()
    };
    assert_eq!(edges("tests/src/"), ["a>b", "a>c", "b>d"]);
    assert_eq!(edges("tests/src/b/"), ["x>y"]);
}
