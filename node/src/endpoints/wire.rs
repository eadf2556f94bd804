//! Addresses on macvlan networks, checked on the wire: hosts outside the cluster may use the same subnet.

use std::{collections::BTreeMap, io, net::IpAddr};

use ipnet::IpNet;
use netnode_plan::{
    records::{LinkName, Mac, NetworkId},
    tables::catalog::Listed,
};
use tokio::task;

use super::{AttachError, Endpoints, Wish};
use crate::kernel::holders;

/// Attempts to find an address that is free on the wire.
const MAX_TRIES: usize = 8;

impl Endpoints {
    /// Takes a free address in each subnet, free on the wire as well. A requested address that is in use is refused;
    /// otherwise the next one is tried.
    pub(super) async fn take_free(
        &self,
        network: NetworkId,
        listed: &Listed,
        wish: &Wish,
        taken: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Vec<IpNet>, AttachError> {
        let mut in_use = Vec::new();
        let found = self.look_for_free(network, listed, wish, taken, &mut in_use).await;
        match found {
            // Given back only after another one was found: they would be offered again at once.
            Ok(_) => self.give_back(in_use).await?,
            Err(_) => taken.append(&mut in_use),
        }
        found
    }

    async fn look_for_free(
        &self,
        network: NetworkId,
        listed: &Listed,
        wish: &Wish,
        taken: &mut Vec<(NetworkId, IpNet)>,
        in_use: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Vec<IpNet>, AttachError> {
        let previous = self.history.borrow().addresses_of(network, &wish.name);
        let mut tries = 0;
        loop {
            tries += 1;
            let before = taken.len();
            let addresses =
                self.take_addresses(network, listed, (&wish.addresses, &previous), taken).await?;
            let parent = listed.record.options.parent.as_ref();
            // The wire of a program's network is its own affair.
            let parent = parent.filter(|_| listed.record.driver.needs_parent());
            let Some(parent) = parent else { return Ok(addresses) };
            let asked: Vec<IpAddr> = addresses.iter().map(IpNet::addr).collect();
            let held = ask(&parent.name, asked).await?;
            let Some((address, mac)) = held.first_key_value() else { return Ok(addresses) };
            if wish.addresses.contains(address) || tries >= MAX_TRIES {
                let parent = parent.name.clone();
                return Err(AttachError::OnWire { address: *address, parent, mac: *mac });
            }
            tracing::warn!(%address, %mac, parent = %parent.name, "the address is already in use by another device \
                 on the LAN");
            in_use.extend(taken.drain(before..));
        }
    }
}

/// Addresses in use, each with its hardware address. A parent that does not exist yet has no neighbours.
async fn ask(
    parent: &LinkName,
    addresses: Vec<IpAddr>,
) -> Result<BTreeMap<IpAddr, Mac>, AttachError> {
    let on = parent.clone();
    let asked = task::spawn_blocking(move || holders(&on, &addresses)).await;
    match asked.unwrap_or_else(|lost| Err(io::Error::other(lost))) {
        Ok(held) => Ok(held),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(error) => Err(AttachError::Wire { parent: parent.clone(), error }),
    }
}
