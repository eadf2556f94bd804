//! Tests that on a full disk, writes fail but the node keeps running and recovers, and that on a read-only disk,
//! startup fails cleanly.
//!
//! The disk is a small tmpfs in the mount namespace of a child process, which needs only the privileges of a user
//! namespace. On a machine that doesn't allow this, the tests report that they were skipped.

use std::{
    env, fs,
    io::Write,
    path::{Path, PathBuf},
    process::Command,
};

use netdb_tests::{cluster::Cluster, node::Node, rows::Table, skips::left_out, wait::until};
use netnode_api::{client::ClientError, error::Code};

use crate::SHORT_KEY_LIFE;

/// The environment variable that passes the small disk's path to the child process.
const DISK: &str = "NETDB_TEST_DISK";
const SCRIPT: &str = r#"mount -t tmpfs -o size=6m,mode=0700 none "$1" && shift && exec "$@""#;

#[test]
fn a_node_keeps_running_on_a_full_disk_and_recovers() {
    on_small_disk("disk::subprocess_body_of_the_full_disk_test");
}

#[test]
fn a_read_only_disk_fails_startup_with_a_clear_error_and_loses_no_data() {
    on_small_disk("disk::subprocess_body_of_the_read_only_disk_test");
}

/// The body of the full-disk test. It does nothing unless `on_small_disk` runs it in a child process with a small
/// tmpfs.
#[tokio::test(flavor = "multi_thread")]
async fn subprocess_body_of_the_full_disk_test() {
    let Some(disk) = disk() else { return };
    let (cluster, second) = two_nodes(&disk).await;
    let filler = disk.join("filler");
    fill(&filler);
    let (mine, ours) = (Table::owner("web", "mine"), Table::cluster("web", "ours"));
    let large = "x".repeat(32 * 1024);
    // Write until a write fails, because free pages in the database file may still hold a few writes.
    let mut acknowledged = vec!["before".to_owned()];
    let error = loop {
        let key = format!("k{}", acknowledged.len());
        match ours.put(second.client(), &key, &large).await {
            Ok(_) => acknowledged.push(key),
            Err(error) => break error,
        }
    };
    let Some(ClientError::Refused(problem)) = error.downcast_ref() else { panic!("{error:#}") };
    assert_eq!(problem.code, Code::Storage, "{problem:?}");
    // Operations that need no disk still work, and the node reports the fault.
    mine.put(second.client(), "k", "v").await.unwrap();
    let row = [("k".to_owned(), "v".to_owned())].into();
    mine.wait_for(cluster.nodes[0].client(), &row).await.unwrap();
    let status = second.netdbctl(&["status"]).await.unwrap().succeeded().unwrap();
    assert!(status.stdout.contains("change(s) to disk"), "{}", status.describe());
    second.wait_alive(2).await.unwrap();

    fs::remove_file(&filler).unwrap();
    until("the warning is gone", async || {
        let warnings = second.client().status().await?.warnings;
        anyhow::ensure!(warnings.is_empty(), "{warnings:?}");
        Ok(())
    })
    .await
    .unwrap();
    ours.put(second.client(), "after", "v").await.unwrap();
    acknowledged.push("after".to_owned());
    restarted_holds(second, &acknowledged).await;
}

/// The body of the read-only-disk test. It does nothing unless `on_small_disk` runs it in a child process with a small
/// tmpfs.
#[tokio::test(flavor = "multi_thread")]
async fn subprocess_body_of_the_read_only_disk_test() {
    let Some(disk) = disk() else { return };
    let (cluster, mut second) = two_nodes(&disk).await;
    second.terminate().await.unwrap();
    remount(&disk, "ro");
    let run = second.netnode(&["run"]).await.unwrap().failed_with(1).unwrap();
    let path = second.state_dir().display().to_string();
    assert!(run.stderr.contains(&path) && run.stderr.contains("Read-only"), "{}", run.describe());
    let mut stranger = Node::new(
        netdb_tests::binaries::Binaries::find().unwrap(),
        cluster.directory(),
        "stranger",
        second.address(),
        SHORT_KEY_LIFE,
    );
    stranger.set_state_dir(disk.join("stranger"));
    let peers = [cluster.nodes[0].address()];
    for ended in [
        stranger.try_join(cluster.token(), &peers).await.unwrap(),
        stranger.netnode(&["init"]).await.unwrap(),
    ] {
        let ended = ended.failed_with(1).unwrap();
        assert!(ended.stderr.contains("Read-only"), "{}", ended.describe());
    }
    remount(&disk, "rw");
    second.start().await.unwrap();
    restarted_holds(second, &["before".to_owned()]).await;
}

/// Runs the named test in a child process that has a small tmpfs mounted as its disk.
fn on_small_disk(test: &str) {
    let disk = tempfile::tempdir().unwrap();
    let in_namespace = |words: &[&std::ffi::OsStr]| {
        let mut command = Command::new("unshare");
        command.args(["-Urm", "--", "sh", "-c", SCRIPT, "sh"]).arg(disk.path()).args(words);
        command
    };
    if !in_namespace(&["true".as_ref()]).output().is_ok_and(|output| output.status.success()) {
        return left_out(test, "no user namespace with a tmpfs on this machine");
    }
    let program = env::current_exe().unwrap();
    let words = [program.as_os_str(), "--exact".as_ref(), test.as_ref(), "--nocapture".as_ref()];
    let output = in_namespace(&words).env(DISK, disk.path()).output().unwrap();
    let told = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let (stdout, stderr) = (told(&output.stdout), told(&output.stderr));
    assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}\n{stderr}");
}

fn disk() -> Option<PathBuf> {
    env::var_os(DISK).map(PathBuf::from)
}

/// Starts a cluster of two nodes. The second node, which is returned separately, has its state directory on `disk`.
async fn two_nodes(disk: &Path) -> (Cluster, Node) {
    let mut cluster = Cluster::start(1, SHORT_KEY_LIFE).await.unwrap();
    let mut second = cluster.prepare().unwrap();
    second.set_state_dir(disk.join("state"));
    second.join(cluster.token(), &[cluster.nodes[0].address()]).await.unwrap();
    second.start().await.unwrap();
    cluster.attach("web", &[0]).await.unwrap();
    second.client().attach("web").await.unwrap();
    Table::cluster("web", "ours").put(second.client(), "before", "v").await.unwrap();
    (cluster, second)
}

/// Checks that acknowledged writes survive `kill -9`.
async fn restarted_holds(mut node: Node, keys: &[String]) {
    // Kill the node regardless of whether it has already stopped gracefully or is still running.
    node.kill().unwrap();
    node.start().await.unwrap();
    let found = Table::cluster("web", "ours").read(node.client()).await.unwrap();
    for key in keys {
        assert!(found.contains_key(key), "{key} was acknowledged and is gone");
    }
}

/// Fills the disk to the last byte. Uses decreasing block sizes, because small writes still succeed after large ones
/// fail.
fn fill(path: &Path) {
    let mut file = fs::File::create(path).unwrap();
    for size in [64 * 1024, 4096, 1] {
        let block = vec![0; size];
        while file.write_all(&block).is_ok() {}
    }
}

fn remount(disk: &Path, mode: &str) {
    let mut mount = Command::new("mount");
    let mounted = mount.args(["-o", &format!("remount,{mode}")]).arg(disk).status().unwrap();
    assert!(mounted.success());
}
