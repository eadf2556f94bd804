//! Keeps the advertised address up to date.
//!
//! This module must never change a configured address.

use std::net::SocketAddr;

use tokio::time::Instant;

use super::Driver;
use crate::address::AddressMonitor;

impl Driver {
    /// Checks whether this host still has the advertised address, and advertises a new one if not.
    pub(super) fn check_address(&mut self) {
        self.last_address_check = Instant::now();
        let (current, is_isolated) = (self.node.gossip().me().addr, self.node.is_isolated());
        let (node, address_monitor) = (&self.node, self.address_monitor.as_mut());
        let found = address_monitor
            .and_then(|f| f.check(current.ip(), is_isolated, || node.peer_addresses()));
        if let Some(ip) = found {
            self.change_address(SocketAddr::new(ip, current.port()));
        }
        if let Some(all) = self.address_monitor.as_ref().and_then(|f| f.search(current.ip())) {
            let now = self.now();
            self.node.search(now, SocketAddr::new(all, current.port()));
        }
    }

    /// Advertises a fixed address and disables address detection.
    pub(crate) fn advertise(&mut self, address: SocketAddr) {
        self.address_monitor = None;
        self.change_address(address);
    }

    /// Advertises a detected address, until the host loses it. The node listens at `local`.
    pub(crate) fn advertise_detected(&mut self, address: SocketAddr, local: SocketAddr) {
        self.address_monitor = AddressMonitor::for_wildcard(local);
        self.change_address(address);
    }

    fn change_address(&mut self, to: SocketAddr) {
        let from = self.node.gossip().me().addr;
        if from == to {
            return;
        }
        tracing::warn!(%from, %to, "the advertised address of this host changed");
        let now = self.now();
        self.node.change_address(now, to);
    }
}
