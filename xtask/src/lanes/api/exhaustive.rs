//! Lists the exhaustive public types, which downstream code can construct or match without a wildcard. Adding a field
//! or variant to such a type breaks that code, and a new private field would not even show in `docs/api.txt`.

use std::collections::BTreeSet;

use serde_json::Value;

/// One line for each exhaustive struct, enum and variant in rustdoc's JSON of a library. Lines have no module paths, so
/// that a type can move behind a re-export.
pub(super) fn list(library: &str, json: &Value) -> BTreeSet<String> {
    let item = |id: &Value| json.pointer(&format!("/index/{id}"));
    let names = |ids: &Value| -> Option<String> {
        let names = ids.as_array()?.iter().map(|id| name(item(id)?));
        Some(Vec::from_iter(names.collect::<Option<BTreeSet<_>>>()?).join(", "))
    };
    let fields = |of: &Value, kind: &str| -> Option<String> {
        let kind = of.pointer(&format!("/inner/{kind}/kind")).filter(|_| is_exhaustive(of))?;
        match (kind.get("tuple"), kind.get("plain").or_else(|| kind.get("struct"))) {
            // Rustdoc's JSON lists a private field of a tuple struct as `null`.
            (Some(ids), _) => names(ids),
            (_, Some(body)) if body.get("has_stripped_fields")? == true => None,
            (_, Some(body)) => names(body.get("fields")?),
            (None, None) => Some(String::new()),
        }
    };
    let mut lines = BTreeSet::new();
    let mut add = |kind: &str, name: &str, members: Option<String>| {
        lines.extend(members.map(|members| format!("{library}: {kind} {name} {{{members}}}")));
    };
    for of in json.get("index").and_then(Value::as_object).into_iter().flat_map(|all| all.values())
    {
        let Some(type_name) = name(of) else { continue };
        add("struct", type_name, fields(of, "struct"));
        let Some(variants) = of.pointer("/inner/enum/variants") else { continue };
        let hides_variants = of.pointer("/inner/enum/has_stripped_variants") == Some(&true.into());
        add("enum", type_name, names(variants).filter(|_| is_exhaustive(of) && !hides_variants));
        for variant in variants.as_array().into_iter().flatten().filter_map(item) {
            let path = format!("{type_name}::{}", name(variant).unwrap_or_default());
            add("variant", &path, fields(variant, "variant"));
        }
    }
    lines
}

/// Describes each breaking change: every exhaustive type in the `released` list that has changed or is missing in the
/// `current` list.
pub(super) fn breaks(released: &str, current: &BTreeSet<String>) -> Vec<String> {
    let lines = released.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let describe = |line: &str| {
        let head = line.split_inclusive('{').next().unwrap_or(line);
        let now = current.iter().find(|now| now.starts_with(head) && !released.contains(*now));
        let now =
            now.map_or("removed, `#[non_exhaustive]`, or with a private member", String::as_str);
        format!("released: {line}\n     now: {now}")
    };
    lines.filter(|line| !current.contains(*line)).map(describe).collect()
}

fn name(item: &Value) -> Option<&str> {
    item.get("name")?.as_str()
}

fn is_exhaustive(item: &Value) -> bool {
    let attributes = item.get("attrs").and_then(Value::as_array);
    !attributes.is_some_and(|all| all.iter().any(|attribute| attribute == "non_exhaustive"))
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;
    use crate::shell::root;

    const RELEASED: &str = "
        pub struct Config { pub fanout: u8 }
        pub struct Id(pub u8);
        pub struct Handle { pub name: u8, secret: u8 }
        #[non_exhaustive] pub struct Roster { pub nodes: u8 }
        pub enum Message { Ping, Rows { count: u8 } }
        #[non_exhaustive] pub enum Error { Full(u8), #[non_exhaustive] Busy { since: u8 } }";

    /// Runs the real rustdoc on `source`, and returns the list of its exhaustive types.
    fn list_of(source: &str) -> BTreeSet<String> {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("sample.rs"), source).unwrap();
        let mut rustdoc = Command::new(root().join("xtask/rustdoc-json"));
        rustdoc.args(["-Zunstable-options", "--output-format=json", "-o.", "sample.rs"]);
        assert!(rustdoc.current_dir(&folder).status().unwrap().success());
        let json = fs::read(folder.path().join("sample.json")).unwrap();
        list("sample", &serde_json::from_slice(&json).unwrap())
    }

    #[test]
    fn only_changes_that_break_downstream_compilation_are_reported() {
        let released = Vec::from_iter(list_of(RELEASED)).join("\n");
        let changes = [
            ("pub fanout: u8", "pub fanout: u8, pub limit: u8", true),
            ("pub fanout: u8", "pub fanout: u8, limit: u8", true),
            ("pub fanout: u8", "pub fanout: u8, #[doc(hidden)] pub limit: u8", true),
            ("pub struct Config", "#[non_exhaustive] pub struct Config", true),
            ("Id(pub u8)", "Id(pub u8, u8)", true),
            ("Ping,", "Ping, Pong,", true),
            ("Ping,", "Ping, #[doc(hidden)] Pong,", true),
            ("count: u8", "count: u8, last: u8", true),
            ("Full(u8)", "Full(u8, u8)", true),
            ("pub struct Config", "#[doc(hidden)] pub struct Config", false),
            ("secret: u8", "secret: u8, pub age: u8", false),
            ("pub nodes: u8", "pub nodes: u8, pub left: u8", false),
            ("Full(u8),", "Full(u8), Gone,", false),
            ("since: u8", "since: u8, until: u8", false),
            ("pub struct Id(pub u8);", "mod id { pub struct Id(pub u8); } pub use id::Id;", false),
        ];
        for (old, new, is_break) in changes {
            let found = breaks(&released, &list_of(&RELEASED.replace(old, new)));
            assert_eq!(found.len(), usize::from(is_break), "{new}: {found:?}");
        }
    }
}
