//! Conntrack entries. NAT rules see only the first packet of a connection: one that began before the rule was there
//! stays untranslated for as long as somebody goes on sending.

use alloc::collections::BTreeSet;
use core::net::{IpAddr, SocketAddr};

use super::Protocol;
use crate::host::lb::Balance;

/// An entry. Protocols without ports have port 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// Protocol number.
    pub protocol: u8,
    /// Source of the first packet.
    pub from: IpAddr,
    /// Its destination, before translation.
    pub front: SocketAddr,
    /// Its destination, after translation.
    pub to: SocketAddr,
    /// Destination of replies.
    pub back: IpAddr,
    /// Whether there was a reply.
    pub is_answered: bool,
}

impl Flow {
    /// Whether both ends have a state that would break without the entry.
    pub(super) fn is_connection(&self) -> bool {
        [Protocol::Tcp, Protocol::Sctp].map(Protocol::number).contains(&self.protocol)
            && self.is_answered
    }

    /// Whether these balances keep it. The addresses in `gone` were balanced before.
    pub fn is_kept_by(&self, balances: &[Balance], gone: &BTreeSet<IpAddr>) -> bool {
        let (front, to) = (self.front.ip(), self.to.ip());
        let is_tcp = self.protocol == Protocol::Tcp.number();
        if front == to {
            // From before the address was balanced.
            let is_balanced = balances.iter().any(|balance| balance.get(front).is_some());
            return self.is_connection() || !is_balanced;
        }
        (is_tcp || !gone.contains(&front))
            && balances.iter().all(|balance| balance.keeps(front, to, is_tcp))
    }
}
