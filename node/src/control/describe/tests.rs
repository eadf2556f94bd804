//! Compares the list of decoders with the tables that the source code opens.

use std::{collections::BTreeSet, fs, path::Path};

use netnode_plan::stored_rules::Kind;

use super::*;

/// The calls that open or write a table, each with the position of the argument that names the table.
const CALLS: [(&str, usize); 4] =
    [(".table(", 0), ("cluster_table(", 1), ("tables::put(", 1), (".set_host_row(", 0)];

fn sources(path: &Path) -> Vec<String> {
    // The tables in `plan/src/host` belong to nftables.
    if ["tests", "tests.rs", "plan/src/host"].iter().any(|end| path.ends_with(end)) {
        return Vec::new();
    }
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| sources(&entry.unwrap().path())).collect(),
        Err(_) => vec![fs::read_to_string(path).unwrap()],
    }
}

/// The values of all string constants with this name.
fn constants<'a>(source: &'a str, name: &str) -> Vec<&'a str> {
    let start = format!("const {name}: &str = \"");
    source.split(&start).skip(1).filter_map(|rest| rest.split('"').next()).collect()
}

#[test]
fn every_table_that_netnode_opens_has_a_decoder() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let crates = ["src", "api/src", "cni/src", "docker/src", "lifecycle/src", "plan/src"];
    let source = crates.map(|it| sources(&root.join(it))).concat().concat();
    let mut opened = BTreeSet::from(Kind::ALL.map(Kind::table));
    // The kind of an instance selects its table.
    opened.insert(Instance::LABEL_TABLE);
    for (call, position) in CALLS {
        for rest in source.split(call).skip(1) {
            let argument = rest.split([',', ')']).nth(position).unwrap().trim();
            if argument.starts_with('"') {
                opened.insert(argument.trim_matches('"'));
            } else {
                opened.extend(constants(&source, argument.rsplit("::").next().unwrap()));
            }
        }
    }
    // The database decodes its own tables. Some constants of the same name are API paths or help texts.
    opened.retain(|table| !table.starts_with('_') && !table.contains('/'));
    let listed = CLUSTER_TABLES.iter().chain(NETWORK_TABLES).map(|(table, _)| *table).collect();
    let differing: Vec<_> = opened.symmetric_difference(&listed).collect();
    assert!(differing.is_empty(), "these tables have no decoder, or are unused: {differing:?}");
}
