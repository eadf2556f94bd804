//! Network interface names, validated against the kernel's rules.

use alloc::string::String;
use core::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// An interface name: 1 to 15 bytes without `/`, `:` or spaces (`dev_valid_name` in Linux's net/core/dev.c).
/// Control and non-ASCII characters are also rejected, because they are never intended.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LinkName(String);

/// The reason why a text is not a [`LinkName`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkNameError {
    /// Empty, `.` or `..`.
    #[error("an interface name must not be empty, '.' or '..'")]
    Empty,
    /// Longer than the kernel allows.
    #[error("the interface name is too long: {0} bytes (maximum 15)")]
    TooLong(usize),
    /// The name contains a forbidden character.
    #[error("{0:?} is not allowed in an interface name")]
    Character(char),
}

impl LinkName {
    /// Maximum length in bytes: IFNAMSIZ minus the terminating NUL.
    pub const MAX_LEN: usize = 15;

    /// Validates an interface name.
    pub fn new(text: &str) -> Result<Self, LinkNameError> {
        if matches!(text, "" | "." | "..") {
            return Err(LinkNameError::Empty);
        }
        if text.len() > Self::MAX_LEN {
            return Err(LinkNameError::TooLong(text.len()));
        }
        let bad = |c: &char| !c.is_ascii_graphic() || matches!(c, '/' | ':' | '%');
        match text.chars().find(bad) {
            Some(bad) => Err(LinkNameError::Character(bad)),
            None => Ok(Self(text.into())),
        }
    }

    /// The name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for LinkName {
    type Error = LinkNameError;

    fn try_from(text: String) -> Result<Self, LinkNameError> {
        Self::new(&text)
    }
}

impl FromStr for LinkName {
    type Err = LinkNameError;

    fn from_str(text: &str) -> Result<Self, LinkNameError> {
        Self::new(text)
    }
}

impl From<LinkName> for String {
    fn from(name: LinkName) -> Self {
        name.0
    }
}

impl fmt::Display for LinkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for LinkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}
