//! Mistyped, rotated, expired and foreign tokens are each rejected with a clear error, and nothing is
//! written.

use std::time::{SystemTime, UNIX_EPOCH};

use netdb_tests::{cluster::Cluster, node::Node, wait::until};
use netnode_api::keys::RotateToken;

use crate::SHORT_KEY_LIFE;

#[tokio::test(flavor = "multi_thread")]
async fn joining_with_an_invalid_token_reports_the_reason_and_writes_no_state() {
    let mut cluster = Cluster::start(1, SHORT_KEY_LIFE).await.unwrap();
    let stranger = cluster.prepare_as("stranger").unwrap();
    let address = cluster.nodes[0].address();
    let refused = async |token: &str, expected: &str| {
        let ended = stranger.try_join(token, &[address]).await.unwrap().failed_with(1).unwrap();
        assert!(ended.stderr.contains(expected), "{expected:?} is not in: {}", ended.describe());
        assert!(ended.stdout.is_empty(), "{}", ended.describe());
        assert!(!ended.stderr.contains("panic"), "{}", ended.describe());
        left_nothing(&stranger);
    };
    let token = cluster.token().to_owned();
    refused("hello", "ndb1-").await;
    refused(&token[..token.len() - 1], "").await;
    refused(&mistyped(&token), "mistyped").await;
    let other = Cluster::start(1, SHORT_KEY_LIFE).await.unwrap();
    refused(other.token(), "a different cluster").await;

    let client = cluster.nodes[0].client();
    client.rotate_token(&RotateToken::default()).await.unwrap();
    refused(&token, "has been replaced").await;
    let request = RotateToken { expires_after_secs: Some(1) };
    let short = client.rotate_token(&request).await.unwrap();
    until("the token has expired", async || {
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros();
        anyhow::ensure!(now > u128::from(short.expires_us.unwrap()));
        Ok(())
    })
    .await
    .unwrap();
    refused(&short.text, "has expired").await;
    assert!(cluster.nodes[0].counter("transport_joins_refused").await.unwrap() >= 3);

    // Use an address at which no node listens.
    let nowhere = cluster.prepare_as("nowhere").unwrap().address();
    let ended = stranger.try_join(&short.text, &[nowhere]).await.unwrap().failed_with(1).unwrap();
    assert!(ended.stderr.contains("nothing is listening at"), "{}", ended.describe());
    left_nothing(&stranger);

    // A valid token still works after all those failures.
    let good = cluster.nodes[0].client().rotate_token(&RotateToken::default()).await.unwrap();
    stranger.join(&good.text, &[address]).await.unwrap();
    let again = stranger.try_join(&good.text, &[address]).await.unwrap().failed_with(1).unwrap();
    assert!(again.stderr.contains("already belongs to a cluster"), "{}", again.describe());
}

fn left_nothing(node: &Node) {
    let found: Vec<_> = node.state_dir().read_dir().into_iter().flatten().collect();
    assert!(found.is_empty(), "written: {found:?}");
}

/// Changes one letter in the middle of the token.
fn mistyped(token: &str) -> String {
    let place = token.len() / 2;
    let letter = if &token[place..=place] == "a" { "b" } else { "a" };
    format!("{}{letter}{}", &token[..place], &token[place + 1..])
}
