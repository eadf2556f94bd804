//! Parses and formats the `host_access` setting.

use std::collections::BTreeSet;

use netdb::Name;

use super::text::SettingValue;

const ALL: &str = "*";

/// Network names, or `*` for all networks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSelection(BTreeSet<String>);

impl NetworkSelection {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn includes(&self, network: &Name) -> bool {
        self.0.contains(ALL) || self.0.contains(network.as_str())
    }

    /// The networks that are selected by name.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str).filter(|name| *name != ALL)
    }
}

impl SettingValue for NetworkSelection {
    const IS_LIST: bool = true;

    fn read(text: &str) -> Result<Self, String> {
        let words = text.split(',').map(str::trim).filter(|word| !word.is_empty());
        let selection = Self(words.map(str::to_owned).collect());
        if selection.names().any(|name| Name::new(name).is_err()) {
            return Err(
                "expected comma-separated network names, or `*` for all networks".to_owned()
            );
        }
        Ok(selection)
    }
    fn show(&self) -> Option<String> {
        (!self.is_empty()).then(|| Vec::from_iter(self.0.clone()).join(","))
    }
}
