//! The current release beside hosts whose cluster still uses a protocol version below 6, and beside a copy of itself.

use std::{env, path::Path, process::Command, time::Duration};

use anyhow::ensure;
use netdb_tests::{
    address::Addresses,
    binaries::Binaries,
    directory::NodeDirectory,
    effort::few_or_many,
    node::{FAST_DETECTION, Node},
    wait::{until, until_in},
};
use tokio::runtime::Runtime;

use crate::releases;

/// The environment variable with the directory of a release that supports protocol versions up to 3.
const UNSUPPORTED: &str = "NETDB_UNSUPPORTED";
/// A member is reported once it has been down for a while and has kept sending outdated packets.
const REPORT_TIMEOUT: Duration = Duration::from_mins(2);

/// Creates nodes on loopback addresses.
struct Lab {
    directory: NodeDirectory,
    addresses: Addresses,
}

impl Lab {
    /// The calling thread must be in the test's own network namespace, whose loopback interface starts down.
    fn new() -> Self {
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        Self { directory: NodeDirectory::new().unwrap(), addresses: Addresses::apart() }
    }

    fn node(&mut self, name: &str, binaries: &Binaries) -> Node {
        let address = self.addresses.free().unwrap();
        Node::new(binaries.clone(), self.directory.path(), name, address, FAST_DETECTION)
    }

    /// Starts a cluster of two nodes, which are attached to the network `conf`. Also returns the join token.
    async fn pair(&mut self, binaries: &Binaries, init: &[&str]) -> ([Node; 2], String) {
        let [mut one, mut two] = ["one", "two"].map(|name| self.node(name, binaries));
        let created = one.netnode(&[&["init"], init].concat()).await.unwrap().succeeded().unwrap();
        let token = created.stdout.trim().to_owned();
        one.start().await.unwrap();
        two.join(&token, &[one.address()]).await.unwrap();
        two.start().await.unwrap();
        for node in [&one, &two] {
            node.wait_alive(2).await.unwrap();
            node.client().attach("conf").await.unwrap();
        }
        ([one, two], token)
    }
}

async fn write(node: &Node, key: &str) {
    let words = ["table", "upsert", "conf", "flags", key, "on", "--lifetime", "cluster"];
    node.netdbctl(&words).await.unwrap().succeeded().unwrap();
}

async fn wait_for_rows(node: &Node, keys: &[&str]) {
    for key in keys {
        until(&format!("{} has the row {key}", node.name()), async || {
            let words = ["table", "get", "conf", "flags", key, "--lifetime", "cluster"];
            node.netdbctl(&words).await?.succeeded().map(drop)
        })
        .await
        .unwrap();
    }
}

/// Checks that `joiner` refuses to join through `member`, and says what to do.
async fn assert_join_is_refused(joiner: &Node, token: &str, member: &Node, version: u8) {
    let refused = joiner.try_join(token, &[member.address()]).await.unwrap();
    let cause = format!("uses protocol version {version}");
    let is_explained = [&*cause, "upgrade status"].iter().all(|it| refused.stderr.contains(it));
    assert!(is_explained, "{}", refused.describe());
    assert!(refused.succeeded().is_err());
}

#[test]
fn a_cluster_below_protocol_6_refuses_new_hosts_and_follows_its_first_upgraded_host() {
    let test = "a_cluster_below_protocol_6_refuses_new_hosts_and_follows_its_first_upgraded_host";
    let Some(both) = releases(test) else { return };
    Runtime::new().unwrap().block_on(async {
        for version in [1, 5, 2, 3, 4].into_iter().take(few_or_many(2, 5)) {
            let mut lab = Lab::new();
            let init = ["--protocol", &version.to_string()];
            let ([mut one, mut two], token) = lab.pair(&both.released, &init).await;
            let mut three = lab.node("three", &both.current);
            assert_join_is_refused(&three, &token, &one, version).await;

            // Each host stores a row that the other host lacks.
            two.terminate().await.unwrap();
            write(&one, "of-one").await;
            one.terminate().await.unwrap();
            two.start().await.unwrap();
            write(&two, "of-two").await;
            one.set_binaries(both.current.clone());
            one.start().await.unwrap();
            for node in [&one, &two] {
                wait_for_rows(node, &["of-one", "of-two"]).await;
                assert_eq!(node.client().upgrade().await.unwrap().protocol, 6);
            }

            three.join(&token, &[two.address()]).await.unwrap();
            three.start().await.unwrap();
            three.client().attach("conf").await.unwrap();
            wait_for_rows(&three, &["of-one", "of-two"]).await;
        }
    });
}

