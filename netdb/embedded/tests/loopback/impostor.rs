//! Tests that a node refuses to join an impostor that has a join token and poses as the token's cluster.

use netdb::{JoinError, NetDb, Settings};
use netdb_core::node::{Node, Output, Setup};
use netdb_gossip::{Incoming, Limits, TokenAnswer, Transport};
use netdb_gossip_core::{
    identity::{ClusterId, Identity},
    time::{Now, Time, Wall},
    token::Token,
};
use rand::SeedableRng;
use rand_chacha::ChaCha20Rng;

use crate::cluster::{address, config, name, soon};

const NOW: Now = Now { mono: Time(0), wall: Wall(1_700_000_000_000_000) };

/// Creates the impostor's own single-node cluster.
fn founder(identity: Identity, mut entropy: ChaCha20Rng) -> Node {
    let name = name("impostor");
    let ops = Node::found(ClusterId([7; 16]), &mut entropy, &identity.public(), &name, NOW.wall);
    let disk = ops.into_iter().map(|op| (op.key, op.value.unwrap())).collect();
    let (config, addr, entropy) = (Settings::lan(), address("127.0.0.1:1"), Box::new(entropy));
    let setup = Setup { config, identity, name, addr, seed: 1, entropy, disk };
    let mut node = Node::start(setup, NOW).unwrap();
    let Some(Output::Commit { id, .. }) = node.poll_output(NOW) else { panic!("no commit") };
    node.handle_committed(NOW, id);
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joiner_refuses_a_cluster_that_does_not_match_the_token() {
    let mut entropy = ChaCha20Rng::seed_from_u64(1);
    let (cluster, identity) = (ClusterId([1; 16]), Identity::generate(&mut entropy));
    let token = Token::generate(cluster, &mut entropy);
    let (text, mut node) = (token.to_text().to_string(), founder(identity.clone(), entropy));
    let (listen, limits) = (address("127.0.0.1:0"), Limits::default());
    let (transport, mut inbox) =
        Transport::bind(netdb_gossip::Config { listen, identity, cluster, limits }).unwrap();
    tokio::spawn(async move {
        while let Some(incoming) = inbox.recv().await {
            match incoming {
                Incoming::Token { reply, .. } => {
                    drop(reply.send(TokenAnswer::Good((*token.psk()).into())));
                }
                Incoming::Join { identity, request, reply, .. } => {
                    drop(reply.send(Ok(node.admit(NOW, &identity, &request).unwrap())));
                }
                _ => {}
            }
        }
    });
    let root = tempfile::tempdir().unwrap();
    let (config, peers) = (config(root.path(), 0), [transport.local_addr()]);
    let joined = soon("an answer", NetDb::join(&config, &text, &peers)).await;
    assert!(matches!(joined, Err(JoinError::Rejected(_))), "{joined:?}");
    assert!(!config.state_dir.exists());
}
