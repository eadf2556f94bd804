//! A model of the control API's operations on networks and rules.

use std::collections::BTreeSet;

use netdb_gossip_core::identity::Name;
use netnode_api::{
    compose::HostRow,
    networks::{CreateNetwork, Network},
};
use netnode_lifecycle::docker::PROVISIONAL_PREFIX;
use netnode_plan::{
    records::{
        Direction, Driver, NETWORKS, NetworkId, NetworkOptions, NetworkRecord, StoredRule, Subnet,
    },
    stored_rules::{Batches, Context, Reach, StoredRules, Write},
};

use super::{
    lab::{Done, Halt, Lab, refused},
    older,
};
use crate::records::{hex, written};

/// The program that asks the daemon to remove a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remover {
    Docker,
    User,
}

pub(super) fn stored_rule(network: NetworkId, rule: &str) -> StoredRule {
    StoredRule { network, subject: "any".into(), direction: Direction::Ingress, rule: rule.into() }
}

pub(super) fn parse<T: std::str::FromStr>(text: &str) -> Done<T> {
    text.parse().or_else(|_| refused(&format!("{text} is invalid")))
}

impl Lab<'_> {
    pub(super) fn create_network(&mut self, host: usize, wanted: &CreateNetwork) -> Done<Network> {
        if let Some(found) = self.replica(host).find(&wanted.name) {
            wanted.check(found).map_err(|problem| Halt::Refused(problem.message))?;
            return Ok(found.clone());
        }
        let [high, low] = self.next_number().to_be_bytes();
        let mut id = NetworkId([0xaa; 16]);
        id.0[..2].copy_from_slice(&[high, low]);
        let subnet =
            wanted.subnets.first().cloned().unwrap_or_else(|| format!("10.{high}.{low}.0/24"));
        let labels = wanted.labels.clone();
        let record = NetworkRecord {
            name: self.world.name(&wanted.name)?,
            driver: Driver::Overlay,
            subnets: vec![Subnet::of(parse(&subnet)?)],
            options: NetworkOptions {
                labels,
                vni: Some(u32::from_be_bytes([0, 16, high, low])),
                ..NetworkOptions::default()
            },
            created_us: self.now_us(host),
        };
        if self.hosts[host].is_older {
            let writes = older::copy_kept_rules(&self.replica(host), id, &record.name);
            self.write_rules(host, writes)?;
        }
        self.change_rules(host, |it, _| it.before_creation(id, &record.name))?;
        self.history.creating(host, id, &wanted.name);
        self.write(host, NETWORKS, &id.to_string(), Some(&written(&record)))?;
        self.change_rules(host, |it, context| it.after_creation(id, context))?;
        let created = self.replica(host).cluster.network(&id.to_string().as_str().into()).cloned();
        created.map_or_else(|| refused("the network was removed at once"), Ok)
    }

    /// Does nothing if the network is gone.
    pub(super) fn remove_network(&mut self, host: usize, network: &str, remover: Remover) -> Done {
        let (id, replica) = (parse(network)?, self.replica(host));
        let Some(name) = replica.tables.catalog().get(id).map(|it| it.record.name.clone()) else {
            return Ok(());
        };
        let is_provisional = name.as_str().starts_with(PROVISIONAL_PREFIX);
        self.check_unused(host, id, remover == Remover::Docker && !is_provisional)?;
        if self.hosts[host].is_older {
            self.write_rules(host, older::before_removal(&replica, (id, &name), remover))?;
        }
        self.change_rules(host, |it, _| it.before_removal(id))?;
        self.history.removing(id);
        self.write(host, NETWORKS, network, None)?;
        if self.hosts[host].is_older {
            self.write_rules(host, older::after_removal(&replica, id))?;
        }
        self.change_rules(host, |it, _| it.after_removal(id))?;
        let rules = replica
            .tables
            .catalog()
            .rules(id)
            .filter(|_| remover == Remover::User)
            .cloned()
            .collect();
        self.change_rules(host, |_, it| {
            replica.tables.rules().remove(&name, &rules, Reach::Known, it)
        })
    }

    /// The daemon refuses to remove a network that has endpoints. It also refuses Docker if a host doesn't respond, unless
    /// that host has failed and has no address ranges in the network. A host gets its ranges as soon as it learns of the
    /// network.
    fn check_unused(&mut self, host: usize, id: NetworkId, is_automatic: bool) -> Done {
        for other in 0..self.hosts.len() {
            let is_reachable =
                self.world.is_running(other) && self.world.fabric.cuts.passes(host, other);
            let has_endpoint = self.hosts[other].docker.has_endpoint_on(id);
            if has_endpoint && (is_reachable || self.hosts[host].is_older) {
                return refused("the network has endpoints");
            }
            let is_doubtful = if self.seems_alive(host, other) {
                !is_reachable
            } else {
                self.history.has_known(other, id)
            };
            if is_automatic && is_doubtful {
                return refused("the network may have endpoints on an unreachable host");
            }
            if has_endpoint {
                self.history.removed_unknowingly(id);
            }
        }
        Ok(())
    }

    pub(super) fn add_rule(&mut self, host: usize, name: &Name, rule: &str) -> Done {
        let Some(network) = self.replica(host).find(name.as_str()).cloned() else {
            return refused("there is no such network");
        };
        self.history.changing_rule(name.as_str(), rule, true);
        let rule = stored_rule(parse(&network.id)?, rule);
        if self.hosts[host].is_older {
            self.write_rules(host, older::add(&rule))?;
        }
        self.change_rules(host, |it, context| it.add(name, &[rule].into(), context))
    }

    /// Removes a rule from a network, or from the kept rules if `network` is `None`.
    pub(super) fn remove_rule(
        &mut self,
        host: usize,
        (network, name): (Option<NetworkId>, &Name),
        rule: &str,
    ) -> Done {
        let exists = match network {
            Some(id) => self.enforced_rules(host, id).contains(rule),
            None => self.kept_rules(host, name).contains(rule),
        };
        if !exists {
            return refused("there is no such rule");
        }
        self.history.changing_rule(name.as_str(), rule, false);
        let rule = stored_rule(network.unwrap_or(StoredRules::NO_NETWORK), rule);
        if self.hosts[host].is_older {
            let writes = older::remove(&self.replica(host), name, &rule);
            self.write_rules(host, writes)?;
        }
        self.change_rules(host, |it, context| {
            it.remove(name, &[rule].into(), Reach::Earlier, context)
        })
    }

    pub(super) fn enforced_rules(&mut self, host: usize, network: NetworkId) -> BTreeSet<String> {
        let replica = self.replica(host);
        if self.hosts[host].is_older {
            return older::bound(&replica, network).map(|it| it.rule.clone()).collect();
        }
        replica.tables.catalog().rules(network).map(|it| it.rule.clone()).collect()
    }

    pub(super) fn kept_rules(&mut self, host: usize, name: &Name) -> BTreeSet<String> {
        let replica = self.replica(host);
        if self.hosts[host].is_older {
            return older::kept(&replica, name).map(|it| it.rule.clone()).collect();
        }
        replica.tables.rules().kept().remove(name).into_iter().flatten().map(|it| it.rule).collect()
    }

    pub(super) fn repair_rules(&mut self, host: usize) -> Done {
        let replica = self.replica(host);
        let waited = self.world.now().since(self.hosts[host].replica_changed);
        if self.hosts[host].is_older && replica.cluster.is_synced && waited >= older::SYNC_DELAY {
            self.write_rules(host, older::restore(&replica))?;
        }
        self.change_rules(host, StoredRules::repairs)
    }

    /// Applies a decision of this release. Does nothing on an older host.
    fn change_rules(
        &mut self,
        host: usize,
        decide: impl FnOnce(&StoredRules, Context) -> Batches,
    ) -> Done {
        if self.hosts[host].is_older {
            return Ok(());
        }
        let replica = self.replica(host);
        let context = Context {
            now_us: self.now_us(host),
            has_older_hosts: replica.projects().has_older_hosts,
        };
        self.write_rules(
            host,
            decide(replica.tables.rules(), context).into_iter().flatten().collect(),
        )
    }

    fn write_rules(&mut self, host: usize, writes: Vec<Write>) -> Done {
        writes.into_iter().try_for_each(|Write { key: (kind, rule), value }| {
            self.world.note(format_args!(
                "rule      n{host} {kind:?} {} {} {value:?}",
                rule.network, rule.rule
            ));
            self.write(host, kind.table(), &hex(&rule.key()), value.map(|it| hex(&it)).as_deref())
        })
    }

    /// Stores or erases a row about the host `of`.
    pub(super) fn set_row<T: HostRow>(
        &mut self,
        host: usize,
        of: &str,
        row: &T,
        exists: bool,
    ) -> Done {
        let value = serde_json::to_string(row).ok().filter(|_| exists);
        self.world.note(format_args!("row       n{host} of n{of} {value:?}"));
        self.write(host, T::TABLE, &format!("{}/{of}", row.subject()), value.as_deref())
    }
}
