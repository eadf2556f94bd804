//! Tests that `netnode-cni` waits for a daemon that is starting, and otherwise explains why the daemon is unreachable.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
};

use netdb_tests::{binaries::Binaries, cluster::Cluster, command::run, wait::until};
use tokio::process::Command;

/// Creates a network as Podman 5 does, with the socket and the `systemctl` in `folder`. Returns the plugin's output.
async fn create(folder: &Path, variables: &[(&str, &str)]) -> String {
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"echo '{"name":"shop"}' | PATH="$1" "$0" create"#]);
    shell.arg(Binaries::find().unwrap().netnode.with_file_name("netnode-cni")).arg(folder);
    shell.env("NETNODE_SOCKET", folder.join("netnode.sock")).envs(variables.iter().copied());
    run(&mut shell).await.unwrap().stdout
}

#[tokio::test]
async fn the_plugin_waits_while_systemd_starts_netnode() {
    let cluster = Cluster::start(1, &[]).await.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let [systemctl, asked] = ["systemctl", "asked"].map(|name| folder.path().join(name));
    let script =
        format!("#!/bin/sh\n: >{}\necho 7 netnode.service start waiting\n", asked.display());
    fs::write(&systemctl, script).unwrap();
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755)).unwrap();
    let starts = async {
        until("the plugin has asked systemd", async || Ok(fs::metadata(&asked)?)).await.unwrap();
        symlink(cluster.nodes[0].client().socket(), folder.path().join("netnode.sock")).unwrap();
    };
    let (output, ()) = tokio::join!(create(folder.path(), &[]), starts);
    assert!(output.contains("netnode.id"), "{output}");
}

#[tokio::test]
async fn the_plugins_error_says_if_netnode_is_stopped_or_the_engine_is_rootless() {
    let folder = tempfile::tempdir().unwrap();
    let (stopped, rootless) = tokio::join!(
        create(folder.path(), &[("_CONTAINERS_ROOTLESS_UID", "0")]),
        create(folder.path(), &[("_CONTAINERS_ROOTLESS_UID", "1000")])
    );
    assert!(stopped.contains("systemctl status netnode"), "{stopped}");
    assert!(!stopped.contains("network configuration"), "{stopped}");
    assert!(rootless.contains("does not support rootless"), "{rootless}");
}
