//! Stores the policy rules that commands add to a network.
//!
//! When Docker removes a network, as in `docker compose down`, its rules are *kept* under its name. They are copied to
//! the ID of the next network with that name, where every release that has policies finds them.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use netdb::{Stopped, Watch, WriteError};
use netnode_plan::{
    records::{NetworkId, NetworkRecord, StoredRule},
    tables::catalog::Scope,
};

use super::Networks;
use crate::cluster::tables::delete_if_present;

/// Maximum number of stored policy rules for one network. Concurrent requests are checked independently, so together
/// they can exceed it.
const MAX_RULES: usize = 1024;
/// Maximum combined length in bytes of a subject and a rule, which must fit in a row's key.
const MAX_RULE_LEN: usize = 230;

/// Why rules were not added.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddRulesError {
    #[error(
        "a network can have at most {MAX_RULES} stored rules; remove unused rules with `netdbctl policy rm`"
    )]
    TooMany,
    #[error(
        "a rule and its subject can have at most {MAX_RULE_LEN} characters together; use a label instead"
    )]
    TooLong,
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl Networks {
    /// Adds rules to a network, and returns when they are in the catalog. Adds nothing if a limit is exceeded.
    pub(crate) async fn add_rules(
        &self,
        network: NetworkId,
        rules: &BTreeSet<StoredRule>,
    ) -> Result<(), AddRulesError> {
        if rules.iter().any(|it| it.subject.len() + it.rule.len() > MAX_RULE_LEN) {
            return Err(AddRulesError::TooLong);
        }
        let others = self.catalog().rules(network).filter(|it| !rules.contains(it)).count();
        if others + rules.len() > MAX_RULES {
            return Err(AddRulesError::TooMany);
        }
        // Concurrent writes share a commit. Otherwise each rule would cause a plan of all rules.
        try_join_all(rules.iter().map(|rule| self.rules.upsert(rule.key(), ""))).await?;
        self.tables.latest().await?;
        Ok(())
    }

    /// Removes rules, and returns when they have left the catalog.
    pub(crate) async fn remove_rules(
        &self,
        rules: &BTreeSet<StoredRule>,
    ) -> Result<(), WriteError> {
        let keys: Vec<_> = rules.iter().map(StoredRule::key).collect();
        try_join_all(keys.iter().map(|key| delete_if_present(&self.rules, key))).await?;
        self.tables.latest().await?;
        Ok(())
    }

    /// Returns the rules that are kept from removed networks, by network name. Omits the rules of a network that still
    /// exists because its removal was interrupted.
    pub(crate) async fn kept_rules(&self) -> Result<BTreeMap<String, Vec<StoredRule>>, Stopped> {
        let (catalog, mut all) = (self.catalog(), BTreeMap::<_, Vec<_>>::new());
        for (name, rule) in self.kept_rows().await? {
            if catalog.get(rule.network).is_none() {
                all.entry(name).or_default().push(rule);
            }
        }
        Ok(all)
    }

    /// Watches the policy rules that are preserved from removed networks. Returns `None` if the node has stopped.
    pub(crate) async fn watch_kept_rules(&self) -> Option<Watch> {
        self.kept.watch().await.ok()
    }

    /// Returns the existing network that inherits the rules kept from a removed network with this name.
    pub(crate) fn heir(&self, name: &str) -> Option<(NetworkId, NetworkRecord)> {
        let (id, it) = self.find(name).ok().filter(|(_, it)| it.record.name.as_str() == name)?;
        (it.scope == Scope::Cluster && it.record.supports_policies()).then_some((id, it.record))
    }

    /// Preserves the rules of a network that is about to be removed, for the next network with the same name. Returns
    /// the number of rules.
    pub(crate) async fn keep_rules(
        &self,
        network: NetworkId,
        name: &str,
    ) -> Result<usize, WriteError> {
        let rules: BTreeSet<_> = self.catalog().rules(network).cloned().collect();
        self.remove_kept_rules(name, |it| it.network == network && !rules.contains(it)).await?;
        try_join_all(rules.iter().map(|it| self.kept.upsert(it.key(), name.to_owned()))).await?;
        Ok(rules.len())
    }

    /// Gives a network the rules that were preserved from a removed network with the same name. Returns the number of
    /// rules added.
    pub(crate) async fn copy_kept_rules(
        &self,
        network: NetworkId,
        record: &NetworkRecord,
    ) -> Result<usize, WriteError> {
        let kept = self
            .kept_rules()
            .await?
            .remove(record.name.as_str())
            .filter(|_| record.supports_policies());
        let mut missing = BTreeSet::new();
        for rule in kept.into_iter().flatten() {
            let key = StoredRule { network, ..rule }.key();
            if self.rules.get_one(&key).await?.is_none() {
                missing.insert(key);
            }
        }
        let count = missing.len();
        if count > 0 {
            try_join_all(missing.into_iter().map(|key| self.rules.upsert(key, ""))).await?;
            self.tables.latest().await?;
        }
        Ok(count)
    }

    /// Deletes each preserved or orphaned rule of the removed network `name` that matches `is_selected`. Returns
    /// whether any rule was deleted.
    pub(crate) async fn remove_kept_rules(
        &self,
        name: &str,
        is_selected: impl Fn(&StoredRule) -> bool,
    ) -> Result<bool, WriteError> {
        let orphans = self.orphaned_rules(Some(name)).into_iter().filter(&is_selected).collect();
        self.remove_rules(&orphans).await?;
        let mut rows = self.kept_rows().await?;
        rows.retain(|(network, rule)| network == name && is_selected(rule));
        let keys: Vec<_> = rows.iter().map(|(_, rule)| rule.key()).collect();
        try_join_all(keys.iter().map(|key| delete_if_present(&self.kept, key))).await?;
        Ok(!rows.is_empty() || !orphans.is_empty())
    }

    async fn kept_rows(&self) -> Result<Vec<(String, StoredRule)>, Stopped> {
        let rows = self.kept.list(b"").await?;
        let decode = |row: &netdb::Row| {
            String::from_utf8(row.value().to_vec()).ok().zip(StoredRule::from_key(row.key()))
        };
        Ok(rows.iter().filter_map(decode).collect())
    }

    /// Returns the rules of the networks whose removal this host has seen, or only of those called `name`. A rule of an
    /// unknown network is omitted, because it may have arrived before its network.
    pub(crate) fn orphaned_rules(&self, name: Option<&str>) -> BTreeSet<StoredRule> {
        let catalog = self.catalog();
        let removed = self.removed.ids(name).into_iter().filter(|id| catalog.get(*id).is_none());
        removed.flat_map(|id| catalog.rules(id)).cloned().collect()
    }

    /// Returns the rules that `network` will inherit once the orphaned rules of its `name` have been preserved.
    pub(crate) fn inherited_orphans(&self, network: NetworkId, name: &str) -> BTreeSet<StoredRule> {
        self.orphaned_rules(Some(name)).into_iter().map(|it| StoredRule { network, ..it }).collect()
    }

    /// Preserves the rules in `only` that were left behind when their network was removed, for the next network with
    /// the same name. The host that removed the network didn't know these rules, for example because of a partition.
    pub(crate) async fn keep_orphaned_rules(
        &self,
        only: BTreeSet<StoredRule>,
    ) -> Result<(), WriteError> {
        let rules = &self.orphaned_rules(None) & &only;
        let rows =
            rules.iter().filter_map(|it| Some((it.key(), self.name_of_removed(it.network)?)));
        try_join_all(rows.map(|(key, name)| self.kept.upsert(key, name.to_string()))).await?;
        self.remove_rules(&rules).await
    }
}
