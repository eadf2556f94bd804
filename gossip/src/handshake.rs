//! The handshake: Noise XX between two members, `XXpsk3` between a joiner and a member, including the proof
//! that each side is the [`NodeId`] it claims. The callers enforce limits and timeouts.
//!
//! This module must never return a peer unless both of its keys were proven in this very handshake.
//!
//! # Proof of identity
//!
//! Noise proves that a peer holds the X25519 key that it uses as its static key. A `NodeId` is the hash
//! of that key and an Ed25519 key, so each side adds in its handshake payload its Ed25519 public key and
//! a signature. The X25519 half is not sent: it *is* the Noise static key, so no identity can be claimed
//! whose exchange key differs from the one in use.
//!
//! The signature covers a domain string, the role, the Noise handshake hash so far and the signer's own
//! X25519 key. A certificate made once (over the X25519 key and the cluster ID) would be cheaper, but a thief
//! of the X25519 key alone could replay it forever, and it would not prove freshness. The
//! handshake hash before the responder's message covers the prologue and the initiator's fresh ephemeral key;
//! the one before the initiator's message covers everything that the responder sent too. So each signature
//! answers a challenge of the other side, belongs to one connection, one cluster and one direction, and needs
//! both secret keys. The signer's own X25519 key is covered so that no node can pass off another's
//! Ed25519 key as part of its own identity.
//!
//! The prologue is the hello and the whole [`ClusterId`], of which the hello shows four bytes. A peer
//! that knows only those four bytes can't complete a handshake. An eavesdropper learns no
//! identity. Anyone who connects can learn the responder's public keys, which are no secret (a prologue
//! is authenticated, not hidden).
//!
//! All-zero and other low-order X25519 keys are refused: the secret shared with them is known to
//! everybody.

use std::sync::Arc;

use netdb_gossip_core::{
    authority::is_signed,
    identity::{ClusterId, Identity, NodeId, PublicIdentity},
};
use snow::{HandshakeState, StatelessTransportState};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use zeroize::Zeroizing;

use crate::hello::{BadReply, Hello, Mode, REPLY_LEN, Refusal, Reply};

const MEMBER_PATTERN: &str = "Noise_XX_25519_ChaChaPoly_BLAKE2s";
const JOIN_PATTERN: &str = "Noise_XXpsk3_25519_ChaChaPoly_BLAKE2s";
const PSK_POSITION: u8 = 3;

/// Maximum size of a handshake message, in bytes. The largest actual message is 192 bytes.
const MAX_HANDSHAKE_MESSAGE: usize = 512;

/// Length of an identity proof: an Ed25519 public key and a signature.
const PROOF_LEN: usize = 32 + 64;
const SIGNATURE_DOMAIN: &[u8] = b"netdb stream identity 1";
const INITIATOR: u8 = b'i';
const RESPONDER: u8 = b'r';

/// A pre-shared key of a join.
pub type Psk = Zeroizing<[u8; 32]>;

/// This node's identity and cluster.
pub(crate) struct Keys {
    pub(crate) identity: Identity,
    pub(crate) cluster: ClusterId,
}

/// The result of a handshake: the ciphers of both directions and the authenticated peer.
pub(crate) struct SecureSession {
    pub(crate) session: Arc<StatelessTransportState>,
    pub(crate) peer: PublicIdentity,
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The connection broke or was closed.
    #[error("connection lost: {0}")]
    Io(#[from] std::io::Error),
    /// The other side does not support our protocol.
    #[error("the peer does not use the netdb protocol")]
    WrongProtocol,
    /// The peer uses an incompatible protocol version.
    #[error("unsupported protocol version {0}")]
    Version(u8),
    /// The other side refused in plaintext.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// Keys, cluster or pre-shared key don't match, or the bytes were changed on the way.
    #[error("the handshake could not be decrypted")]
    NotOpened,
    /// The peer's proof of identity is invalid.
    #[error("the peer failed to prove its identity")]
    Identity,
    /// The peer has this node's own keys. Either this node has connected to itself, or the peer runs from a copy of
    /// this node's state directory.
    #[error("the peer has the identity of this host")]
    OwnIdentity,
    /// The peer closed the connection after both sides were authenticated, which means that it doesn't accept this node
    /// as a member.
    #[error("the peer rejected this host")]
    NotAdmitted,
    /// The peer is authenticated, but it is not the expected node.
    #[error("the address belongs to a different host, {0}")]
    WrongPeer(NodeId),
}

impl From<snow::Error> for HandshakeError {
    fn from(_: snow::Error) -> Self {
        Self::NotOpened
    }
}

/// Runs the connecting side. With `expected`, any other peer is rejected before this node reveals its
/// identity.
pub(crate) async fn initiate<S>(
    stream: &mut S,
    keys: &Keys,
    hello: Hello,
    psk: Option<&Psk>,
    expected: Option<NodeId>,
) -> Result<SecureSession, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut noise = build(keys, hello, psk, INITIATOR)?;
    let mut first = hello.to_bytes().to_vec();
    push_message(&mut noise, &[], &mut first)?;
    stream.write_all(&first).await?;

    let mut reply = [0; REPLY_LEN];
    stream.read_exact(&mut reply).await?;
    match Reply::from_bytes(reply, hello.version) {
        Ok(Reply::Proceed) => {}
        Ok(Reply::Refused(refusal)) => return Err(HandshakeError::Refused(refusal)),
        Err(BadReply::WrongProtocol) => return Err(HandshakeError::WrongProtocol),
        Err(BadReply::Version(version)) => return Err(HandshakeError::Version(version)),
    }
    let peer = read_proof(stream, &mut noise, RESPONDER, keys).await?;
    if let Some(expected) = expected
        && peer.node_id() != expected
    {
        return Err(HandshakeError::WrongPeer(peer.node_id()));
    }
    let mut last = Vec::new();
    let proof = identity_proof(keys, &noise, INITIATOR);
    push_message(&mut noise, &proof, &mut last)?;
    stream.write_all(&last).await?;
    Ok(SecureSession { session: Arc::new(noise.into_stateless_transport_mode()?), peer })
}

