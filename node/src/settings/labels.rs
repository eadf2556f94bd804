//! Parses and formats the `labels` setting.

use std::collections::BTreeMap;

use netnode_plan::records::{MAX_LABEL, MAX_LABELS};

use super::text::SettingValue;

/// The labels of this node, each with a name and an optional value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels(pub(crate) BTreeMap<String, String>);

/// A list of `NAME` and `NAME=VALUE`, which may be empty.
impl SettingValue for Labels {
    const IS_LIST: bool = true;

    fn read(text: &str) -> Result<Self, String> {
        let words = text.split(',').map(str::trim).filter(|word| !word.is_empty());
        let all: BTreeMap<String, String> = words
            .map(|word| word.split_once('=').unwrap_or((word, "")))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect();
        let fits = |(name, value): (&String, &String)| {
            !name.is_empty() && name.len() <= MAX_LABEL && value.len() <= MAX_LABEL
        };
        if all.len() > MAX_LABELS || !all.iter().all(fits) {
            return Err(format!(
                "expected up to {MAX_LABELS} comma-separated labels, for example edge,zone=a; each name and \
                 value can be at most {MAX_LABEL} bytes"
            ));
        }
        Ok(Self(all))
    }
    fn show(&self) -> Option<String> {
        let show = |(name, value): (&String, &String)| {
            if value.is_empty() { name.clone() } else { format!("{name}={value}") }
        };
        let all: Vec<String> = self.0.iter().map(show).collect();
        (!all.is_empty()).then(|| all.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_optional() {
        let labels = Labels::read("zone=a, edge,").unwrap();
        assert_eq!(labels.show().as_deref(), Some("edge,zone=a"));
        assert_eq!(Labels::read("").map(|none| none.show()), Ok(None));
        let long = "a".repeat(MAX_LABEL + 1);
        for bad in ["=a", long.as_str()] {
            assert!(Labels::read(bad).unwrap_err().contains("for example edge,zone=a"), "{bad}");
        }
    }
}
