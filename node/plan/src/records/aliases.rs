//! Stores the DNS aliases that are too long or too numerous (over 32) for an endpoint's row.
//!
//! The endpoint's row must stay readable by earlier releases, so it contains only the first short aliases. If
//! there are more, the full list is split across rows of a separate table.

use alloc::{string::String, sync::Arc, vec::Vec};

use netdb_gossip_core::identity::Name;
use serde::{Deserialize, Serialize};

use super::{EndpointId, MAX_ALIASES, Record};

/// Maximum length of an alias, in bytes (RFC 1035, section 2.3.4).
pub const MAX_ALIAS_LEN: usize = 253;
/// Maximum number of aliases of an endpoint.
pub const MAX_ALL_ALIASES: usize = 1024;
/// Maximum number of aliases in one row. If all have the maximum length, they take up half of a row's size limit.
const ALIASES_PER_PART: usize = 128;
/// Maximum number of alias rows per endpoint.
pub const MAX_ALIAS_PARTS: u8 = 8;

/// An additional name of an endpoint: like a [`Name`], but up to [`MAX_ALIAS_LEN`] bytes long. Clones share
/// the text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Alias(Arc<str>);

/// All aliases of an endpoint. They are stored inside the endpoint on disk, where earlier releases read the
/// `aliases` field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Aliases {
    /// The aliases that fit in the endpoint's row.
    #[serde(rename = "aliases")]
    short: Vec<Name>,
    /// The full list, in order. Empty if `short` is complete.
    #[serde(rename = "all_aliases", default, skip_serializing_if = "Vec::is_empty")]
    all: Vec<Alias>,
}

/// One part of an endpoint's alias list. The row's key is [`aliases_key`], and its owner is the endpoint's
/// node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AliasesRecord {
    /// The total number of rows across which the alias list is split.
    pub parts: u8,
    /// The aliases of this part.
    pub aliases: Vec<Alias>,
}

/// The reason why aliases are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AliasError {
    /// The text is not a valid [`Alias`].
    #[error(
        "an alias must be 1 to {MAX_ALIAS_LEN} characters long and contain only letters, digits, '.', '_' and '-'"
    )]
    Text,
    /// There are more than [`MAX_ALL_ALIASES`] aliases.
    #[error("too many aliases for one endpoint: {0} (maximum {MAX_ALL_ALIASES})")]
    TooMany(usize),
    /// There are too many parts, or too many aliases in one part.
    #[error(
        "invalid alias record: expected 1 to {MAX_ALIAS_PARTS} parts with at most {ALIASES_PER_PART} aliases each"
    )]
    Part,
}

/// The key of a part of an endpoint's aliases. Parts count from 0.
pub fn aliases_key(endpoint: EndpointId, part: u8) -> Vec<u8> {
    [endpoint.0.as_slice(), &[part]].concat()
}

/// Splits a key from [`aliases_key`] into the endpoint ID and the part number.
pub(crate) fn parse_aliases_key(key: &[u8]) -> Option<(EndpointId, u8)> {
    let (part, id) = key.split_last().filter(|(part, _)| **part < MAX_ALIAS_PARTS)?;
    Some((EndpointId(id.try_into().ok()?), *part))
}

impl Aliases {
    /// Creates an alias list, preserving the order.
    ///
    /// # Errors
    /// There are too many aliases.
    pub fn new(mut all: Vec<Alias>) -> Result<Self, AliasError> {
        if all.len() > MAX_ALL_ALIASES {
            return Err(AliasError::TooMany(all.len()));
        }
        let short = all.iter().filter_map(|alias| Name::new(alias.as_str()).ok());
        let short: Vec<Name> = short.take(MAX_ALIASES).collect();
        if short.len() == all.len() {
            all.clear();
        }
        Ok(Self { short, all })
    }

    /// Reassembles the list from the endpoint's row and the ordered `parts`. Returns `None` if a part is
    /// missing.
    pub fn of_rows(short: &[Name], parts: &[&AliasesRecord]) -> Option<Self> {
        let is_whole = parts.iter().all(|part| usize::from(part.parts) == parts.len());
        let all = parts.iter().flat_map(|part| &part.aliases).cloned();
        is_whole.then(|| Self { short: short.to_vec(), all: all.collect() })
    }

