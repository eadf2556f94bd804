//! A model of the control API's operations on policy rules.

use std::collections::BTreeSet;

use netdb_gossip_core::identity::Name;
use netnode_plan::{
    records::{Direction, NetworkId, StoredRule},
    stored_rules::{Batches, Reach, StoredRules, Write},
};

use super::{
    daemon::parse,
    lab::{Done, Lab, refused},
    replica::Replica,
};
use crate::records::hex;

impl Lab<'_> {
    pub(super) fn add_rule(&mut self, host: usize, name: &Name, rule: &str) -> Done {
        let Some(network) = self.replica(host).find(name.as_str()).cloned() else {
            return refused("there is no such network");
        };
        self.history.changing_rule(name.as_str(), rule, true);
        let rule = stored_rule(parse(&network.id)?, rule);
        self.change_rules(host, |it, now_us| it.add(name, &[rule].into(), now_us))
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
        self.change_rules(host, |it, now_us| {
            it.remove(name, &[rule].into(), Reach::Earlier, now_us)
        })
    }

    pub(super) fn enforced_rules(&mut self, host: usize, network: NetworkId) -> BTreeSet<String> {
        let replica = self.replica(host);
        replica.tables.catalog().rules(network).map(|it| it.rule.clone()).collect()
    }

    pub(super) fn kept_rules(&mut self, host: usize, name: &Name) -> BTreeSet<String> {
        let replica = self.replica(host);
        replica.tables.rules().kept().remove(name).into_iter().flatten().map(|it| it.rule).collect()
    }

    /// Removes the rules of a network that a user has removed. `before` is the replica from before that removal.
    pub(super) fn remove_rules_of(
        &mut self,
        host: usize,
        before: &Replica,
        (id, name): (NetworkId, &Name),
    ) -> Done {
        let rules = before.tables.catalog().rules(id).cloned().collect();
        self.change_rules(host, |_, now_us| {
            before.tables.rules().remove(name, &rules, Reach::Known, now_us)
        })
    }

    pub(super) fn repair_rules(&mut self, host: usize) -> Done {
        self.change_rules(host, StoredRules::repairs)
    }

    fn change_rules(
        &mut self,
        host: usize,
        decide: impl FnOnce(&StoredRules, u64) -> Batches,
    ) -> Done {
        let batches = decide(self.replica(host).tables.rules(), self.now_us(host));
        self.write_rules(host, batches.concat())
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
}

fn stored_rule(network: NetworkId, rule: &str) -> StoredRule {
    StoredRule { network, subject: "any".into(), direction: Direction::Ingress, rule: rule.into() }
}
