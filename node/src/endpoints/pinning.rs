//! Chooses and stores the addresses that this host pins to the placed services of a Compose project.
//!
//! An address stays allocated until its row is written, so that nothing else can get it in between.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use futures_util::future::join_all;
use ipnet::IpNet;
use netnode_api::compose::{HostRow, Pin, SetPins};
use netnode_plan::{records::NetworkId, tables::catalog::Listed};

use super::{AttachError, Endpoints, OwnRowsError};
use crate::cluster::{
    projects,
    rpc::to_json,
    tables::{cluster_table, delete_if_present},
};

impl Endpoints {
    /// Replaces this host's pins for a project, and returns them.
    pub(crate) async fn set_pins(&self, request: SetPins) -> Result<Vec<Pin>, AttachError> {
        self.gate.wait_open().await?;
        let _only_request = self.pinning.lock().await;
        let mut allocated = Vec::new();
        let pins = self.replace_pins(request, &mut allocated).await;
        self.addresses.read_pins().await?;
        self.addresses.release(allocated).await?;
        pins
    }

    async fn replace_pins(
        &self,
        SetPins { project, mut pins, avoid }: SetPins,
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Vec<Pin>, AttachError> {
        self.addresses.read_pins().await?;
        let rows = projects::records::<Pin>(&self.db).await?.into_iter();
        let own = rows.filter(|it| it.is_self && it.record.project == project);
        let before: BTreeMap<_, _> = own.map(|it| (it.record.subject(), it.record)).collect();
        let mut chosen = BTreeSet::new();
        for pin in &mut pins {
            let (network, listed) = self.networks.find(&pin.network)?;
            (pin.project, pin.network) = (project.clone(), network.to_string());
            let mut candidates = self.keepable(network, before.get(&pin.subject()), &pin.chosen);
            candidates.retain(|at| !avoid.contains(at) && !chosen.contains(&(network, *at)));
            pin.chosen.clear();
            for is_v6 in [false, true] {
                let is_family = |address: &IpAddr| address.is_ipv6() == is_v6;
                let mut subnets = listed.record.subnets.iter().map(|it| it.prefix.addr());
                if pin.fixed.iter().any(is_family) || !subnets.any(|it| is_family(&it)) {
                    continue;
                }
                while !candidates.iter().any(is_family) {
                    let unused = self.allocate_unused(network, &listed, allocated).await?;
                    candidates
                        .extend(unused.iter().map(IpNet::addr).filter(|it| !avoid.contains(it)));
                }
                pin.chosen.extend(candidates.iter().copied().find(is_family));
            }
            chosen.extend(pin.chosen.iter().map(|address| (network, *address)));
        }
        self.write_pins(before, &pins).await?;
        Ok(pins)
    }

    /// The addresses that a service can keep: those of its `old` pin, and then those of its `running` container.
    fn keepable(
        &self,
        network: NetworkId,
        old: Option<&Pin>,
        running: &BTreeSet<IpAddr>,
    ) -> Vec<IpAddr> {
        let locals = self.planning.locals();
        let pinned_by = |address: &IpAddr| self.addresses.pinned_by(network, *address);
        let kept = old
            .into_iter()
            .flat_map(|it| &it.chosen)
            .filter(|at| pinned_by(at) == Some(self.db.id()));
        let running = running.iter().filter(|at| {
            pinned_by(at).is_none()
                && locals.values().any(|it| it.network == network && it.has_address(**at))
        });
        kept.copied().chain(running.copied()).collect()
    }

    /// Allocates an address in each subnet. Only the network's rows show which addresses of an inherited range are in use.
    async fn allocate_unused(
        &self,
        network: NetworkId,
        listed: &Listed,
        allocated: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<Vec<IpNet>, AttachError> {
        let lease = self.rows.join(network, listed.scope).await?;
        let addresses = self.addresses.allocate(network, listed, (&[], &[]), allocated).await;
        drop(lease);
        self.rows.leave_later_if_unused(network);
        Ok(addresses?)
    }

    /// Submits the rows together, so that they share their commits. Every write has ended when this returns, even after a
    /// failure, because the caller then releases the addresses that have no row.
    async fn write_pins(
        &self,
        mut before: BTreeMap<String, Pin>,
        pins: &[Pin],
    ) -> Result<(), OwnRowsError> {
        let table = &cluster_table(&self.db, Pin::TABLE).await?;
        let key = |pin: &Pin| format!("{}/{}", pin.subject(), self.db.id());
        let changed = pins.iter().filter(|pin| before.remove(&pin.subject()).as_ref() != Some(pin));
        let writes: Vec<_> = changed.map(|pin| table.upsert(key(pin), to_json(pin))).collect();
        join_all(writes).await.into_iter().try_for_each(|it| it.map(drop))?;
        let unused: Vec<_> = before.values().map(key).collect();
        let deletions = unused.iter().map(|key| delete_if_present(table, key.as_bytes()));
        Ok(join_all(deletions).await.into_iter().collect::<Result<_, _>>()?)
    }
}
