//! Replay detection: a sliding window of the packet numbers seen from one run (generation) of a sender.
//!
//! Each packet number is accepted once. A packet whose number is below the window is dropped, because it is unknown
//! whether that number was seen. Its frames are retransmitted in a packet with a new number. A receiver that has just
//! started has seen no numbers, and accepts a replayed packet once, so frame handlers must tolerate duplicates anyway.

use alloc::boxed::Box;

/// Size of the window: a full second of packets at the rate of a busy peer.
pub const WINDOW: u64 = 1024;

const BITMAP_WORDS: usize = 16;

/// The packet numbers seen from one sender and generation.
#[derive(Clone, Debug, Default)]
pub struct ReplayWindow {
    highest: Option<u64>,
    /// The lowest packet number that was received and may still be within the replay window.
    lowest: u64,
    /// A bitmap of the `WINDOW` packet numbers up to `highest`: bit `n % WINDOW` is set if packet `n` was seen. To save
    /// memory, this is `None` while every number from `lowest` to `highest` was seen, as is the case for most peers.
    seen: Option<Box<[u64; BITMAP_WORDS]>>,
}

impl ReplayWindow {
    /// Creates an empty window.
    pub fn new() -> Self {
        Self::default()
    }

    /// The highest number accepted.
    pub fn highest(&self) -> Option<u64> {
        self.highest
    }

    /// Records `number`. Returns `false` if it is a replay or is below the window.
    #[must_use]
    pub fn accept(&mut self, number: u64) -> bool {
        let Some(highest) = self.highest else {
            (self.highest, self.lowest) = (Some(number), number);
            return true;
        };
        if number <= highest && highest - number >= WINDOW {
            return false;
        }
        if self.seen.is_none() && (self.lowest..=highest).contains(&number) {
            return false;
        }
        if self.seen.is_none() && number.checked_sub(1) == Some(highest) {
            self.highest = Some(number);
            return true;
        }
        self.accept_out_of_order(highest, number)
    }

    /// Handles an out-of-order number, allocating the bitmap if necessary.
    fn accept_out_of_order(&mut self, highest: u64, number: u64) -> bool {
        let lowest = self.lowest.max(highest.saturating_sub(WINDOW - 1));
        let seen = self.seen.get_or_insert_with(|| {
            let mut seen = Box::new([0; BITMAP_WORDS]);
            (lowest..=highest).for_each(|number| mark(&mut seen, number, true));
            seen
        });
        if number > highest {
            forget_between(seen, highest, number);
        }
        let fresh = !is_marked(seen, number);
        mark(seen, number, true);
        let highest = number.max(highest);
        let lowest = lowest.min(number).max(highest.saturating_sub(WINDOW - 1));
        let received: u32 = seen.iter().map(|word| word.count_ones()).sum();
        if u64::from(received) == highest - lowest + 1 {
            self.seen = None;
        }
        (self.highest, self.lowest) = (Some(highest), lowest);
        fresh
    }
}

/// Clears the numbers that leave the window as it moves from `highest` up to `number`.
fn forget_between(seen: &mut [u64; BITMAP_WORDS], highest: u64, number: u64) {
    if number - highest >= WINDOW {
        *seen = [0; BITMAP_WORDS];
        return;
    }
    (highest + 1..=number).for_each(|skipped| mark(seen, skipped, false));
}

fn is_marked(seen: &[u64; BITMAP_WORDS], number: u64) -> bool {
    let (word, bit) = bit_position(number);
    seen.get(word).is_some_and(|word| word & bit != 0)
}

fn mark(seen: &mut [u64; BITMAP_WORDS], number: u64, received: bool) {
    let (word, bit) = bit_position(number);
    if let Some(word) = seen.get_mut(word) {
        *word = if received { *word | bit } else { *word & !bit };
    }
}

fn bit_position(number: u64) -> (usize, u64) {
    let index = number % WINDOW;
    // The word index is less than `BITMAP_WORDS`, so the cast can't truncate on any platform.
    #[allow(clippy::cast_possible_truncation)]
    let word = (index / 64) as usize;
    (word, 1 << (index % 64))
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_packet_number_is_accepted_once_within_the_replay_window_and_never_below_it() {
        let mut window = ReplayWindow::new();
        assert!(window.accept(5));
        assert!(!window.accept(5));
        assert!(window.accept(4 + WINDOW));
        assert!(!window.accept(5));
        assert!(window.accept(6));
        assert!(window.accept(5 + WINDOW));
        assert!(!window.accept(5), "just below the window");
        assert_eq!(window.highest(), Some(5 + WINDOW));
    }

    #[test]
    fn the_window_handles_packet_numbers_zero_and_u64_max() {
        let mut window = ReplayWindow::new();
        assert!(window.accept(0) && !window.accept(0));
        assert!(window.accept(u64::MAX) && !window.accept(u64::MAX));
        assert!(window.accept(u64::MAX - WINDOW + 1));
        assert!(!window.accept(u64::MAX - WINDOW));
    }

    #[test]
    fn a_replay_window_without_gaps_allocates_no_bitmap() {
        let mut window = ReplayWindow::new();
        for number in [7, 8, 9, 11] {
            assert!(window.accept(number));
        }
        assert!(window.seen.is_some(), "10 is missing");
        assert!(window.accept(10) && window.seen.is_none());
        assert!((7..=11).all(|number| !window.accept(number)));
        assert!(window.accept(6) && window.seen.is_none(), "it came late");
        assert!(window.accept(13));
        assert!((14..13 + WINDOW).all(|number| window.accept(number)));
        assert!(window.accept(13 + WINDOW) && window.seen.is_none(), "12 is below the window");
        assert!(!window.accept(12));
    }

    fn numbers() -> impl Strategy<Value = alloc::vec::Vec<u64>> {
        let number = prop_oneof![0..64u64, 0..3 * WINDOW, any::<u64>()];
        prop::collection::vec(number, 0..200)
    }

    proptest! {
        #[test]
        fn the_replay_window_accepts_the_same_packet_numbers_as_a_reference_set(numbers in numbers()) {
            let (mut window, mut seen) = (ReplayWindow::new(), BTreeSet::new());
            for number in numbers {
                let highest = seen.last().copied().unwrap_or(number);
                let recent = number > highest || highest - number < WINDOW;
                prop_assert_eq!(window.accept(number), recent && seen.insert(number));
            }
        }
    }
}
