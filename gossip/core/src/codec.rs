//! Serialises messages with bincode 2 and variable-length integers. No other module depends on the encoding.
//!
//! bincode is unmaintained though complete (RUSTSEC-2025-0141); replacing it concerns this file only.
//! Only authenticated bytes are decoded, always within a limit, and trailing bytes are an error.

use alloc::vec::Vec;

use serde::{Serialize, de::DeserializeOwned};

/// A decoding error: the input is malformed, exceeds the size limit, or has trailing bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed message")]
pub struct Malformed;

/// Maximum number of bytes that decoding one message may allocate. The limit is sized for a stream message.
pub const DECODE_LIMIT: usize = 4 * 1024 * 1024;

fn encoding() -> bincode::config::Configuration {
    bincode::config::standard()
}

/// Encodes a message. Our messages are plain data, for which encoding cannot fail.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(message, encoding()).unwrap_or_default()
}

/// Decodes exactly one message from all of `bytes`.
///
/// # Errors
/// [`Malformed`] if the bytes are not one whole message within [`DECODE_LIMIT`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    let (message, rest) = decode_prefix(bytes)?;
    if rest.is_empty() { Ok(message) } else { Err(Malformed) }
}

/// Decodes one message from the front of `bytes` and returns what follows it.
///
/// # Errors
/// [`Malformed`] as for [`decode`], trailing bytes excepted.
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), Malformed> {
    let limited = encoding().with_limit::<DECODE_LIMIT>();
    let (message, read) =
        bincode::serde::decode_from_slice(bytes, limited).map_err(|_| Malformed)?;
    Ok((message, bytes.get(read..).ok_or(Malformed)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_rejects_trailing_bytes_after_a_message() {
        let mut bytes = encode(&(7u64, [1u8; 4]));
        assert_eq!(decode::<(u64, [u8; 4])>(&bytes), Ok((7, [1; 4])));
        bytes.push(0);
        assert_eq!(decode::<(u64, [u8; 4])>(&bytes), Err(Malformed));
    }

    #[test]
    fn a_huge_length_prefix_is_rejected_without_allocating() {
        let huge = encode(&u64::MAX);
        assert_eq!(decode::<Vec<u64>>(&huge), Err(Malformed));
    }
}
