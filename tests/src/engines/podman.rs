//! Runs Podman on a test host with `netnode-cni`: as a CNI plugin up to Podman 4, and as a netavark plugin in
//! later versions.

use std::{fs, os::unix::fs::symlink};

use anyhow::{Context, Result};
use netnode_api::DEFAULT_SOCKET;

use super::{IMAGE, Machine, cni::plugin};
use crate::node::Node;

/// The Podman command line. Uses runc, because Debian 12's crun requires cgroup v2.
const PODMAN: &str = "podman --root {}/podman --runroot /run/podman --tmpdir /run/libpod --storage-driver vfs \
                      --cgroup-manager cgroupfs --events-backend file --runtime runc";

impl Machine {
    /// Sets Podman up, with its image and with this node's network `shop`.
    pub async fn set_up_podman(&self, node: &Node) -> Result<()> {
        let folder = self.folder().display().to_string();
        let has_cni = self.run(&["podman", "--version"]).await?.contains(" 4.");
        let network = if has_cni {
            self.install_cni(node)?;
            format!(
                "network_backend = \"cni\"\ncni_plugin_dirs = [\"{folder}/cni\"]\n\
                 network_config_dir = \"{folder}/net.d\""
            )
        } else {
            fs::create_dir(self.folder().join("netavark"))?;
            symlink(plugin()?, self.folder().join("netavark/netnode"))?;
            // The netavark plugin can't be configured with a socket path, so link the node's control socket to the
            // default path.
            let socket = node.client().socket().to_str().context("a path in UTF-8")?;
            self.run(&["ln", "-s", socket, DEFAULT_SOCKET]).await?;
            fs::create_dir(self.folder().join("podman.d"))?;
            format!(
                "netavark_plugin_dirs = [\"{folder}/netavark\"]\nnetwork_config_dir = \"{folder}/podman.d\""
            )
        };
        // Use file locks, because all simulated hosts would share Podman's default shared-memory locks.
        let config = format!("[network]\n{network}\n[engine]\nlock_type = \"file\"\n");
        fs::write(self.folder().join("containers.conf"), config)?;
        let packed = self.folder().with_file_name("image.tar").display().to_string();
        // Use an absolute path in the command, because containerd's pod sandboxes have no `PATH`.
        let import = ["import", "--change", r#"CMD ["/bin/sleep", "3600"]"#, &packed, IMAGE];
        self.podman(&import).await?;
        if !has_cni {
            // Use the same subnet as the CNI configuration on the other hosts, which share this network.
            let create = ["network", "create", "--driver", "netnode", "--subnet", "10.244.0.0/16"];
            self.podman(&[&create[..], &["shop"]].concat()).await?;
        }
        Ok(())
    }

    /// Runs Podman; returns its output.
    pub async fn podman(&self, words: &[&str]) -> Result<String> {
        let folder = self.folder().display().to_string();
        let config = format!("CONTAINERS_CONF={folder}/containers.conf");
        let podman = PODMAN.replace("{}", &folder);
        let podman: Vec<&str> =
            ["env", &config].into_iter().chain(podman.split_whitespace()).collect();
        self.run(&[&podman, words].concat()).await
    }
}
