//! Client methods for network policies.

use super::{Client, ClientError};
use crate::{
    operations as op,
    policies::{ChangeRules, ChangedRules, Denials, Learn, Learning, Policies, Suggestion},
};

impl Client {
    /// Lists the policies of one network or of all networks, with the denied connections on all hosts.
    pub async fn policies(&self, network: Option<&str>) -> Result<Policies, ClientError> {
        let query = network.map(|network| ("network", network));
        self.call(op::POLICIES.query(query.as_slice())).await
    }

    /// Lists the connections and DNS queries that policies have recently denied on all hosts.
    pub async fn denials(&self, network: Option<&str>) -> Result<Denials, ClientError> {
        let query = network.map(|network| ("network", network));
        self.call(op::DENIALS.query(query.as_slice())).await
    }

    /// Starts, extends or stops recording the connections of a network.
    pub async fn learn(&self, network: &str, learn: &Learn) -> Result<Learning, ClientError> {
        self.send(op::LEARN.at(network), learn).await
    }

    /// Returns suggested policy labels that would allow the connections recorded on a network.
    pub async fn suggestion(&self, network: &str) -> Result<Suggestion, ClientError> {
        self.call(op::SUGGESTION.at(network)).await
    }

    /// Adds rules to a network. Adding an existing rule has no effect.
    pub async fn add_rules(
        &self,
        network: &str,
        rules: &ChangeRules,
    ) -> Result<ChangedRules, ClientError> {
        self.send(op::ADD_RULES.at(network), rules).await
    }

    /// Removes rules that were added with [`Self::add_rules`].
    pub async fn remove_rules(
        &self,
        network: &str,
        rules: &ChangeRules,
    ) -> Result<ChangedRules, ClientError> {
        self.send(op::REMOVE_RULES.at(network), rules).await
    }
}
