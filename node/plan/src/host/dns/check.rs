//! Validation of names that must be resolvable in DNS.
//!
//! Not every [`Name`] is a valid DNS name, because the type also names nodes and tables, which are never
//! resolved. Names are therefore checked when they are assigned to something that containers look up, and
//! never when a row is read.

use alloc::string::{String, ToString};

use netdb_gossip_core::identity::Name;

/// Maximum length of a label in bytes (RFC 1035, section 2.3.4).
const MAX_LABEL_LEN: usize = 63;

/// Why containers can't look up a name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DnsNameError {
    /// A label is empty.
    #[error(
        "{0} is not a valid DNS name: it must not start or end with a dot, or contain consecutive dots"
    )]
    Dots(Name),
    /// A label is too long.
    #[error(
        "{name} is not a valid DNS name: each part between dots is limited to {MAX_LABEL_LEN} bytes, but {} has {}",
        .label, .label.len()
    )]
    Long {
        /// The whole name.
        name: Name,
        /// The label that is too long.
        label: String,
    },
}

/// Checks that containers can look up a name.
///
/// # Errors
/// A label is empty or too long.
pub fn check(name: &Name) -> Result<(), DnsNameError> {
    for label in name.as_str().split('.') {
        match label.len() {
            0 => return Err(DnsNameError::Dots(name.clone())),
            1..=MAX_LABEL_LEN => {}
            _ => return Err(DnsNameError::Long { name: name.clone(), label: label.to_string() }),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_labels_must_have_1_to_63_bytes() {
        let check = |text: &str| check(&text.parse().unwrap()).map_err(|error| error.to_string());
        let long = "a".repeat(MAX_LABEL_LEN + 1);
        for good in ["web", "shop.1", "under_score", "end-", &long[1..]] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for bad in ["dot.", "a..b"] {
            assert!(check(bad).unwrap_err().contains("start or end with a dot"), "{bad}");
        }
        assert!(check(&long).unwrap_err().ends_with("has 64"));
    }
}
