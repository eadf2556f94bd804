//! nftables rules for a sandbox's bandwidth limits. Excess packets are dropped, which makes TCP slow down.
//!
//! | chain | table | purpose |
//! | --- | --- | --- |
//! | `limits-in` | `inet` | sends packets received on a limited link to the chain of its endpoint |
//! | `leaves-LINK` | `netdev` | does the same for outgoing packets |
//! | `limit-LINK` | both | the token bucket of an endpoint, shared with its gateway link |
//!
//! Egress packets are dropped at the link, because a drop in the `inet` table would return `EPERM` to the
//! sender.

use alloc::{collections::BTreeMap, format, string::String, vec, vec::Vec};

use serde::{Deserialize, Serialize};

use super::{
    Expr, Hook, Kind, Meta, SandboxFirewall, Table, Verdict,
    render::{FILTER, FIRST, RAW, chain, equals, link},
};
use crate::{host::links::SeenLink, records::LinkName};

/// Limits of an endpoint, in bits per second; `None`: no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bandwidth {
    /// Limit on the traffic that the container receives.
    pub ingress_bps: Option<u64>,
    /// Limit on the traffic that the container sends.
    pub egress_bps: Option<u64>,
}

/// The limits of one endpoint, and the links that share them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limited {
    /// The combined limits for all `links`.
    pub bandwidth: Bandwidth,
    /// The endpoint's links in the sandbox.
    pub links: Vec<LinkName>,
}

impl Bandwidth {
    /// Whether nothing is limited.
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }
}

/// Adds the ingress limits to the `inet` table.
pub(super) fn render_ingress(firewall: &SandboxFirewall, table: &mut Table) {
    let mut rules = Vec::new();
    for (interface, Limited { bandwidth, links }) in &firewall.limits {
        let Some(bps) = bandwidth.ingress_bps else { continue };
        let jump = add_bucket(table, interface, bps);
        let came = |name| vec![Expr::Meta(Meta::InLink, FIRST), equals(link(name)), jump.clone()];
        rules.extend(links.iter().map(came));
    }
    if !rules.is_empty() {
        table.add_chain("limits-in", chain(Kind::Filter, Hook::Prerouting, RAW, rules));
    }
}

/// Renders the `netdev` table with the egress limits, for links that exist.
pub(super) fn egress_table(
    firewall: &SandboxFirewall,
    there: &BTreeMap<LinkName, SeenLink>,
) -> Table {
    let mut table = Table::default();
    for (interface, Limited { bandwidth, links }) in &firewall.limits {
        let Some(bps) = bandwidth.egress_bps else { continue };
        for name in links.iter().filter(|name| there.get(*name).is_some_and(|it| it.mark.is_some()))
        {
            let rules = vec![vec![add_bucket(&mut table, interface, bps)]];
            let leaves = chain(Kind::Filter, Hook::Egress(name.clone()), FILTER, rules);
            table.add_chain(format!("leaves-{name}"), leaves);
        }
    }
    table
}

/// Adds a chain that drops packets above a rate, and returns a jump to that chain.
fn add_bucket(table: &mut Table, interface: &LinkName, bps: u64) -> Expr {
    let name: String = format!("limit-{interface}");
    let rule = vec![Expr::OverRate(bps.div_ceil(8)), Expr::Verdict(Verdict::Drop)];
    table.add_regular_chain(name.clone(), vec![rule]);
    Expr::Verdict(Verdict::Jump(name))
}
