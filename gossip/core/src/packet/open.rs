//! Authenticates and decrypts received packets in place.

use chacha20poly1305::{
    Tag, XChaCha20Poly1305, XNonce,
    aead::{AeadInOut, KeyInit},
};

use super::{
    ClusterTag, DropReason, Frames, MAX_MTU, SharedKey, TAG_LEN,
    header::{self, Aad, Header, ID_LEN},
    pair_keys, varint,
};
use crate::{
    identity::{Generation, NodeId},
    keyring::{Key, KeyId, Keyring},
};

/// A decrypted and authenticated packet.
#[derive(Clone, Debug)]
pub struct Opened<'a> {
    /// The protocol version that the sender used.
    pub version: u8,
    /// The sender's ID. Unless the `proven` field is `true`, any holder of the cluster key could have forged this ID.
    pub sender: NodeId,
    /// Whether the packet was sealed with a key that only this node and the sender have.
    pub proven: bool,
    /// The sender's generation.
    pub generation: Generation,
    /// The sender's number for this packet, for acknowledgements and the [replay
    /// window](super::ReplayWindow).
    pub number: u64,
    /// Whether the packet was sealed for this node only.
    pub addressed: bool,
    /// The cluster key that encrypted the packet, or from which the pairwise key was derived.
    pub key: KeyId,
    /// The frames in the packet.
    pub frames: Frames<'a>,
}

/// Reads the sender and the cluster key ID from a packet that is sealed with a pairwise key. Returns `None`
/// for a packet that is sealed with the cluster key.
pub fn proven_sender(
    packet: &[u8],
    cluster: ClusterTag,
) -> Result<Option<(NodeId, KeyId)>, DropReason> {
    let header = parse_header(packet, cluster)?;
    Ok(header.sender.map(|sender| (sender, header.key)))
}

/// Whether a packet that is encrypted with a pairwise key ends its nonce with a valid tag (the *pass*), which proves
/// that the sender knows the cluster key `key`.
pub(crate) fn has_cluster_key_proof(
    packet: &[u8],
    cluster: ClusterTag,
    me: NodeId,
    key: &Key,
) -> bool {
    let Ok(Header { sender: Some(sender), nonce, .. }) = parse_header(packet, cluster) else {
        return false;
    };
    // Compare as integers, which takes constant time.
    let pass = u64::from_be_bytes(pair_keys::pass(key, me, sender));
    nonce.last_chunk().is_some_and(|end| u64::from_be_bytes(*end) == pass)
}

/// Decrypts a packet that is sealed with a cluster key. Use [`open_between`] for pairwise keys. On an error,
/// the buffer may have been overwritten.
pub fn open<'a>(
    packet: &'a mut [u8],
    cluster: ClusterTag,
    me: NodeId,
    keyring: &Keyring,
) -> Result<Opened<'a>, DropReason> {
    let header = parse_header(packet, cluster)?;
    let key = keyring.get(header.key).ok_or(DropReason::UnknownKey)?;
    if header.sender.is_some() {
        return Err(DropReason::NotOpened);
    }
    decrypt(packet, &header, me, key.secret())
}

/// Opens a packet that was sealed for `me` with a pairwise key.
pub fn open_between<'a>(
    packet: &'a mut [u8],
    cluster: ClusterTag,
    me: NodeId,
    key: &SharedKey,
) -> Result<Opened<'a>, DropReason> {
    let header = parse_header(packet, cluster)?;
    if header.sender.is_none() || header.key != key.epoch() {
        return Err(DropReason::NotOpened);
    }
    decrypt(packet, &header, me, key.secret())
}

fn parse_header(packet: &[u8], cluster: ClusterTag) -> Result<Header, DropReason> {
    if packet.len() > MAX_MTU {
        return Err(DropReason::Oversized);
    }
    Header::parse(packet, cluster)
}

fn decrypt<'a>(
    packet: &'a mut [u8],
    header: &Header,
    me: NodeId,
    secret: &[u8; 32],
) -> Result<Opened<'a>, DropReason> {
    let (head, sealed) =
        packet.split_first_chunk_mut::<{ header::LEN }>().ok_or(DropReason::Truncated)?;
    let clear = if header.sender.is_some() { ID_LEN } else { 0 };
    let sealed = sealed.get_mut(clear..).ok_or(DropReason::Truncated)?;
    let (body, tag) = sealed.split_last_chunk_mut::<TAG_LEN>().ok_or(DropReason::Truncated)?;
    let aad = Aad::new(head, header.sender, header.addressed.then_some(me));
    XChaCha20Poly1305::new(secret.into())
        .decrypt_inout_detached(
            &XNonce::from(header.nonce),
            aad.as_slice(),
            (&mut *body).into(),
            &Tag::from(*tag),
        )
        .map_err(|_| DropReason::NotOpened)?;
    parse(body, header).ok_or(DropReason::Malformed)
}

fn parse<'a>(body: &'a [u8], header: &Header) -> Option<Opened<'a>> {
    let (sender, mut rest) = match header.sender {
        Some(proven) => (proven, body),
        None => body.split_first_chunk::<ID_LEN>().map(|(id, rest)| (NodeId(*id), rest))?,
    };
    let generation = Generation(varint::take(&mut rest)?);
    let number = varint::take(&mut rest)?;
    Some(Opened {
        version: header.version,
        sender,
        proven: header.sender.is_some(),
        generation,
        number,
        addressed: header.addressed,
        key: header.key,
        frames: Frames::check(rest)?,
    })
}
