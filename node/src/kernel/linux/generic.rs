//! Generic netlink, by which ethtool and WireGuard are reached (`linux/genetlink.h`).

use std::io;

use netlink_packet_core::NLM_F_REQUEST;

use super::{
    attributes::{Attributes, Read},
    socket::{Raw, Socket},
};

/// Bytes of its header.
pub(super) const HEADER: usize = 4;

/// Numbers of its controller.
const CONTROLLER: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

/// The number of a family. The kernel loads its module for that.
pub(super) fn family(socket: &mut Socket, name: &str) -> io::Result<u16> {
    let name = Attributes::default().text(FAMILY_NAME, name).end();
    let answer = socket.ask_raw(message(CONTROLLER, GET_FAMILY, &name))?;
    let id = answer.get(HEADER..).and_then(|body| Read(body).get(FAMILY_ID));
    let id = id.and_then(|id| id.try_into().ok()).ok_or(io::ErrorKind::Unsupported)?;
    Ok(u16::from_ne_bytes(id))
}

/// A request to a family, in its first version.
pub(super) fn message(family: u16, command: u8, attributes: &[u8]) -> Raw {
    Raw { kind: family, flags: NLM_F_REQUEST, body: [&[command, 1, 0, 0], attributes].concat() }
}
