//! Generic netlink, the transport for ethtool and WireGuard requests (`linux/genetlink.h`).

use std::io;

use netlink_packet_core::NLM_F_REQUEST;

use super::{
    attributes::{AttributeReader, Attributes},
    socket::{RawMessage, Socket},
};

/// Size of `struct genlmsghdr`, in bytes.
pub(super) const HEADER_LEN: usize = 4;

/// `GENL_ID_CTRL`, the family that resolves family names.
const CONTROLLER: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// Resolves a family name to its ID, which makes the kernel load the family's module.
pub(super) fn family(socket: &mut Socket, name: &str) -> io::Result<u16> {
    let name = Attributes::default().text(FAMILY_NAME, name).end();
    let answer = socket.request_raw(message(CONTROLLER, GET_FAMILY, &name))?;
    let id = answer.get(HEADER_LEN..).and_then(|body| AttributeReader(body).get(FAMILY_ID));
    let id = id.and_then(|id| id.try_into().ok()).ok_or(io::ErrorKind::Unsupported)?;
    Ok(u16::from_ne_bytes(id))
}

/// Builds a request for version 1 of a family.
pub(super) fn message(family: u16, command: u8, attributes: &[u8]) -> RawMessage {
    RawMessage {
        kind: family,
        flags: NLM_F_REQUEST,
        body: [&[command, 1, 0, 0], attributes].concat(),
    }
}
