//! Conntrack entries. NAT rules see only the first packet of a connection, so a connection that predates a
//! rule stays untranslated while it has traffic, unless its entry is flushed.

use alloc::collections::BTreeSet;
use core::net::{IpAddr, SocketAddr};

use super::Protocol;
use crate::host::lb::Balance;

/// A conntrack entry. The ports are 0 for protocols without ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// Protocol number.
    pub protocol: u8,
    /// Source of the first packet.
    pub from: IpAddr,
    /// Destination before translation.
    pub front: SocketAddr,
    /// Destination after translation.
    pub to: SocketAddr,
    /// Destination of replies.
    pub back: IpAddr,
    /// Whether there was a reply.
    pub is_answered: bool,
}

impl Flow {
    /// Whether this is a TCP or SCTP connection that has had a reply, and would break without the entry.
    pub(super) fn is_established(&self) -> bool {
        [Protocol::Tcp, Protocol::Sctp].map(Protocol::number).contains(&self.protocol)
            && self.is_answered
    }

    /// Whether this conntrack entry may stay, given the current load balancer backends in `balances`. `gone` holds the
    /// virtual addresses that have been removed.
    pub fn is_kept_by(&self, balances: &[Balance], gone: &BTreeSet<IpAddr>) -> bool {
        let (front, to) = (self.front.ip(), self.to.ip());
        let is_tcp = self.protocol == Protocol::Tcp.number();
        if front == to {
            // The flow has no DNAT. If its destination is a virtual address, the flow began before that address was
            // load balanced, so keep it only if it is an established connection.
            let is_balanced = balances.iter().any(|balance| balance.get(front).is_some());
            return self.is_established() || !is_balanced;
        }
        // An unanswered attempt is not a connection. Its entry would send every retry from the same source port to the
        // failed backend.
        (is_tcp || !gone.contains(&front))
            && balances.iter().all(|balance| balance.keeps(front, to, is_tcp && self.is_answered))
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use super::*;
    use crate::host::lb::{Kept, Spread};

    #[test]
    fn a_failed_backend_keeps_its_connections_but_not_unanswered_attempts() {
        let [client, front, to] = [1_u8, 2, 3].map(|last| SocketAddr::from(([10, 0, 0, last], 80)));
        let is_kept = |kept: Kept, is_answered: bool| {
            let mut balance = Balance::default();
            let spread = Spread::new(&[], &BTreeMap::new(), [(to.ip(), kept)].into());
            balance.put(front.ip(), Some(spread));
            let (protocol, from) = (Protocol::Tcp.number(), client.ip());
            let flow = Flow { protocol, from, front, to, back: from, is_answered };
            flow.is_kept_by(&[balance], &BTreeSet::new())
        };
        assert!(is_kept(Kept::All, false));
        assert!(is_kept(Kept::Connections, true));
        assert!(!is_kept(Kept::Connections, false));
    }
}
