//! Hand-made membership messages for tests of other modules.

use alloc::vec::Vec;

use foca::State;

use super::{
    Member,
    codec::{Header, Message, Update, encode},
};
use crate::{identity::NodeId, relay::Span};

/// Encodes a membership message whose type has the wire code `kind`. If that type names a third member, such as a ping
/// target, `src` is used for it.
pub(crate) fn message(src: Member, dst: Member, kind: u8, updates: &[Update]) -> Vec<u8> {
    let (target, origin, probe_number) = (src, src, 1);
    let message = match kind {
        0 => Message::Ping(probe_number),
        1 => Message::Ack(probe_number),
        2 => Message::PingReq { target, probe_number },
        3 => Message::IndirectPing { origin, probe_number },
        4 => Message::IndirectAck { target, probe_number },
        5 => Message::ForwardedAck { origin, probe_number },
        6 => Message::Announce,
        7 => Message::Feed,
        8 => Message::Gossip,
        9 => Message::TurnUndead,
        10 => Message::Relay(None),
        // The span runs from the sender to the node ID whose bytes are all 2.
        _ => Message::Relay(Some(Span { after: src.id, through: NodeId([2; 16]) })),
    };
    encode(&Header { src, src_incarnation: 0, dst, message }, 0, updates)
}

pub(crate) fn update_of(member: Member, incarnation: u16, state: u8) -> Update {
    let state = [State::Alive, State::Suspect, State::Down][usize::from(state)];
    Update::new(member, incarnation, state)
}
