//! Attaches containers in a way that keeps their DNS working with older releases of the daemon.

use std::{os::fd::AsRawFd, path::Path};

use anyhow::{Context, Result};
use netdb_tests::{endpoints, namespaces::inside, node::Node};
use netnode_api::endpoints::Endpoint;
use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket,
};

/// Like [`endpoints::plug`], but avoids a race in netnode 0.1.0.
///
/// That version's netlink sockets all get the daemon's process ID as their port ID, so closing one socket can delete
/// the DNS redirect that the next socket has installed. This function binds a placeholder socket to that port ID, so
/// that the kernel assigns random IDs to the daemon's sockets instead.
pub(crate) async fn plug(
    node: &Node,
    network: &str,
    name: &str,
    sandbox: &Path,
) -> Result<Endpoint> {
    let pid = node.pid().context("the daemon is not running")?;
    let netfilter = SockProtocol::NetlinkNetFilter;
    let open = || socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, netfilter);
    let placeholder = inside(sandbox, open)??;
    bind(placeholder.as_raw_fd(), &NetlinkAddr::new(pid, 0))?;
    endpoints::plug(node, network, name, sandbox).await
}