#[test]
fn each_release_detects_a_running_original_of_the_other_release() {
    let test = "each_release_detects_a_running_original_of_the_other_release";
    let Some(both) = releases(test) else { return };
    Runtime::new().unwrap().block_on(async {
        for (first, second) in [(&both.released, &both.current), (&both.current, &both.released)] {
            let mut lab = Lab::new();
            let (mut original, mut copy) = (lab.node("one", first), lab.node("copy", second));
            original.init().await.unwrap();
            original.start().await.unwrap();
            original.terminate().await.unwrap();
            let mut cp = Command::new("cp");
            cp.arg("-aT").arg(original.state_dir()).arg(copy.state_dir());
            assert!(cp.status().unwrap().success());
            original.start().await.unwrap();
            copy.spawn().unwrap();
            until("the copy reports the original", async || {
                let warnings = copy.client().status().await?.warnings;
                let address = original.address().ip().to_string();
                ensure!(warnings.iter().any(|it| it.contains(&address)), "{warnings:?}");
                Ok(())
            })
            .await
            .unwrap();
        }
    });
}

/// Only a long run has the programs of such a release.
#[test]
fn a_host_whose_release_lacks_protocol_6_is_named_and_loses_no_rows() {
    if env::var_os("NETDB_LONG").is_none() {
        return;
    }
    let test = "a_host_whose_release_lacks_protocol_6_is_named_and_loses_no_rows";
    let Some(both) = releases(test) else { return };
    let old = Binaries::within(Path::new(&env::var_os(UNSUPPORTED).expect(UNSUPPORTED))).unwrap();
    Runtime::new().unwrap().block_on(async {
        let mut lab = Lab::new();
        let ([mut one, mut two], token) = lab.pair(&old, &[]).await;
        let speaks = two.client().upgrade().await.map_or(1, |it| it.speaks);
        assert_join_is_refused(&lab.node("new", &both.current), &token, &one, speaks).await;

        one.terminate().await.unwrap();
        write(&two, "of-two").await;
        one.set_binaries(both.current.clone());
        one.start().await.unwrap();
        write(&one, "of-one").await;
        let report = "host two is cut off from the cluster";
        until_in(REPORT_TIMEOUT, "the old host is reported", async || {
            let warnings = one.client().status().await?.warnings;
            ensure!(warnings.iter().any(|it| it.starts_with(report)), "{warnings:?}");
            ensure!(one.log().contains(report), "the log lacks the report");
            Ok(())
        })
        .await
        .unwrap();
        let doctor = one.netdbctl(&["doctor", "--json"]).await.unwrap().stdout;
        assert!(
            doctor.contains("Upgrade netnode on two") && !doctor.contains("on UDP"),
            "{doctor}"
        );

        let refused = lab.node("old", &old).try_join(&token, &[one.address()]).await.unwrap();
        assert!(refused.stderr.contains("version"), "{}", refused.describe());
        assert!(one.log().contains("upgrade netnode on that host"), "{}", one.tail());

        two.terminate().await.unwrap();
        two.set_binaries(both.current.clone());
        two.start().await.unwrap();
        for node in [&one, &two] {
            wait_for_rows(node, &["of-one", "of-two"]).await;
        }
    });
}
