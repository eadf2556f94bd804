//! Parses fuzz input as a script: a sequence of steps, each with an operation code, a length and the operation's data.
//!
//! Every byte sequence is a valid script, so no mutation by the fuzzer is wasted on syntax. Scripts can also be
//! encoded, so that seed inputs can be built from real messages.

/// The maximum number of steps of one input; more would only be slow.
const MAX_STEPS: usize = 64;

/// The steps of an input.
#[derive(Clone, Debug)]
pub struct Script<'a> {
    rest: &'a [u8],
    left: usize,
}

impl<'a> Script<'a> {
    /// Reads an input.
    pub fn new(input: &'a [u8]) -> Self {
        Self { rest: input, left: MAX_STEPS }
    }
}

impl<'a> Iterator for Script<'a> {
    type Item = (u8, &'a [u8]);

    /// The next operation and its data. A length beyond the end means all remaining bytes.
    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        let (&[operation, high, low], rest) = self.rest.split_first_chunk()?;
        let length = usize::from(u16::from_be_bytes([high, low])).min(rest.len());
        let (about, rest) = rest.split_at(length);
        self.rest = rest;
        Some((operation, about))
    }
}

/// Encodes steps as an input.
///
/// # Panics
/// If there are too many steps, or one has more than 65,535 bytes of data.
pub fn write<'a>(steps: impl IntoIterator<Item = (u8, &'a [u8])>) -> Vec<u8> {
    let steps: Vec<_> = steps.into_iter().collect();
    let mut input = Vec::new();
    for (operation, about) in &steps {
        let length = u16::try_from(about.len()).expect("a step of a seed is short");
        input.push(*operation);
        input.extend(length.to_be_bytes());
        input.extend(*about);
    }
    assert!(Script::new(&input).eq(steps), "a seed has few steps");
    input
}

/// Removes and returns the first byte of `from`, or returns 0 if `from` is empty.
pub fn byte(from: &mut &[u8]) -> u8 {
    let Some((first, rest)) = from.split_first() else { return 0 };
    *from = rest;
    *first
}

/// Takes this many bytes from the front, or all if there are fewer.
pub fn bytes<'a>(from: &mut &'a [u8], count: usize) -> &'a [u8] {
    let (taken, rest) = from.split_at(count.min(from.len()));
    *from = rest;
    taken
}
