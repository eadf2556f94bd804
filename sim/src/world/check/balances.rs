//! Checks load balancing: runs the daemon's planner for every node and inspects the backends of each virtual
//! address.
//!
//! During the run, an incrementally updated plan equals the plan computed from all rows, and no new
//! connection goes to an endpoint that accepts none or whose node failed. At rest, every node balances by
//! weight over exactly the backends of live owners.

use std::{collections::BTreeMap, net::IpAddr};

use netdb_core::view::{Event, OwnerState};
use netdb_gossip_core::identity::Name;
use netnode_plan::records::{Backend, NetworkId};

use super::{
    Check, Verdict,
    planner::{HostPlanner, Shares, shares},
    rows::{Rows, change, networks, watches_failed_rows},
};
use crate::world::World;

/// Checks one node each second, in turn, and all nodes at rest.
#[derive(Default)]
pub struct Balances {
    planners: BTreeMap<usize, HostPlanner>,
    host_cursor: usize,
}

impl Check for Balances {
    fn name(&self) -> &'static str {
        "balances"
    }

    fn started(&mut self, host: usize) {
        self.planners.remove(&host);
    }

    fn event(&mut self, host: usize, event: &Event) -> Verdict {
        if let Some(change) = change(event) {
            self.planners.entry(host).or_default().apply_change(change);
        }
        Ok(())
    }

    fn tick(&mut self, world: &World) -> Verdict {
        self.host_cursor = (self.host_cursor + 1) % world.hosts().len().max(1);
        let observer = self.host_cursor;
        let kept =
            self.planners.get_mut(&observer).filter(|_| watches_failed_rows(world, observer));
        let (Some(planner), Some(host)) = (kept, world.host(observer)) else { return Ok(()) };
        let listed = Rows::listed(world, observer);
        let mut made = HostPlanner::from_rows(&listed);
        let (own, networks) = (Rows::own(world, observer), networks(world));
        if planner.plan(host.id, &own, &networks) != made.plan(host.id, &own, &networks) {
            return Err(format!("n{observer} plans otherwise than its rows make"));
        }
        for (network, rows) in &listed {
            let kept = shares(&planner.balance(*network));
            if kept != shares(&made.balance(*network)) {
                return Err(format!("n{observer} balances otherwise than its rows make"));
            }
            if let Some(what) = ineligible_backend(rows, &kept) {
                return Err(format!("n{observer} {what}"));
            }
        }
        Ok(())
    }

    fn pending(&self, world: &World) -> Option<String> {
        networks(world)
            .into_iter()
            .find_map(|(network, name)| self.find_difference(world, network, &name))
    }
}

impl Balances {
    /// Finds the first node whose load balancing differs from the plan computed from the rows of live owners.
    fn find_difference(&self, world: &World, network: NetworkId, name: &Name) -> Option<String> {
        let hosts: Vec<usize> = world.attached(name);
        let hosts: Vec<usize> =
            hosts.into_iter().filter(|host| watches_failed_rows(world, *host)).collect();
        let mut there = Rows::listed(world, *hosts.first()?).remove(&network)?;
        let own = hosts.iter().filter_map(|host| Rows::own(world, *host).remove(&network));
        there.endpoints = own.flat_map(|rows| rows.endpoints).collect();
        let expected = shares(&HostPlanner::from_rows(&[(network, there)].into()).balance(network));
        hosts.into_iter().find_map(|host| {
            let kept = shares(&self.planners.get(&host)?.balance(network));
            (kept != expected).then(|| format!("n{host} balances {kept:?}, not {expected:?}"))
        })
    }
}

/// Describes a backend that receives new connections although it is not eligible for them.
fn ineligible_backend(rows: &Rows, shares: &Shares) -> Option<String> {
    let may = |to: &IpAddr| {
        rows.endpoints.iter().any(|row| {
            row.state != OwnerState::Failed
                && row.record.addresses.iter().any(|net| net.addr() == *to)
                && row.record.backend.as_ref().is_some_and(Backend::takes_new)
        })
    };
    shares.iter().find_map(|(vip, of)| {
        let to = of.keys().find(|to| !may(to))?;
        Some(format!("leads what is new for {vip} to {to}: nobody there is to have it"))
    })
}
