//! Installs `netnode-cni` on a test host: the plugin in `cni`, and the configuration of the network `shop` in
//! `net.d`.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use anyhow::{Context, Result};

use super::Machine;
use crate::{binaries::Binaries, node::Node};

/// The tests take their CNI configuration from this guide.
const KUBERNETES: &str = include_str!("../../../docs/guides/kubernetes.md");
/// containerd runs this plugin for every pod. The plugin is copied, because some hosts' root file systems
/// lack it.
const LOOPBACK: &str = "/usr/lib/cni/loopback";

impl Machine {
    /// Installs the plugin, and a network configuration that points to `node`.
    pub fn install_cni(&self, node: &Node) -> Result<()> {
        let (plugins, networks) = (self.folder().join("cni"), self.folder().join("net.d"));
        fs::create_dir(&plugins)?;
        fs::create_dir(&networks)?;
        symlink(plugin()?, plugins.join("netnode-cni"))?;
        fs::copy(LOOPBACK, plugins.join("loopback")).context(LOOPBACK)?;
        let (_, page) = KUBERNETES.split_once("```json\n").context("a conflist in the page")?;
        let (list, _) = page.split_once("```").context("its end")?;
        let plugin = r#""type": "netnode-cni","#;
        let socket = format!(r#"{plugin} "socket": "{}","#, node.client().socket().display());
        let list = list.replace(r#""pods""#, r#""shop""#).replace(plugin, &socket);
        // Replace the `routed` option from the Kubernetes guide with the `host` setting from the Podman guide, because
        // Docker containers share this network and can't use a routed network.
        let list = list.replace(r#""options": { "routed": true }"#, r#""host": true"#);
        Ok(fs::write(networks.join("shop.conflist"), list)?)
    }
}

/// The path of the `netnode-cni` binary.
pub(super) fn plugin() -> Result<PathBuf> {
    Ok(Binaries::find()?.netnode.with_file_name("netnode-cni"))
}
