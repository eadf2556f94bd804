//! Both sides of the handshake over a pipe, with forged proofs on either.

use netdb_gossip_core::packet::ClusterTag;
use rand::SeedableRng;
use tokio::io::DuplexStream;

use super::*;

const CLUSTER: ClusterId = ClusterId([7; 16]);

fn keys(seed: u8) -> Keys {
    let identity = Identity::generate(&mut rand_chacha::ChaCha20Rng::from_seed([seed; 32]));
    Keys { identity, cluster: CLUSTER }
}

/// Builds an identity from the signing key of test node `sign` and the key exchange key of test node `exchange`.
fn mixed(sign: u8, exchange: u8) -> Keys {
    let (sign, exchange) = (keys(sign).identity.to_bytes(), keys(exchange).identity.to_bytes());
    let bytes = [&sign[..32], &exchange[32..]].concat();
    Keys { identity: Identity::from_bytes(&bytes.try_into().unwrap()), cluster: CLUSTER }
}

fn hello() -> Hello {
    Hello::member(ClusterTag::of(CLUSTER))
}

async fn read_hello(stream: &mut DuplexStream) {
    let mut bytes = [0; crate::hello::HELLO_LEN];
    stream.read_exact(&mut bytes).await.unwrap();
}

type Ends = (Result<SecureSession, HandshakeError>, Result<SecureSession, HandshakeError>);

/// Runs both sides; each end is dropped when its side gives up.
async fn run(
    one: &Keys,
    two: &Keys,
    hello: Hello,
    psks: [Option<Psk>; 2],
    expected: Option<NodeId>,
) -> Ends {
    let (mut left, mut right) = tokio::io::duplex(4096);
    let [first, second] = psks;
    let initiator = async move { initiate(&mut left, one, hello, first.as_ref(), expected).await };
    let responder = async move {
        read_hello(&mut right).await;
        respond(&mut right, two, hello, second.as_ref()).await
    };
    tokio::join!(initiator, responder)
}

#[tokio::test]
async fn the_handshake_gives_each_side_the_peer_identity() {
    let (one, two) = (keys(1), keys(2));
    let (first, second) =
        run(&one, &two, hello(), [None, None], Some(two.identity.node_id())).await;
    assert_eq!(first.unwrap().peer, two.identity.public());
    assert_eq!(second.unwrap().peer, one.identity.public());
}

#[tokio::test]
async fn the_initiator_aborts_the_handshake_with_an_unexpected_peer() {
    let (one, two) = (keys(1), keys(2));
    let wanted = keys(3).identity.node_id();
    let (first, second) = run(&one, &two, hello(), [None, None], Some(wanted)).await;
    assert!(matches!(first, Err(HandshakeError::WrongPeer(id)) if id == two.identity.node_id()));
    assert!(matches!(second, Err(HandshakeError::Io(_))));
}

#[tokio::test]
async fn the_handshake_fails_between_clusters_even_if_their_short_cluster_id_hashes_match() {
    let (one, mut two) = (keys(1), keys(2));
    two.cluster = ClusterId([8; 16]);
    let (first, second) = run(&one, &two, hello(), [None, None], None).await;
    assert!(matches!(first, Err(HandshakeError::NotOpened)));
    assert!(second.is_err());
}

#[tokio::test]
async fn a_join_needs_the_same_pre_shared_key_on_both_sides() {
    let (one, two) = (keys(1), keys(2));
    let hello = Hello { mode: Mode::Join(netdb_gossip_core::token::TokenId([1; 8])), ..hello() };
    let psk = |n: u8| Some(Psk::new([n; 32]));
    let (first, second) = run(&one, &two, hello, [psk(1), psk(1)], None).await;
    assert!(first.is_ok() && second.is_ok());
    let (_, second) = run(&one, &two, hello, [psk(1), psk(2)], None).await;
    assert!(matches!(second, Err(HandshakeError::NotOpened)));
}

/// Runs a handshake in which the initiator uses `noise_keys` for Noise, but sends the identity proof of `proof_keys`.
async fn lie(noise_keys: &Keys, proof_keys: &Keys) -> Result<SecureSession, HandshakeError> {
    let two = keys(2);
    let (mut left, mut right) = tokio::io::duplex(4096);
    let liar = async move {
        let mut noise = build(noise_keys, hello(), None, INITIATOR).unwrap();
        let mut first = hello().to_bytes().to_vec();
        push_message(&mut noise, &[], &mut first).unwrap();
        left.write_all(&first).await.unwrap();
        left.read_exact(&mut [0; REPLY_LEN]).await.unwrap();
        read_message(&mut left, &mut noise).await.unwrap();
        let proof = identity_proof(proof_keys, &noise, INITIATOR);
        let mut last = Vec::new();
        push_message(&mut noise, &proof, &mut last).unwrap();
        left.write_all(&last).await.unwrap();
    };
    let honest = async move {
        read_hello(&mut right).await;
        respond(&mut right, &two, hello(), None).await
    };
    tokio::join!(liar, honest).1
}

