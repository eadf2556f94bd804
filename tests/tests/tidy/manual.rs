//! Checks that readers can find every page of the manual, and that the pages use the glossary's terms.

use crate::tree::{self, files, root};

const INDEX: &str = "docs/README.md";
/// The directory in which the package installs `docs/`.
const INSTALLED: &str = "/usr/share/doc/netnode/";
/// Phrases to avoid, each with its replacement.
const PHRASES: &[(&str, &str)] = &[
    ("all the same", "anyway"),
    ("anew", "again"),
    ("as a rule", "usually"),
    ("for good", "permanently"),
    ("heir", "successor"),
    ("mend", "fix"),
    ("mends", "fixes"),
    ("obeys", "trusts"),
    ("patience", "timeout"),
];

#[test]
fn the_documentation_index_links_to_every_page() {
    let pages = files(&["md"]);
    let index = &pages.iter().find(|page| page.path == INDEX).expect("the index is missing").text;
    let paths = pages.iter().filter(|page| page.path != INDEX);
    let paths = paths.filter_map(|page| page.path.strip_prefix("docs/"));
    let missing = paths.filter(|path| !index.contains(&format!("]({path})")));
    tree::none(&missing.map(|path| format!("add {path} to {INDEX}")).collect::<Vec<_>>());
}

#[test]
fn documentation_paths_mentioned_in_rust_sources_exist() {
    let mut offences = Vec::new();
    for file in files(&["rs"]) {
        for rest in file.text.split(INSTALLED).skip(1).filter(|rest| rest.starts_with("docs/")) {
            let is_in_path = |letter: &char| letter.is_alphanumeric() || "/-.".contains(*letter);
            let path: String = rest.chars().take_while(is_in_path).collect();
            if !root().join(path.trim_end_matches('.')).exists() {
                offences.push(format!("{}: {path} does not exist", file.path));
            }
        }
    }
    tree::none(&offences);
}

/// Some pages are generated from help texts, settings, metrics and the API, so checking the pages also checks the
/// wording of those sources.
#[test]
fn docs_contain_no_banned_phrases() {
    let mut offences = Vec::new();
    for page in files(&["md", "json"]).iter().filter(|page| page.path.starts_with("docs/")) {
        let text = page.text.to_lowercase();
        let words =
            text.split(|letter: char| !letter.is_alphanumeric() && !"_`\"".contains(letter));
        let text = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
        for (phrase, replacement) in PHRASES {
            if text.contains(&format!(" {phrase} ")) {
                offences.push(format!("{}: replace `{phrase}` with `{replacement}`", page.path));
            }
        }
    }
    tree::none(&offences);
}
