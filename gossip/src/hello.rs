//! The clear-text preamble of a handshake: the connecting side's hello, and the reply head or refusal.
//!
//! The preamble must not contain secrets. It is neither encrypted nor authenticated, so anyone can forge a
//! refusal.
//!
//! Hello, 18 bytes: magic `NDBs` | version | mode (0 member, 1 join) | cluster tag 4 | token ID 8 (zero for
//! members). Reply head, 6 bytes: magic `NDBr` | version | status (0 proceed, else a [`Refusal`]). Magic,
//! version and mode or status keep their places in every future version, so that two versions can report the
//! mismatch.
//!
//! Members send version 1 whatever their release, so that an outdated member can still be notified. A joiner
//! sends the highest protocol version that it supports, and is refused immediately if that is too old.

use netdb_gossip_core::{
    packet::{ClusterTag, FIRST_VERSION, LAST_VERSION},
    token::TokenId,
};

/// The version of hello, handshake and records between members.
pub const STREAM_VERSION: u8 = FIRST_VERSION;

/// Length of the hello's prefix (magic, version and mode), which has the same layout in every version.
pub(crate) const PREFIX_LEN: usize = 6;
/// Length of a hello.
pub(crate) const HELLO_LEN: usize = 18;
/// Length of the plaintext reply to a hello, in bytes.
pub(crate) const REPLY_LEN: usize = 6;

const HELLO_MAGIC: [u8; 4] = *b"NDBs";
const REPLY_MAGIC: [u8; 4] = *b"NDBr";
const MODE_MEMBER: u8 = 0;
const MODE_JOIN: u8 = 1;
const STATUS_PROCEED: u8 = 0;

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// A stream between two members.
    Member,
    /// A join with the token of this ID.
    Join(TokenId),
}

/// The first bytes of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) version: u8,
    pub(crate) tag: ClusterTag,
    pub(crate) mode: Mode,
}

/// Why bytes are not a valid hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadHello {
    /// The magic number or mode is invalid.
    WrongProtocol,
    /// The hello has a protocol version that this node does not support. `join` is set if the client is a joining node,
    /// because only joining nodes are told the reason.
    Version { join: bool },
}

/// Why a join is refused. The reason is sent in plaintext if the refusal comes before the handshake, and encrypted
/// otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The token is for another cluster.
    #[error("the join token is for a different cluster")]
    OtherCluster,
    /// The token is unknown, because it was mistyped or has been replaced.
    #[error("the join token is wrong or has been rotated")]
    TokenUnknown,
    /// The token has expired.
    #[error("the join token has expired")]
    TokenExpired,
    /// The two programs support different versions of this protocol.
    #[error("the host uses an incompatible version of the stream protocol")]
    Version,
    /// The cluster has reached its maximum size.
    #[error("the cluster is full")]
    ClusterFull,
    /// The node cannot respond now; try again, or another node.
    #[error("the host is busy")]
    Busy,
}

impl Refusal {
    /// The code on the wire.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::OtherCluster => 1,
            Self::TokenUnknown => 2,
            Self::TokenExpired => 3,
            Self::Version => 4,
            Self::ClusterFull => 5,
            Self::Busy => 6,
        }
    }

    /// The refusal with this code, if it is a known one.
    pub(crate) fn from_code(code: u8) -> Option<Self> {
        [
            Self::OtherCluster,
            Self::TokenUnknown,
            Self::TokenExpired,
            Self::Version,
            Self::ClusterFull,
            Self::Busy,
        ]
        .into_iter()
        .find(|refusal| refusal.code() == code)
    }
}

impl Hello {
    /// Creates the hello that opens a stream between members.
    pub(crate) fn member(tag: ClusterTag) -> Self {
        Self { version: STREAM_VERSION, tag, mode: Mode::Member }
    }

    pub(crate) fn to_bytes(self) -> [u8; HELLO_LEN] {
        let (mode, token) = match self.mode {
            Mode::Member => (MODE_MEMBER, [0; 8]),
            Mode::Join(TokenId(id)) => (MODE_JOIN, id),
        };
        let parts: [&[u8]; 5] = [&HELLO_MAGIC, &[self.version], &[mode], &self.tag.0, &token];
        let mut bytes = [0; HELLO_LEN];
        bytes.iter_mut().zip(parts.into_iter().flatten()).for_each(|(to, from)| *to = *from);
        bytes
    }

