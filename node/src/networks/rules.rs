//! Stores the policy rules that commands add to a network.

use std::collections::BTreeSet;

use netdb::{Stopped, WriteError};
use netnode_plan::records::{NetworkId, StoredRule};

use super::Networks;
use crate::cluster::tables::delete_if_present;

/// Maximum number of stored rules of a network. Concurrent requests don't count each other's rules.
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
        for rule in rules {
            self.rules.upsert(rule.key(), "").await?;
        }
        self.tables.latest().await?;
        Ok(())
    }

    /// Removes rules, and returns when they have left the catalog.
    pub(crate) async fn remove_rules(
        &self,
        rules: &BTreeSet<StoredRule>,
    ) -> Result<(), WriteError> {
        for rule in rules {
            delete_if_present(&self.rules, rule.key().as_ref()).await?;
        }
        self.tables.latest().await?;
        Ok(())
    }

    /// Deletes the rules of all networks whose removal this host has seen, including rules that were added
    /// during a removal. A rule of an unknown network stays, because it may have arrived before its network.
    pub(super) async fn remove_orphaned_rules(&self) -> Result<(), WriteError> {
        let (rows, catalog) = (self.db.rows(self.rules.filter(&[])).await?, self.catalog());
        let orphans = rows
            .iter()
            .filter_map(|(_, row)| StoredRule::from_key(&row.entry.row.key))
            .filter(|it| {
                catalog.get(it.network).is_none() && self.name_of_removed(it.network).is_some()
            })
            .collect();
        self.remove_rules(&orphans).await
    }
}
