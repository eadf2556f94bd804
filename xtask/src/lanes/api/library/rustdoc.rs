//! Lists the public declarations of one crate. No other module may depend on the layout of rustdoc's JSON.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, iter,
    path::Path,
};

use anyhow::{Context, Result};
use public_api::{PublicApi, PublicItem};
use serde_json::Value;

/// A module, a top-level item, or a field, variant, implementation or method of a top-level item.
pub(super) struct Declaration {
    /// A line of Rust.
    pub(super) text: String,
    /// For a top-level item, its public path. For a member, `owner` and the member's name.
    pub(super) path: String,
    /// The path at which the top-level item is defined, through private modules too. It is empty for a module.
    pub(super) owner: String,
    /// All fields or variants, if programs can construct the item or match it without a wildcard.
    pub(super) members: Option<Vec<String>>,
    pub(super) is_top_level: bool,
    /// Whether this is a `pub use` of another crate's item.
    pub(super) is_reexport: bool,
    pub(super) is_hidden: bool,
}

/// Rustdoc's description of a crate.
pub(super) struct Crate<'a> {
    name: &'a str,
    json: Value,
    api: PublicApi,
    parents: BTreeMap<u32, u32>,
}

impl<'a> Crate<'a> {
    pub(super) fn read(docs: &Path, name: &'a str) -> Result<Self> {
        let file = docs.join(name).with_extension("json");
        let api = public_api::Builder::from_rustdoc_json(&file)
            .omit_blanket_impls(true)
            .omit_auto_trait_impls(true)
            .omit_auto_derived_impls(true)
            .build()
            .with_context(|| format!("reading {}", file.display()))?;
        let parents = api.items().filter_map(|it| Some((it.id().0, it.parent_id()?.0))).collect();
        Ok(Self { name, json: serde_json::from_slice(&fs::read(file)?)?, api, parents })
    }

    pub(super) fn declarations(&self) -> Vec<Declaration> {
        let mut all: Vec<_> = self.api.items().map(|item| self.declaration(item)).collect();
        // `public-api` replaces a `pub use` of the crate's own items by those items, and loses its attributes.
        let Some(visible) = self.visible_names() else { return all };
        let (mut hidden, mut shown) = (BTreeSet::new(), BTreeSet::new());
        for it in all.iter_mut().filter(|it| it.is_top_level) {
            it.is_hidden |= it.path.split("::").nth(1).is_some_and(|name| !visible.contains(name));
            if it.is_hidden { &mut hidden } else { &mut shown }.insert(it.owner.clone());
        }
        for it in &mut all {
            it.is_hidden |= hidden.contains(&it.owner) && !shown.contains(&it.owner);
        }
        all
    }

    /// The names in the crate's root that aren't hidden, unless a visible glob may add more.
    fn visible_names(&self) -> Option<BTreeSet<&str>> {
        let ids = self.item(self.json.get("root")?)?.pointer("/inner/module/items")?.as_array()?;
        let items = ids.iter().filter_map(|id| self.item(id));
        let visible = items.filter(|it| !has_attribute(it, "#[doc(hidden)]"));
        let names = visible.map(|it| match it.pointer("/inner/use") {
            Some(import) if import.get("is_glob")? == true => None,
            import => Some(name(import.unwrap_or(it)).unwrap_or_default()),
        });
        names.collect()
    }

    fn declaration(&self, item: &PublicItem) -> Declaration {
        let ids = iter::successors(Some(item.id().0), |id| self.parents.get(id).copied());
        let ancestry: Vec<&Value> = ids.filter_map(|id| self.item(&id.into())).collect();
        // The item and its ancestors up to the top-level item.
        let within_module = ancestry.split(|it| it.pointer("/inner/module").is_some()).next();
        let (top, below) = within_module.unwrap_or_default().split_last().unzip();
        let below = below.unwrap_or_default();
        let reexported = top.and_then(|top| top.pointer("/inner/use/id"));
        let id = reexported.or(top.and_then(|top| top.get("id")));
        let owner = id.and_then(|id| self.definition(id)).unwrap_or_default();
        let text = item.to_string();
        let path = if below.is_empty() {
            let mut words = text.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
            let path = words.find(|word| word.starts_with(self.name));
            path.unwrap_or_default().trim_end_matches(':').to_owned()
        } else {
            let names = below.iter().rev().filter_map(|it| name(it));
            iter::once(owner.as_str()).chain(names).collect::<Vec<_>>().join("::")
        };
        Declaration {
            text,
            path,
            owner,
            members: ancestry.first().and_then(|it| self.exhaustive_members(it)),
            is_top_level: below.is_empty(),
            is_reexport: reexported.is_some(),
            is_hidden: ancestry.iter().any(|it| has_attribute(it, "#[doc(hidden)]")),
        }
    }

    fn exhaustive_members(&self, item: &Value) -> Option<Vec<String>> {
        let inner = item.get("inner").filter(|_| !has_attribute(item, "non_exhaustive"))?;
        let ids = if let Some(body) = inner.get("enum") {
            body.get("variants")?
        } else {
            let kind = inner.get("struct").or(inner.get("variant"))?.get("kind")?;
            match (kind.get("tuple"), kind.get("plain").or(kind.get("struct"))) {
                // A private field of a tuple struct is `null`, which has no name.
                (Some(ids), _) => ids,
                (_, Some(body)) if body.get("has_stripped_fields")? == true => return None,
                (_, Some(body)) => body.get("fields")?,
                (None, None) => return Some(Vec::new()),
            }
        };
        ids.as_array()?.iter().map(|id| Some(name(self.item(id)?)?.to_owned())).collect()
    }

    fn definition(&self, id: &Value) -> Option<String> {
        let entry = self.json.pointer(&format!("/paths/{id}"))?;
        let path = entry.get("path").filter(|_| entry.get("kind") != Some(&"module".into()))?;
        Some(path.as_array()?.iter().filter_map(Value::as_str).collect::<Vec<_>>().join("::"))
    }

    fn item(&self, id: &Value) -> Option<&Value> {
        self.json.pointer(&format!("/index/{id}"))
    }
}

fn name(item: &Value) -> Option<&str> {
    item.get("name")?.as_str()
}

fn has_attribute(item: &Value, wanted: &str) -> bool {
    let mut attributes = item.get("attrs").and_then(Value::as_array).into_iter().flatten();
    attributes.any(|it| it.get("other").unwrap_or(it) == wanted)
}