#[tokio::test]
async fn a_peer_whose_noise_static_key_does_not_match_its_identity_proof_is_refused() {
    assert!(lie(&keys(1), &keys(1)).await.is_ok());
    // Node 1 presents node 3's proof. It is rejected, because node 3's signature covers node 3's own exchange key.
    assert!(matches!(lie(&keys(1), &keys(3)).await, Err(HandshakeError::Identity)));
    // An attacker who combines node 1's stolen key exchange key with a different signing key ends up with a different
    // node ID, and so can't impersonate node 1.
    let thief = mixed(3, 1);
    let peer = lie(&thief, &thief).await.unwrap().peer;
    assert_ne!(peer.node_id(), keys(1).identity.node_id());
}

#[tokio::test]
async fn an_identity_proof_replayed_from_another_connection_is_refused() {
    let (one, two) = (keys(1), keys(2));
    let public = one.identity.public();
    let stale = build(&one, hello(), None, INITIATOR).unwrap();
    let proof = identity_proof(&one, &stale, INITIATOR);
    let (mut left, mut right) = tokio::io::duplex(4096);
    let replayer = async {
        let mut noise = build(&one, hello(), None, INITIATOR).unwrap();
        let mut first = hello().to_bytes().to_vec();
        push_message(&mut noise, &[], &mut first).unwrap();
        left.write_all(&first).await.unwrap();
        left.read_exact(&mut [0; REPLY_LEN]).await.unwrap();
        read_message(&mut left, &mut noise).await.unwrap();
        assert_eq!(proof[..32], public.sign);
        let mut last = Vec::new();
        push_message(&mut noise, &proof, &mut last).unwrap();
        left.write_all(&last).await.unwrap();
    };
    let honest = async {
        read_hello(&mut right).await;
        respond(&mut right, &two, hello(), None).await
    };
    let ((), refused) = tokio::join!(replayer, honest);
    assert!(matches!(refused, Err(HandshakeError::Identity)));
}

#[tokio::test]
async fn any_changed_byte_of_the_first_message_fails_the_handshake() {
    let (one, two) = (keys(1), keys(2));
    // Corrupt each of the 34 bytes of the first handshake message in turn, including its length prefix.
    for changed in 0..34 {
        let (mut left, mut middle) = tokio::io::duplex(4096);
        let (mut relay, mut right) = tokio::io::duplex(4096);
        let initiator = async { initiate(&mut left, &one, hello(), None, None).await.is_ok() };
        let responder = async {
            read_hello(&mut right).await;
            let ok = respond(&mut right, &two, hello(), None).await.is_ok();
            drop(right);
            ok
        };
        let meddler = async {
            let mut first = [0; crate::hello::HELLO_LEN + 34];
            middle.read_exact(&mut first).await.unwrap();
            first[crate::hello::HELLO_LEN + changed] ^= 1;
            relay.write_all(&first).await.unwrap();
            relay.shutdown().await.unwrap();
            let mut answer = Vec::new();
            relay.read_to_end(&mut answer).await.unwrap();
            let _ = middle.write_all(&answer).await;
            drop(middle);
        };
        let (first, second, ()) = tokio::join!(initiator, responder, meddler);
        assert!(!first && !second, "byte {changed}");
    }
}

/// The values were recorded with snow 0.10.0, which release 0.1 uses.
#[tokio::test]
async fn handshake_bytes_match_released_versions() {
    let join = Hello { mode: Mode::Join(netdb_gossip_core::token::TokenId([1; 8])), ..hello() };
    let found = [fingerprint(hello(), None).await, fingerprint(join, Some(&[9; 32].into())).await];
    let expected = [
        [
            "6b585409b5710d74d8be30d3221dcd7d509e3b421d2be950c7af35060b67e04e",
            "228d8029124ac2583cfa152a9cfb958c",
            "154f81386c9f67a288372cceb6e40c83",
        ],
        [
            "89178e9754338ff0d610163d9a19ccea8492f513107c5f2dc502538c26bc4617",
            "dcddc7fadd33409cee8abfe321d9a23f",
            "68015ed855dea9c171c4728012312c71",
        ],
    ];
    assert_eq!(found, expected);
}

/// Runs a handshake with fixed ephemeral keys. Returns the handshake hash, which covers every byte of the three
/// messages, and the authentication tag of a record in each direction.
async fn fingerprint(hello: Hello, psk: Option<&Psk>) -> [String; 3] {
    let side = |keys, role| {
        let ephemeral = [role; 32];
        let builder = builder_for(hello).unwrap().fixed_ephemeral_key_for_testing_only(&ephemeral);
        configure(builder, keys, hello, psk, role).unwrap()
    };
    let (one, two) = (keys(1), keys(2));
    let (mut sender, mut receiver) = (side(&one, INITIATOR), side(&two, RESPONDER));
    for prover in [None, Some((&two, RESPONDER)), Some((&one, INITIATOR))] {
        let proof = prover.map(|(keys, role)| identity_proof(keys, &sender, role));
        let mut message = Vec::new();
        push_message(&mut sender, &proof.unwrap_or_default(), &mut message).unwrap();
        read_message(&mut message.as_slice(), &mut receiver).await.unwrap();
        (sender, receiver) = (receiver, sender);
    }
    let hex = |bytes: &[u8]| data_encoding::HEXLOWER.encode(bytes);
    let tag = |noise: HandshakeState| {
        let mut record = [0; 1016];
        let session = noise.into_stateless_transport_mode().unwrap();
        session.write_message(258, &[5; 1000], &mut record).unwrap();
        hex(&record[1000..])
    };
    [hex(sender.get_handshake_hash()), tag(sender), tag(receiver)]
}
