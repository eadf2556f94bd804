//! Prefixes each request to a peer with the ID of its allocation space, so that all spaces can share one request topic.

use alloc::vec::Vec;

use crate::numbers::spaces::SpaceId;

/// Prefixes a request with the length-delimited space ID.
pub(super) fn frame_request(space: SpaceId, question: &[u8]) -> Vec<u8> {
    let space = space.to_bytes();
    let length = u8::try_from(space.len()).unwrap_or(u8::MAX);
    [&[length], space.as_slice(), question].concat()
}

/// Splits a received request into the space ID and the ring's request.
pub fn question_in(body: &[u8]) -> Option<(SpaceId, &[u8])> {
    let (length, rest) = body.split_first()?;
    let (space, question) = rest.split_at_checked(usize::from(*length))?;
    Some((SpaceId::from_bytes(space)?, question))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocator_request_round_trips_with_the_id_of_its_allocation_space() {
        let body = frame_request(SpaceId::Vni, b"question");
        assert_eq!(question_in(&body), Some((SpaceId::Vni, &b"question"[..])));
        assert_eq!(question_in(&[9, b'v']), None);
        assert_eq!(question_in(&[]), None);
    }
}
