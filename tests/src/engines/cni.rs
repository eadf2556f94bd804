//! `netnode-cni` on a host as runtimes of CNI find it: in the folder `cni`, with a network `shop` in `net.d`.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use anyhow::{Context, Result};

use super::Machine;
use crate::{binaries::Binaries, node::Node};

/// The page for users has the configuration that is tested.
const KUBERNETES: &str = include_str!("../../../docs/guides/kubernetes.md");
/// A plugin that containerd runs for every pod. Also on hosts whose own programs don't have it.
const LOOPBACK: &str = "/usr/lib/cni/loopback";

impl Machine {
    /// Installs the plugin, and the network that leads to this node.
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
        Ok(fs::write(networks.join("shop.conflist"), list)?)
    }
}

/// The plugin itself.
pub(super) fn plugin() -> Result<PathBuf> {
    Ok(Binaries::find()?.netnode.with_file_name("netnode-cni"))
}