/// Runs the accepting side, after the hello has been read and accepted.
pub(crate) async fn respond<S>(
    stream: &mut S,
    keys: &Keys,
    hello: Hello,
    psk: Option<&Psk>,
) -> Result<SecureSession, HandshakeError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut noise = build(keys, hello, psk, RESPONDER)?;
    let empty = read_message(stream, &mut noise).await?;
    if !empty.is_empty() {
        return Err(HandshakeError::NotOpened);
    }
    let mut answer = Reply::Proceed.to_bytes(hello.version).to_vec();
    let proof = identity_proof(keys, &noise, RESPONDER);
    push_message(&mut noise, &proof, &mut answer)?;
    stream.write_all(&answer).await?;
    let peer = read_proof(stream, &mut noise, INITIATOR, keys).await?;
    Ok(SecureSession { session: Arc::new(noise.into_stateless_transport_mode()?), peer })
}

fn build(
    keys: &Keys,
    hello: Hello,
    psk: Option<&Psk>,
    role: u8,
) -> Result<HandshakeState, snow::Error> {
    configure(builder_for(hello)?, keys, hello, psk, role)
}

fn builder_for(hello: Hello) -> Result<snow::Builder<'static>, snow::Error> {
    let pattern = match hello.mode {
        Mode::Member => MEMBER_PATTERN,
        Mode::Join(_) => JOIN_PATTERN,
    };
    Ok(snow::Builder::new(pattern.parse()?))
}

fn configure(
    builder: snow::Builder<'_>,
    keys: &Keys,
    hello: Hello,
    psk: Option<&Psk>,
    role: u8,
) -> Result<HandshakeState, snow::Error> {
    let secret = Zeroizing::new(keys.identity.exchange_secret().to_bytes());
    let prologue = [hello.to_bytes().as_slice(), &keys.cluster.0].concat();
    let mut builder = builder.local_private_key(secret.as_slice())?.prologue(&prologue)?;
    if let Some(psk) = psk {
        builder = builder.psk(PSK_POSITION, psk)?;
    }
    if role == INITIATOR { builder.build_initiator() } else { builder.build_responder() }
}

/// Appends the next handshake message, length first.
fn push_message(
    noise: &mut HandshakeState,
    payload: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), HandshakeError> {
    let mut message = [0; MAX_HANDSHAKE_MESSAGE];
    let len = noise.write_message(payload, &mut message)?;
    let prefix = u16::try_from(len).map_err(|_| HandshakeError::NotOpened)?;
    out.extend_from_slice(&prefix.to_be_bytes());
    out.extend_from_slice(message.get(..len).unwrap_or_default());
    Ok(())
}

/// Reads the next handshake message and returns its payload.
async fn read_message<S: AsyncRead + Unpin>(
    stream: &mut S,
    noise: &mut HandshakeState,
) -> Result<Vec<u8>, HandshakeError> {
    let len = usize::from(stream.read_u16().await?);
    let mut message = [0; MAX_HANDSHAKE_MESSAGE];
    let message = message.get_mut(..len).ok_or(HandshakeError::WrongProtocol)?;
    stream.read_exact(message).await?;
    let mut payload = vec![0; MAX_HANDSHAKE_MESSAGE];
    let read = noise.read_message(message, &mut payload)?;
    payload.truncate(read);
    Ok(payload)
}

fn signed_bytes(noise: &HandshakeState, role: u8, exchange: &[u8; 32]) -> Vec<u8> {
    [SIGNATURE_DOMAIN, &[role], noise.get_handshake_hash(), exchange].concat()
}

/// Builds this node's identity proof: its Ed25519 public key and a signature over the handshake hash.
fn identity_proof(keys: &Keys, noise: &HandshakeState, role: u8) -> Vec<u8> {
    let public = keys.identity.public();
    let signature = keys.identity.sign(&signed_bytes(noise, role, &public.exchange));
    [public.sign.as_slice(), &signature].concat()
}

/// Reads the peer's message and checks the proof in it.
async fn read_proof<S: AsyncRead + Unpin>(
    stream: &mut S,
    noise: &mut HandshakeState,
    role: u8,
    keys: &Keys,
) -> Result<PublicIdentity, HandshakeError> {
    // The peer signed the handshake hash as it was before this message, so save the hash first. The peer's static key
    // is known only after the message is read.
    let hash_before = noise.get_handshake_hash().to_vec();
    let payload = read_message(stream, noise).await?;
    let proof: [u8; PROOF_LEN] = payload.try_into().map_err(|_| HandshakeError::Identity)?;
    let (sign, signature) = proof.split_first_chunk::<32>().ok_or(HandshakeError::Identity)?;
    let exchange: [u8; 32] = noise
        .get_remote_static()
        .and_then(|key| key.try_into().ok())
        .ok_or(HandshakeError::Identity)?;
    let peer = PublicIdentity { sign: *sign, exchange };
    let signed = [SIGNATURE_DOMAIN, &[role], &hash_before, &exchange].concat();
    // Key agreement fails if the peer's key has small order.
    let is_proven = keys.identity.agree(&peer).is_some() && is_signed(sign, &signed, signature);
    if !is_proven {
        return Err(HandshakeError::Identity);
    }
    if peer == keys.identity.public() { Err(HandshakeError::OwnIdentity) } else { Ok(peer) }
}

#[cfg(test)]
mod tests;
