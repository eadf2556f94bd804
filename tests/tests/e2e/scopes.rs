//! Two networks with different members: an unattached node holds no rows and can't write.

use netdb_tests::{agreement::wait_agreed_on, cluster::Cluster, rows::Table, wait::until};
use netnode_api::{client::ClientError, error::Code, rows::Operation};

use crate::SHORT_KEY_LIFE;

/// netdbctl's exit code when the requested object does not exist.
const NOT_FOUND: i32 = 3;

#[tokio::test(flavor = "multi_thread")]
async fn table_rows_are_replicated_only_to_nodes_attached_to_their_gossip_scope() {
    let cluster = Cluster::start(3, SHORT_KEY_LIFE).await.unwrap();
    let [left, both, right] = &cluster.nodes[..] else { panic!("three nodes were started") };
    cluster.attach("blue", &[0, 1]).await.unwrap();
    cluster.attach("green", &[1, 2]).await.unwrap();
    let (blue, green) = (Table::owner("blue", "t"), Table::owner("green", "t"));
    blue.put(left.client(), "k", "blue").await.unwrap();
    green.put(right.client(), "k", "green").await.unwrap();
    wait_agreed_on(&[left, both], "blue", 1).await.unwrap();
    wait_agreed_on(&[both, right], "green", 1).await.unwrap();
    assert_eq!(blue.read(both.client()).await.unwrap()["k"], "blue");
    assert_eq!(green.read(both.client()).await.unwrap()["k"], "green");

    let networks = until("the first node has heard of both attachments", async || {
        let networks = left.client().scopes().await?;
        anyhow::ensure!(networks.elsewhere.iter().any(|it| it.nodes == 2), "{networks:?}");
        Ok(networks)
    });
    let networks = networks.await.unwrap();
    assert!(networks.attached.iter().all(|network| network.name != "green"));
    let known: Vec<_> = networks.elsewhere.iter().map(|n| (n.name.as_str(), n.nodes)).collect();
    assert_eq!(known, [("green", 2)]);
    let write = green.write(left.client(), Operation::Upsert, "k", Some("mine")).await;
    let error = write.unwrap_err();
    let Some(ClientError::Refused(problem)) = error.downcast_ref() else { panic!("{error:#}") };
    assert_eq!(problem.code, Code::NotAttached);
    let dump = left.netdbctl(&["table", "dump", "--network", "green"]).await.unwrap();
    let dump = dump.failed_with(NOT_FOUND).unwrap();
    assert!(dump.stderr.contains("not attached to scope green"), "{}", dump.describe());

    // After a node detaches, the other nodes drop its rows, and the detached node drops their rows.
    let detach = right.netdbctl(&["scope", "detach", "green"]).await.unwrap();
    detach.succeeded().unwrap();
    wait_agreed_on(&[both], "green", 0).await.unwrap();
    assert!(green.read(right.client()).await.is_err());
}
