//! Checks that the modules of a crate have no dependency cycles.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    source,
    tree::{files, none},
};

/// The folders whose modules are checked.
const FOLDERS: &[&str] = &[
    "netdb/core/src/",
    "node/src/",
    "node/plan/src/",
    "node/plan/src/host/",
    "node/plan/src/numbers/",
    "node/plan/src/tables/",
];

type Uses = BTreeMap<String, BTreeSet<String>>;

#[test]
fn modules_have_no_dependency_cycles() {
    let mut faults = Vec::new();
    for folder in FOLDERS {
        let names = Vec::from_iter(circle(uses_in(folder))).join(", ");
        if !names.is_empty() {
            faults.push(format!("in {folder} these modules use each other in a circle: {names}"));
        }
    }
    none(&faults);
}

/// For each module in a folder, the other modules there that it uses.
fn uses_in(folder: &str) -> Uses {
    let parent = folder.split_once("src/").map_or("", |(_, parent)| parent).replace('/', "::");
    let mut uses = Uses::new();
    for file in files(&["rs"]) {
        let Some(module) = file.path.strip_prefix(folder).map(module_of) else { continue };
        if matches!(module, "lib" | "main" | "mod") {
            continue;
        }
        let code = if file.is_test() { String::new() } else { source::code(&file.text) };
        let paths = used(&source::without_tests(&code));
        let inside = paths.iter().filter_map(|path| path.strip_prefix(&parent));
        uses.entry(module.to_owned()).or_default().extend(inside.map(word));
    }
    let modules: BTreeSet<String> = uses.keys().cloned().collect();
    for (module, of) in &mut uses {
        of.retain(|used| used != module && modules.contains(used));
    }
    assert!(uses.values().any(|of| !of.is_empty()), "nothing was read in {folder}");
    uses
}

/// The module of the crate that a file belongs to.
fn module_of(path: &str) -> &str {
    path.split(['/', '.']).next().unwrap_or(path)
}

/// The paths that follow `crate::` in a source text, with brace groups expanded.
fn used(text: &str) -> BTreeSet<String> {
    text.split("crate::").skip(1).flat_map(paths).collect()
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
    assert_eq!(used(text), ["a::b", "a::c", "d", "e::f"].map(str::to_owned).into());
    let uses = |all: &[(&str, &str)]| -> Uses {
        let of = |to: &str| to.split_whitespace().map(str::to_owned).collect();
        all.iter().map(|(from, to)| ((*from).to_owned(), of(to))).collect()
    };
    assert_eq!(circle(uses(&[("a", "b"), ("b", "c"), ("c", "")])), BTreeSet::new());
    let found = circle(uses(&[("a", "b"), ("b", "c"), ("c", "b"), ("d", "")]));
    assert_eq!(found, ["a", "b", "c"].map(str::to_owned).into());
}
