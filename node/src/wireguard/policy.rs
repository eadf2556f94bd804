//! Tells the data plane which pairs of hosts are encrypted, and which of this host's ports the tunnel may reach.

use std::{collections::BTreeSet, iter, mem, net::IpAddr};

use netdb::MAX_FURTHER;
use netnode_plan::{
    host::tunnels::TunnelPolicy,
    records::Protocol,
    wireguard::{Addresses, MESSAGE_PORT, Stage},
};

use super::{Host, WireGuard};
use crate::settings::{OpenPorts, Settings, Switch};

/// The settings of WireGuard that a reload can change.
#[derive(Clone, Debug)]
pub(super) struct LiveSettings {
    open_ports: Option<OpenPorts>,
    pub(super) accepts_clear_text: bool,
}

impl From<&Settings> for LiveSettings {
    fn from(settings: &Settings) -> Self {
        Self {
            open_ports: settings.wireguard_open_ports.clone(),
            accepts_clear_text: settings.warn_unencrypted == Switch::Off,
        }
    }
}

impl LiveSettings {
    /// The ports that the user has opened. `ssh_ports` are those that an upgrade has kept open.
    fn user_ports(&self, ssh_ports: &BTreeSet<u16>) -> OpenPorts {
        let kept = || OpenPorts(ssh_ports.iter().map(|port| (Protocol::Tcp, *port)).collect());
        self.open_ports.clone().unwrap_or_else(kept)
    }

    /// All ports that are reachable through the tunnel.
    pub(super) fn open_ports(
        &self,
        host: &Host,
        ssh_ports: &BTreeSet<u16>,
    ) -> BTreeSet<(Protocol, u16)> {
        let gossip = host.listen.port();
        let udp = host.vxlan_ports.into_iter().chain([gossip, MESSAGE_PORT]);
        let own = udp.map(|port| (Protocol::Udp, port)).chain([(Protocol::Tcp, gossip)]);
        own.chain(self.user_ports(ssh_ports).0).collect()
    }
}

impl Host {
    /// The secondary addresses that this host advertises in a stage.
    pub(super) fn further(&self, stage: Stage, addresses: Addresses) -> Vec<IpAddr> {
        let configured = self.options.further.iter().copied();
        match stage {
            Stage::Off | Stage::Ready => configured.collect(),
            Stage::Both => {
                iter::once(addresses.cluster().into()).chain(configured).take(MAX_FURTHER).collect()
            }
            Stage::On => Vec::new(),
        }
    }
}

impl WireGuard {
    /// Applies reloaded settings.
    pub(crate) fn reload(&self, settings: &Settings) {
        self.settings.send_replace(settings.into());
    }

    /// The ports other than netnode's that are reachable through the tunnel.
    pub(crate) fn user_ports(&self) -> OpenPorts {
        self.settings.borrow().user_ports(&self.ssh_ports)
    }

    /// Publishes the policy for the stage and addresses that this host advertises.
    pub(super) fn publish_policy(&self, (stage, addresses): (Stage, Addresses)) {
        let (view, has_link) = (self.view(), stage > Stage::Off);
        let clear_peers = (has_link && self.is_on()).then(|| self.clear.applied());
        let switching = view.directory.iter().filter(|(node, other)| {
            let is_encrypted = clear_peers.as_ref().is_some_and(|clear| !clear.contains(node));
            is_encrypted && other.stage == Stage::Both && *node != self.db.id()
        });
        let inside_routes =
            switching.map(|(node, other)| (node, other.addresses().cluster().into())).collect();
        let policy = TunnelPolicy {
            further: self.host.further(stage, addresses),
            outside: self.status().own.local.first().copied().filter(|_| has_link),
            clear_peers,
            inside_routes,
            open_ports: has_link
                .then(|| self.settings.borrow().open_ports(&self.host, &self.ssh_ports)),
        };
        self.policy.send_if_modified(|current| mem::replace(current, policy) != *current);
    }
}
