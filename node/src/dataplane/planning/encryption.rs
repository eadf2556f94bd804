//! Passes the planned encrypted tunnels to the IPsec driver, and derives endpoint states from the driver's
//! progress.

use std::collections::BTreeMap;

use netdb::{NetDb, ServeError};
use netnode_plan::{
    host::{
        ipsec::Wanted,
        planner::{Planner, State},
    },
    records::EndpointId,
};
use tokio::sync::watch;

use crate::dataplane::ipsec::{self, DesiredEncryption, Progress};

/// The channels to and from the IPsec driver.
pub(super) struct IpsecClient {
    desired: watch::Sender<DesiredEncryption>,
    pub(super) progress: watch::Receiver<Progress>,
}

impl IpsecClient {
    pub(super) async fn start(db: &NetDb) -> Result<Self, ServeError> {
        let (desired, wanted) = watch::channel(DesiredEncryption::default());
        let progress = ipsec::start(db, wanted).await?;
        Ok(Self { desired, progress })
    }

    /// Sends the planned encrypted tunnels to the driver. `settled` means that the kernel matches the plan.
    pub(super) fn update_tunnels(&self, planner: &Planner, settled: bool) {
        let (sealed, host) = (&planner.latest().sealed, planner.host());
        let desired = if sealed.is_empty() {
            // Keep IPsec enabled until the last encrypted tunnel has been removed from the kernel.
            if !settled {
                return;
            }
            DesiredEncryption::Nothing
        } else {
            DesiredEncryption::Tunnels(Box::new(Wanted {
                port: host.sealed_port,
                tunnels: host.tunnels.clone(),
                peers: sealed.values().flatten().map(|(claim, live)| (*claim, *live)).collect(),
                settled: settled && planner.is_heard(),
            }))
        };
        self.desired.send_if_modified(|current| std::mem::replace(current, desired) != *current);
    }

    /// Returns the states of endpoints on encrypted overlays for which IPsec has failed, or keys with a live
    /// node are missing.
    pub(super) fn faults(&self, planner: &Planner) -> BTreeMap<EndpointId, State> {
        let progress = self.progress.borrow();
        let mut faults = BTreeMap::new();
        for (network, peers) in &planner.latest().sealed {
            let missing_keys = peers.keys().find(|(at, _)| progress.missing_keys.contains(at));
            let state = match (&progress.fault, missing_keys) {
                (Some(fault), _) => State::Error(format!("failed to set up IPsec: {fault}")),
                (None, Some((at, _))) => {
                    State::Pending(format!("waiting for the IPsec key exchange with {at}"))
                }
                (None, None) => continue,
            };
            let locals = planner.locals().iter().filter(|(_, local)| local.network == *network);
            faults.extend(locals.map(|(id, _)| (*id, state.clone())));
        }
        faults
    }
}
