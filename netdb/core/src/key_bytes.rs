//! The bytes of a row's key, cheap to compare: every lookup of a row compares about twenty keys.

use alloc::boxed::Box;
use core::{
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    ops::Deref,
};

/// The longest key stored inline: what fits into a pointer, a length and a discriminant.
const MAX_INLINE_LEN: usize = 22;

/// The key of a row, ordered bytewise. Short keys, which most are, are stored inline.
#[derive(Clone)]
pub struct KeyBytes(Repr);

#[derive(Clone)]
enum Repr {
    /// An inline key, padded with zeroes.
    Short {
        length: u8,
        bytes: [u8; MAX_INLINE_LEN],
    },
    Long(Box<[u8]>),
}

impl Deref for KeyBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Short { length, bytes } => bytes.get(..usize::from(*length)).unwrap_or_default(),
            Repr::Long(bytes) => bytes,
        }
    }
}

impl<T: AsRef<[u8]>> From<T> for KeyBytes {
    fn from(from: T) -> Self {
        let from = from.as_ref();
        let mut bytes = [0; MAX_INLINE_LEN];
        match (bytes.get_mut(..from.len()), u8::try_from(from.len())) {
            (Some(room), Ok(length)) => {
                room.copy_from_slice(from);
                Self(Repr::Short { length, bytes })
            }
            _ => Self(Repr::Long(from.into())),
        }
    }
}

impl Default for KeyBytes {
    fn default() -> Self {
        Self(Repr::Short { length: 0, bytes: [0; MAX_INLINE_LEN] })
    }
}

impl Ord for KeyBytes {
    fn cmp(&self, other: &Self) -> Ordering {
        match (&self.0, &other.0) {
            (
                Repr::Short { length, bytes },
                Repr::Short { length: other_length, bytes: other_bytes },
            ) => {
                // Compare the zero-padded keys as big-endian integers. Keys that differ only in trailing zero bytes
                // compare equal that way, so the length breaks the tie.
                let numbers = |bytes: &[u8; MAX_INLINE_LEN]| {
                    let [begin, end] = [bytes.first_chunk(), bytes.last_chunk()];
                    [begin, end]
                        .map(|bytes| u128::from_be_bytes(bytes.copied().unwrap_or_default()))
                };
                numbers(bytes).cmp(&numbers(other_bytes)).then(length.cmp(other_length))
            }
            _ => (**self).cmp(&**other),
        }
    }
}

impl PartialOrd for KeyBytes {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for KeyBytes {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for KeyBytes {}

impl Hash for KeyBytes {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl fmt::Debug for KeyBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    /// Generates keys that often share a prefix. They use only a few byte values, including zero, and their lengths are
    /// close to the limit for inline storage.
    fn keys() -> impl Strategy<Value = Vec<u8>> {
        vec(prop_oneof![Just(0), Just(1), Just(255)], 0..MAX_INLINE_LEN + 4)
    }

    proptest! {
        #[test]
        fn keys_sort_like_byte_slices(one in keys(), other in keys(), cut in 0..MAX_INLINE_LEN + 4) {
            let begin = one.get(..cut).unwrap_or(&one).to_vec();
            for other in [other, begin] {
                let kept = [&one, &other].map(KeyBytes::from);
                prop_assert_eq!([&*kept[0], &*kept[1]], [&one[..], &other[..]]);
                prop_assert_eq!(kept[0].cmp(&kept[1]), one.cmp(&other));
            }
        }
    }

    #[test]
    fn the_row_key_byte_string_type_occupies_24_bytes() {
        assert_eq!(size_of::<KeyBytes>(), 24);
    }
}
