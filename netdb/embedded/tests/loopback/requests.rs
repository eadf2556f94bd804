//! Requests between nodes: answered, refused, unreachable.

use crate::cluster::Cluster;
use netdb::{AskError, Farewell, RequestFailure, ServeError};

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_answered_for_served_topics_and_refused_otherwise() {
    let cluster = Cluster::start(2).await;
    let [one, two] = &cluster.nodes[..] else { panic!("two nodes") };
    let mut served = two.serve("double").await.unwrap();
    assert!(matches!(two.serve("double").await, Err(ServeError::Served(_))));
    let asker = one.id();
    let answering = tokio::spawn(async move {
        while let Some(request) = served.next().await {
            assert_eq!(request.from(), asker);
            assert_eq!(request.is_private(), request.body().len() > 2);
            let twice = [request.body(), request.body()].concat();
            request.answer(twice).await.unwrap();
        }
    });
    assert_eq!(one.ask(two.id(), "double", "ab").await.unwrap(), b"abab");
    assert_eq!(one.ask_privately(two.id(), "double", "secret").await.unwrap(), b"secretsecret");
    // This request is too long for a packet, so it is sent on a stream.
    let long = vec![7; 20_000];
    assert_eq!(one.ask(two.id(), "double", long).await.unwrap().len(), 40_000);
    let refused = AskError::Unanswered(RequestFailure::Refused);
    assert_eq!(one.ask(two.id(), "other", "").await, Err(refused.clone()));
    answering.abort();
    let _ = answering.await;
    assert_eq!(one.ask(two.id(), "double", "").await, Err(refused));
    two.stop(Farewell::ShuttingDown).await.unwrap();
    assert!(one.ask(two.id(), "double", "").await.is_err());
    cluster.stop().await;
}
