//! The fixed parameters of one allocation space: its size, the range used for dynamic allocation, the reserved numbers
//! and the timings.

use alloc::collections::BTreeSet;
use core::{ops::Range, time::Duration};

/// Maximum count of individually reserved numbers.
pub const MAX_RESERVED: usize = 4096;
/// The number of blocks into which a space is divided when choosing successors for a lost node's ranges. It
/// is enough to spread a space evenly over a few nodes.
const SUCCESSOR_BLOCKS: u128 = 32;

/// A space of numbers starting at 0: the addresses of a subnet, the subnets of a pool, or VNIs.
///
/// All nodes must use the same definition, which they derive from the record of the network or pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Space {
    size: u128,
    window: Range<u128>,
    reserved: BTreeSet<u128>,
    recycles: bool,
}

/// The reason why a space is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpaceError {
    /// The space or its dynamic window is empty.
    #[error("the pool is empty")]
    Empty,
    /// The window extends beyond the space.
    #[error("the allocation range is outside the pool")]
    Window,
    /// More than [`MAX_RESERVED`] numbers are reserved.
    #[error("too many reserved addresses (maximum {MAX_RESERVED})")]
    Reserved,
}

impl Space {
    /// Creates a space of `size` numbers. Dynamic requests are served from `window`. The `reserved` numbers,
    /// such as the network, broadcast, gateway and auxiliary addresses, are never allocated.
    ///
    /// # Errors
    /// See [`SpaceError`].
    pub fn new(
        size: u128,
        window: Range<u128>,
        reserved: impl IntoIterator<Item = u128>,
    ) -> Result<Self, SpaceError> {
        if size == 0 || window.is_empty() {
            return Err(SpaceError::Empty);
        }
        if window.end > size {
            return Err(SpaceError::Window);
        }
        let reserved: BTreeSet<u128> = reserved.into_iter().filter(|n| *n < size).collect();
        if reserved.len() > MAX_RESERVED {
            return Err(SpaceError::Reserved);
        }
        Ok(Self { size, window, reserved, recycles: false })
    }

    /// Creates a space in which every number can be allocated dynamically.
    ///
    /// # Errors
    /// `size` is 0.
    pub fn plain(size: u128) -> Result<Self, SpaceError> {
        Self::new(size, 0..size, [])
    }

    /// Configures the space for IP addresses: allocate the least recently used number instead of the lowest, and reuse
    /// a quarantined number as a last resort.
    #[must_use]
    pub fn recycling(self) -> Self {
        Self { recycles: true, ..self }
    }

    pub(super) fn recycles(&self) -> bool {
        self.recycles
    }

    /// The total size, including reserved numbers.
    pub fn size(&self) -> u128 {
        self.size
    }

    /// The range from which dynamic requests are served.
    pub fn window(&self) -> Range<u128> {
        self.window.clone()
    }

    /// The numbers that are never allocated.
    pub fn reserved(&self) -> &BTreeSet<u128> {
        &self.reserved
    }

    /// The size of the window, excluding reserved numbers.
    pub fn dynamic(&self) -> u128 {
        let reserved = self.reserved.range(self.window.clone()).count();
        (self.window.end - self.window.start) - u128::try_from(reserved).unwrap_or(u128::MAX)
    }

    /// Whether a range is non-empty and lies within the space.
    pub(super) fn contains_range(&self, span: Range<u128>) -> bool {
        span.start < span.end && span.end <= self.size
    }

    pub(super) fn clip_to_window(&self, span: &Range<u128>) -> Range<u128> {
        span.start.max(self.window.start)..span.end.min(self.window.end)
    }

    /// The hash key for choosing which node takes over the range at `start` when its holder is lost. Nearby ranges have
    /// the same key, so they go to the same node, which merges them. Otherwise the space would fragment into as many
    /// pieces as there have ever been nodes.
    pub(super) fn block_key(&self, start: u128) -> [u8; 16] {
        (start / (self.dynamic() / SUCCESSOR_BLOCKS).max(1)).to_be_bytes()
    }
}

/// The default quarantine period for released numbers.
pub const DEFAULT_REST: Duration = Duration::from_mins(1);

/// Timings of a ring, all by the local monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    /// How long a released number is quarantined, because neighbours may still send to its last user. 0 to 1
    /// h.
    pub rest: Duration,
    /// How long a request waits for other nodes before it is refused. 100 ms to 1 min.
    pub request_timeout: Duration,
    /// How long the membership and a row must be stable before a successor takes over the range. Must exceed
    /// the time to detect a partition. 1 s to 10 min.
    pub settle: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            rest: DEFAULT_REST,
            request_timeout: Duration::from_secs(5),
            settle: Duration::from_secs(30),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocation_pool_validates_its_size_dynamic_range_and_reserved_numbers() {
        assert_eq!(Space::plain(0), Err(SpaceError::Empty));
        assert_eq!(Space::new(8, 4..4, []), Err(SpaceError::Empty));
        assert_eq!(Space::new(8, 4..9, []), Err(SpaceError::Window));
        let all = u128::try_from(MAX_RESERVED).unwrap() + 1;
        assert_eq!(Space::new(all, 0..all, 0..all), Err(SpaceError::Reserved));
        assert!(Space::new(all, 0..all, 1..all).is_ok());
        let subnet = Space::new(1 << 16, 0x2900..0x2a00, [0, 0x2901, 0x2902, 0xffff]).unwrap();
        assert_eq!((subnet.size(), subnet.dynamic()), (65_536, 254));
        assert_eq!(Space::plain(u128::MAX).unwrap().dynamic(), u128::MAX);
    }
}
