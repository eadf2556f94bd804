//! Port ranges, their limits, and the parts of Docker's syntax `[BIND:]PUBLISHED:TARGET[/PROTOCOL]`.

use alloc::{format, string::String};
use core::{fmt, net::IpAddr, num::NonZeroU16, str::FromStr};

/// Maximum number of ports in a range: as many as there are dynamic ports (RFC 6335), which TURN servers use by default.
pub const MAX_RANGE: u16 = 16_384;

/// Maximum total number of ports, per service or endpoint, in ranges that map to different port numbers, such as
/// `8000-8009:9000-9009`. nftables can't add an offset to a port number, so each such port needs its own map element.
pub const MAX_SHIFTED: usize = 1024;

/// Maximum number of ports that a service publishes. A range counts as one.
pub const MAX_PORTS: usize = 64;

/// Maximum number of published ports per endpoint. A range counts as one.
pub const MAX_PUBLISHED: usize = 256;

/// Consecutive port numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortRange {
    /// The lowest port number.
    pub first: u16,
    /// The number of ports, which is 1 for a single port.
    pub count: u16,
}

/// The reason why ranges can't be published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RangeError {
    /// The range is empty or longer than [`MAX_RANGE`].
    #[error("a port range must contain 1 to {MAX_RANGE} ports, but this range contains {0}")]
    Count(u16),
    /// The range extends beyond port 65535.
    #[error("a range of {} ports starting at {} extends beyond port 65535", .0.count, .0.first)]
    End(PortRange),
    /// Shifted ranges contain more than [`MAX_SHIFTED`] ports.
    #[error(
        "too many ports in ranges that map to different port numbers: {0} (maximum {MAX_SHIFTED}); use the same \
         range on the host and in the container"
    )]
    Shifted(usize),
}

impl PortRange {
    /// The highest port in the range.
    pub fn last(self) -> u16 {
        self.first.saturating_add(self.count.saturating_sub(1))
    }

    /// Whether the range includes a port.
    pub fn contains(self, port: u16) -> bool {
        (self.first..=self.last()).contains(&port)
    }

    /// Whether the two ranges have a port in common.
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last() && other.first <= self.last()
    }

    /// Validates the ranges of one service or endpoint, each paired with its first target port.
    ///
    /// # Errors
    /// Returns the first limit that is exceeded.
    pub fn check_all(all: impl IntoIterator<Item = (Self, u16)>) -> Result<(), RangeError> {
        let mut shifted = 0;
        for (range, target) in all {
            let Self { first, count } = range;
            if !(1..=MAX_RANGE).contains(&count) {
                return Err(RangeError::Count(count));
            }
            let highest = first.max(target);
            if highest.checked_add(count - 1).is_none() {
                return Err(RangeError::End(Self { first: highest, count }));
            }
            if count > 1 && first != target {
                shifted += usize::from(count);
            }
        }
        if shifted > MAX_SHIFTED { Err(RangeError::Shifted(shifted)) } else { Ok(()) }
    }
}

/// `PORT` or `FIRST-LAST`.
impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.first)?;
        if self.count > 1 { write!(f, "-{}", self.last()) } else { Ok(()) }
    }
}

/// The text could not be parsed as a [`PortRange`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseRangeError {
    /// The port number is invalid.
    #[error("{0:?} is not a port number between 1 and 65535")]
    Port(String),
    /// The first port of a range is greater than the last.
    #[error("invalid port range {0}: the first port is greater than the last")]
    Backwards(String),
}

impl FromStr for PortRange {
    type Err = ParseRangeError;

    fn from_str(text: &str) -> Result<Self, ParseRangeError> {
        let port = |text: &str| {
            text.parse().map(NonZeroU16::get).map_err(|_| ParseRangeError::Port(text.into()))
        };
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let (first, last) = (port(first)?, port(last)?);
        let more =
            last.checked_sub(first).ok_or_else(|| ParseRangeError::Backwards(text.into()))?;
        Ok(Self { first, count: more.saturating_add(1) })
    }
}

/// Splits `PORTS[/PROTOCOL]`. The default protocol is TCP.
pub fn split_protocol(text: &str) -> (&str, &str) {
    text.split_once('/').unwrap_or((text, "tcp"))
}

/// Splits `[BIND:]PUBLISHED:TARGET` into its three parts.
pub fn split_mapping(text: &str) -> Option<(Option<&str>, &str, &str)> {
    let mut parts = text.rsplitn(3, ':');
    let (target, published) = (parts.next()?, parts.next()?);
    Some((parts.next(), published, target))
}

/// Formats the `BIND:` part of a mapping, in brackets if the address itself contains the separator.
pub fn bind_prefix(address: impl fmt::Display) -> String {
    let text = format!("{address}");
    if text.contains(':') { format!("[{text}]:") } else { format!("{text}:") }
}

/// Whether a packet could match both bind addresses. `0.0.0.0` and `::` are all addresses of their family.
pub fn binds_overlap(one: IpAddr, other: IpAddr) -> bool {
    let all = one.is_unspecified() || other.is_unspecified();
    one == other || (all && one.is_ipv4() == other.is_ipv4())
}
