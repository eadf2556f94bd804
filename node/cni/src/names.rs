//! Derives endpoint names, aliases and keys from the runtime's container name and ID.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use netnode_api::endpoints::check_alias;
use sha2::{Digest, Sha256};

/// The longest name that DNS can carry as one label.
const MAX_NAME: usize = 63;
/// The length of a container ID as shown by `podman ps`.
const SHORT_ID_LEN: usize = 12;
/// The maximum lengths of the parts of an endpoint key. A longer part is replaced by its hash, so that the network,
/// container and interface together fit in 128 bytes.
const MAX_NETWORK_LEN: usize = 32;
const MAX_CONTAINER_LEN: usize = 72;
/// The number of hex digits in a hashed key part.
const HASH_LEN: usize = 32;

/// The endpoint key of a container's interface, which is stable across plugin calls.
pub(crate) fn key(runtime: &str, network: &str, container: &str, interface: &str) -> String {
    let prefix = key_prefix(runtime, network);
    format!("{prefix}{}:{interface}", hash_if_too_long(container, MAX_CONTAINER_LEN))
}

/// The key prefix of a runtime's endpoints on one network.
pub(crate) fn key_prefix(runtime: &str, network: &str) -> String {
    format!("{runtime}:{}:", hash_if_too_long(network, MAX_NETWORK_LEN))
}

/// Candidate endpoint names in order of preference. The fallbacks let a container start even if its name is
/// taken.
pub(crate) fn candidates(display_name: &str, container: &str, interface: &str) -> Vec<String> {
    let id = short_id(container);
    let start =
        display_name.get(..MAX_NAME - 1 - id.len()).unwrap_or(display_name).trim_end_matches('.');
    let all =
        [display_name.to_owned(), format!("{start}-{id}"), id.clone(), format!("{id}-{interface}")];
    all.into_iter().filter(|name| is_valid_name(name)).collect()
}

/// Returns the valid DNS names in `wanted`, without duplicates or `name` itself. Also returns a message for
/// each invalid name.
pub(crate) fn aliases(
    name: Option<&String>,
    wanted: impl IntoIterator<Item = String>,
) -> (Vec<String>, Vec<String>) {
    let (mut aliases, mut warnings) = (Vec::new(), Vec::new());
    let mut seen: BTreeSet<String> = name.cloned().into_iter().collect();
    for alias in wanted {
        // A fully qualified name may end with the dot of the root.
        let alias = alias.strip_suffix('.').unwrap_or(&alias).to_owned();
        if alias.is_empty() || !seen.insert(alias.clone()) {
            continue;
        }
        match check_alias(&alias) {
            Ok(()) => aliases.push(alias),
            Err(why) => warnings.push(why),
        }
    }
    (aliases, warnings)
}

/// Whether `text` is valid both as a DNS name and as an endpoint name.
fn is_valid_name(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    text.len() <= MAX_NAME
        && text.chars().all(allowed)
        && !text.starts_with('-')
        && text.split('.').all(|label| !label.is_empty())
}

/// Truncates a random ID. A user-chosen ID is kept if it is a short, valid name, and hashed otherwise.
fn short_id(container: &str) -> String {
    let is_random =
        container.len() > SHORT_ID_LEN && container.bytes().all(|c| c.is_ascii_hexdigit());
    match container.get(..SHORT_ID_LEN) {
        Some(start) if is_random => start.to_owned(),
        _ if is_valid_name(container) && container.len() < MAX_NAME / 2 => container.to_owned(),
        _ => hash(container).chars().take(SHORT_ID_LEN).collect(),
    }
}

fn hash_if_too_long(part: &str, limit: usize) -> String {
    if part.len() <= limit { part.to_owned() } else { hash(part) }
}

fn hash(text: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(text)).chars().take(HASH_LEN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "137851a576af1be575d484cac6a0e15c714a725e69335c9395da6b58c57d07c0";

    #[test]
    fn endpoint_keys_are_prefixed_distinct_and_at_most_128_bytes() {
        assert_eq!(key("cni", "shop", "default-t1", "eth0"), "cni:shop:default-t1:eth0");
        let long = "x".repeat(200);
        let all = [key("cni", &long, &long, "fifteen-letters"), key("netavark", &long, ID, "eth0")];
        assert!(all.iter().all(|key| key.len() <= 128), "{all:?}");
        assert!(all[0].starts_with(&key_prefix("cni", &long)));
        assert_ne!(
            key("cni", "a", &format!("{long}1"), "e"),
            key("cni", "a", &format!("{long}2"), "e")
        );
    }

    #[test]
    fn fallback_names_are_derived_from_the_container_id() {
        assert_eq!(
            candidates("web", ID, "eth0"),
            ["web", "web-137851a576af", "137851a576af", "137851a576af-eth0"]
        );
        assert_eq!(candidates("", "default-t1", "eth0"), ["default-t1", "default-t1-eth0"]);
    }

    #[test]
    fn aliases_are_deduplicated_and_invalid_aliases_cause_warnings() {
        let wanted = ["web", "api", "api.", "*.shop", ""].map(str::to_owned);
        let (aliases, warnings) = aliases(Some(&"web".to_owned()), wanted);
        assert_eq!(aliases, ["api"]);
        assert!(matches!(&warnings[..], [why] if why.starts_with(r#"invalid alias "*.shop""#)));
    }

    #[test]
    fn invalid_container_names_are_shortened_or_skipped() {
        let long = "a".repeat(80);
        let cut = candidates(&long, ID, "eth0");
        assert_eq!(cut[0], format!("{}-137851a576af", &long[..50]));
        assert!(candidates("dot.", ID, "eth0")[0].starts_with("dot-137"));
        assert!(candidates(&long, &long, "e@0").iter().all(|name| is_valid_name(name)));
        assert!(
            !is_valid_name("")
                && !is_valid_name("a b")
                && !is_valid_name("-a")
                && is_valid_name("redis-0.shop")
        );
    }
}
