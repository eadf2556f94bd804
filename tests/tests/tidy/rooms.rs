//! Checks that the directory table in docs/architecture.md matches the tree.

use std::collections::BTreeMap;

use crate::{
    directions::Workspace,
    tree::{self, files, root, top_folders},
};

#[test]
fn the_architecture_directory_table_matches_the_workspace() {
    let page = files(&["md"]).into_iter().find(|file| file.path == "docs/architecture.md");
    let rooms = table(&page.expect("docs/architecture.md is gone").text);
    let packages = Workspace::read().folders();
    let mut offences = Vec::new();
    for (room, package) in &rooms {
        if !root().join(room).is_dir() {
            offences.push(format!("docs/architecture.md names `{room}/`, which is not there"));
        }
        if let Some(package) = package
            && packages.get(room) != Some(package)
        {
            offences
                .push(format!("docs/architecture.md: `{room}/` is not the package `{package}`"));
        }
    }
    for (folder, package) in &packages {
        if rooms.get(folder) != Some(&Some(package.clone())) {
            offences.push(format!(
                "docs/architecture.md lacks the row of `{folder}/`, package `{package}`"
            ));
        }
    }
    for folder in top_folders() {
        let within = |room: &String| room.split('/').next() == Some(&folder);
        if !rooms.keys().any(within) {
            offences.push(format!("docs/architecture.md lacks a row for `{folder}/`"));
        }
    }
    tree::none(&offences);
}

/// Parses rows of the form ``| `directory/` | `package` | … |`` into a map from directory to package. A directory need
/// not be a package.
fn table(page: &str) -> BTreeMap<String, Option<String>> {
    let quoted = |cell: &str| Some(cell.trim().strip_prefix('`')?.split_once('`')?.0.to_owned());
    page.lines()
        .filter_map(|line| {
            let mut cells = line.strip_prefix('|')?.split('|');
            let room = quoted(cells.next()?)?.strip_suffix('/')?.to_owned();
            Some((room, quoted(cells.next()?)))
        })
        .collect()
}

#[test]
fn directory_table_rows_are_parsed() {
    let text = "| room | package |\n| --- | --- |\n| `a/b/` | `p` | x |\n| `docs/` | | y |\n| `-x` | `z` |";
    let rows = BTreeMap::from([("a/b".into(), Some("p".into())), ("docs".into(), None)]);
    assert_eq!(table(text), rows);
}
