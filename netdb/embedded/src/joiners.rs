//! Recognises the requests that nodes with a valid token send to a member's application before they join.

#[cfg(feature = "unstable")]
pub(crate) mod queue;

use netdb_gossip::JoinRefusal;

/// The prefix that distinguishes an application request from a join request. It encodes two empty strings and one more
/// byte. Join requests and lookups of a replaced node never start this way.
const PREFIX: [u8; 3] = [0, 0, 1];

/// Encodes an application request.
#[cfg(feature = "unstable")]
pub(crate) fn question(body: &[u8]) -> Vec<u8> {
    [&PREFIX, body].concat()
}

/// Returns the payload if `request` is an application request.
pub(crate) fn body(request: &[u8]) -> Option<&[u8]> {
    request.strip_prefix(&PREFIX)
}

/// The response of a member whose application serves no such requests.
pub(crate) fn unhandled() -> JoinRefusal {
    JoinRefusal::Text(
        "the contacted host does not handle this kind of request from joining hosts".to_owned(),
    )
}
