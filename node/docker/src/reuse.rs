//! Gives a restarted container its previous addresses on the networks of `netdbctl compose`.
//!
//! Names on these networks lead to containers, and proxies such as nginx resolve them only once. Docker doesn't say
//! for which container it requests an address, but its bridge reuses free addresses at once, and so does this module.

use std::{collections::VecDeque, net::IpAddr, sync::Mutex};

use ipnet::IpNet;
use netnode_api::{endpoints::Endpoint, networks::Network};
use netnode_runtime::lock;

const MAX_REMEMBERED: usize = 256;

/// The network IDs and addresses of removed endpoints, newest first.
#[derive(Debug, Default)]
pub(crate) struct Released(Mutex<VecDeque<(String, Vec<IpAddr>)>>);

impl Released {
    pub(crate) fn add(&self, endpoint: &Endpoint) {
        let mut all = lock(&self.0);
        all.push_front((
            endpoint.network.clone(),
            endpoint.addresses().map(|it| it.addr()).collect(),
        ));
        all.truncate(MAX_REMEMBERED);
    }

    /// Takes the addresses of the endpoint that was removed last. Skips fixed addresses, which are outside the ranges.
    pub(crate) fn take(&self, network: &Network) -> Option<Vec<String>> {
        let ranges = network.subnets.iter().map(|it| it.ip_range.as_ref().unwrap_or(&it.subnet));
        let ranges: Vec<IpNet> = ranges.filter_map(|it| it.parse().ok()).collect();
        let is_automatic = |address: &IpAddr| ranges.iter().any(|it| it.contains(address));
        let mut all = lock(&self.0);
        let last =
            all.iter().position(|(id, it)| *id == network.id && it.iter().all(is_automatic))?;
        Some(all.remove(last)?.1.iter().map(IpAddr::to_string).collect())
    }
}