    /// Iterates over all aliases in order.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        let short = self.short.iter().filter(|_| self.all.is_empty());
        short.map(Name::as_str).chain(self.all.iter().map(Alias::as_str))
    }

    /// The aliases to store in the endpoint's row.
    pub fn short(&self) -> &[Name] {
        &self.short
    }

    /// The additional rows to write, each with its part number.
    pub fn records(&self) -> impl Iterator<Item = (u8, AliasesRecord)> {
        let chunks = self.all.chunks(ALIASES_PER_PART);
        let parts = u8::try_from(chunks.len()).unwrap_or(u8::MAX).min(MAX_ALIAS_PARTS);
        (0..parts).zip(chunks.map(move |chunk| AliasesRecord { parts, aliases: chunk.to_vec() }))
    }
}

impl From<Vec<Name>> for Aliases {
    /// Creates a list from the aliases in an endpoint's row only.
    fn from(short: Vec<Name>) -> Self {
        Self { short, all: Vec::new() }
    }
}

impl Alias {
    /// The alias as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Alias {
    type Error = AliasError;

    fn try_from(text: String) -> Result<Self, AliasError> {
        let allowed = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'.' | b'_' | b'-');
        let fits = (1..=MAX_ALIAS_LEN).contains(&text.len()) && text.bytes().all(allowed);
        if fits { Ok(Self(text.into())) } else { Err(AliasError::Text) }
    }
}

impl From<Alias> for String {
    fn from(alias: Alias) -> Self {
        alias.as_str().into()
    }
}

impl Record for AliasesRecord {
    type Error = AliasError;

    fn check(&self) -> Result<(), AliasError> {
        let fits =
            (1..=MAX_ALIAS_PARTS).contains(&self.parts) && self.aliases.len() <= ALIASES_PER_PART;
        if fits { Ok(()) } else { Err(AliasError::Part) }
    }
}

#[cfg(test)]
mod tests {
    use alloc::{format, vec};

    use netdb_core::entry::MAX_VALUE;

    use super::*;
    use crate::records::{decode, encode};

    fn numbered(count: usize, length: usize) -> Vec<Alias> {
        (0..count).map(|n| format!("{n:0length$}").try_into().unwrap()).collect()
    }

    #[test]
    fn long_or_excess_dns_aliases_are_left_out_of_the_main_endpoint_row() {
        let few = Aliases::new(numbered(MAX_ALIASES, Name::MAX_LEN)).unwrap();
        assert_eq!((few.iter().count(), few.records().count()), (MAX_ALIASES, 0));
        let all = [numbered(1, Name::MAX_LEN + 1), numbered(40, 2)].concat();
        let mixed = Aliases::new(all.clone()).unwrap();
        assert!(mixed.iter().eq(all.iter().map(Alias::as_str)));
        let short = all[1..=MAX_ALIASES].iter().map(Alias::as_str);
        assert!(mixed.short().iter().map(Name::as_str).eq(short));
    }

    #[test]
    fn maximum_alias_count_and_length_round_trip_through_rows() {
        let aliases = Aliases::new(numbered(MAX_ALL_ALIASES, MAX_ALIAS_LEN)).unwrap();
        let rows: Vec<_> = aliases.records().map(|(_, record)| encode(&record)).collect();
        assert!(rows.iter().all(|row| row.len() <= MAX_VALUE));
        let parts: Vec<AliasesRecord> = rows.iter().map(|row| decode(row).unwrap()).collect();
        let parts: Vec<_> = parts.iter().collect();
        assert_eq!(Aliases::of_rows(&[], &parts), Some(aliases));
        assert_eq!(Aliases::of_rows(&[], &parts[1..]), None);
    }

    #[test]
    fn aliases_beyond_the_limits_are_rejected() {
        let too_many = MAX_ALL_ALIASES + 1;
        assert_eq!(Aliases::new(numbered(too_many, 4)), Err(AliasError::TooMany(too_many)));
        for text in [String::new(), "a b".into(), "a".repeat(MAX_ALIAS_LEN + 1)] {
            assert_eq!(Alias::try_from(text), Err(AliasError::Text));
        }
        for (parts, aliases) in [(0, vec![]), (9, vec![]), (1, numbered(ALIASES_PER_PART + 1, 3))] {
            assert!(decode::<AliasesRecord>(&encode(&AliasesRecord { parts, aliases })).is_err());
        }
        let id = EndpointId([3; 16]);
        assert_eq!(parse_aliases_key(&aliases_key(id, 7)), Some((id, 7)));
        assert_eq!(parse_aliases_key(&aliases_key(id, MAX_ALIAS_PARTS)), None);
        assert_eq!(parse_aliases_key(&[]), None);
    }
}