    /// Validates the magic number, version and mode at the start of a hello.
    pub(crate) fn check_prefix(prefix: [u8; PREFIX_LEN]) -> Result<(), BadHello> {
        let [a, b, c, d, version, mode] = prefix;
        if [a, b, c, d] != HELLO_MAGIC {
            return Err(BadHello::WrongProtocol);
        }
        match (mode, version) {
            (MODE_JOIN, FIRST_VERSION..=LAST_VERSION) | (MODE_MEMBER, STREAM_VERSION) => Ok(()),
            (MODE_JOIN | MODE_MEMBER, _) => Err(BadHello::Version { join: mode == MODE_JOIN }),
            _ => Err(BadHello::WrongProtocol),
        }
    }

    /// Decodes a whole hello.
    pub(crate) fn from_bytes(bytes: [u8; HELLO_LEN]) -> Result<Self, BadHello> {
        let (prefix, rest) = bytes.split_first_chunk().ok_or(BadHello::WrongProtocol)?;
        Self::check_prefix(*prefix)?;
        let (tag, token) = rest.split_first_chunk().ok_or(BadHello::WrongProtocol)?;
        let token = token.first_chunk::<8>().ok_or(BadHello::WrongProtocol)?;
        let [.., version, mode] = *prefix;
        let mode = if mode == MODE_JOIN { Mode::Join(TokenId(*token)) } else { Mode::Member };
        Ok(Self { version, tag: ClusterTag(*tag), mode })
    }
}

/// The accepting side's answer before its part of the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The handshake continues.
    Proceed,
    /// The join is refused for this reason.
    Refused(Refusal),
}

/// Why bytes are not a valid reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadReply {
    /// The magic number or status is invalid.
    WrongProtocol,
    /// The reply has this protocol version, which differs from the version in the hello.
    Version(u8),
}

impl Reply {
    /// Encodes the reply to a hello. `version` must be the version in that hello, because the initiator accepts no
    /// other version. For [`Refusal::Version`], pass the version that the cluster requires instead.
    pub(crate) fn to_bytes(self, version: u8) -> [u8; REPLY_LEN] {
        let status = match self {
            Self::Proceed => STATUS_PROCEED,
            Self::Refused(refusal) => refusal.code(),
        };
        let [a, b, c, d] = REPLY_MAGIC;
        [a, b, c, d, version, status]
    }

    /// Decodes the reply to a hello of version `sent_version`.
    pub(crate) fn from_bytes(bytes: [u8; REPLY_LEN], sent_version: u8) -> Result<Self, BadReply> {
        let [a, b, c, d, version, status] = bytes;
        if [a, b, c, d] != REPLY_MAGIC {
            return Err(BadReply::WrongProtocol);
        }
        if version != sent_version {
            return Err(BadReply::Version(version));
        }
        match (status, Refusal::from_code(status)) {
            (STATUS_PROCEED, _) => Ok(Self::Proceed),
            (_, Some(Refusal::Version)) => Err(BadReply::Version(version)),
            (_, refusal) => refusal.map(Self::Refused).ok_or(BadReply::WrongProtocol),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hello_message_round_trips_through_encoding_and_decoding() {
        for mode in [Mode::Member, Mode::Join(TokenId([7; 8]))] {
            let hello = Hello { version: 1, tag: ClusterTag([1, 2, 3, 4]), mode };
            assert_eq!(Hello::from_bytes(hello.to_bytes()), Ok(hello));
        }
    }

    #[test]
    fn a_wrong_version_and_a_wrong_protocol_give_different_errors() {
        let mut bytes =
            Hello { version: 1, tag: ClusterTag([0; 4]), mode: Mode::Join(TokenId([0; 8])) }
                .to_bytes();
        bytes[4] = LAST_VERSION;
        assert_eq!(Hello::from_bytes(bytes).map(|hello| hello.version), Ok(LAST_VERSION));
        bytes[4] += 1;
        assert_eq!(Hello::from_bytes(bytes), Err(BadHello::Version { join: true }));
        bytes[0] = b'G';
        assert_eq!(Hello::from_bytes(bytes), Err(BadHello::WrongProtocol));
    }

    #[test]
    fn every_join_refusal_reason_round_trips_through_its_wire_code() {
        for code in 1..=6 {
            let refusal = Refusal::from_code(code).unwrap();
            assert_eq!(refusal.code(), code);
            let reply = Reply::Refused(refusal);
            let read = match refusal {
                Refusal::Version => Err(BadReply::Version(1)),
                _ => Ok(reply),
            };
            assert_eq!(Reply::from_bytes(reply.to_bytes(1), 1), read);
        }
        assert_eq!(Refusal::from_code(0), None);
        assert_eq!(Refusal::from_code(7), None);
        let mut future = Reply::Proceed.to_bytes(1);
        future[4] = 9;
        assert_eq!(Reply::from_bytes(future, 1), Err(BadReply::Version(9)));
    }
}
