//! The rows with aliases that an endpoint's own row can't hold.
//!
//! They are written before that row and deleted after it: a host that takes an endpoint over must find all of its aliases.

use std::collections::BTreeMap;

use netdb::{Filter, Lifetime, Network, WriteError, WriteRefused};
use netnode_plan::records::{self, Aliases, ENDPOINT_ALIASES, ENDPOINTS, EndpointId, aliases_key};

use super::{AttachError, Endpoints};

impl Endpoints {
    /// Makes the rows say these aliases. They may be large, so only those that differ are written.
    pub(super) async fn publish_aliases(
        &self,
        scope: &Network,
        id: EndpointId,
        aliases: &Aliases,
    ) -> Result<(), AttachError> {
        let table = scope.table(ENDPOINT_ALIASES, Lifetime::Owner)?;
        let own = Filter { owner: Some(self.db.id()), ..table.filter(&id.0) };
        let rows = self.db.rows(own).await?.into_iter();
        let mut there: BTreeMap<_, _> = rows.map(|(_, row)| (row.key().to_vec(), row)).collect();
        for (part, record) in aliases.records() {
            let (key, value) = (aliases_key(id, part), records::encode(&record));
            // A row from before the start goes unless it is written again.
            let generation = self.db.info().await?.node.member.generation;
            let row =
                there.remove(&key).filter(|row| row.entry.dot.writer.generation == generation);
            if row.is_none_or(|row| row.value() != value) {
                table.upsert(key, value).await?;
            }
        }
        for key in there.into_keys() {
            match table.delete(key).await {
                Ok(_) | Err(WriteError::Refused(WriteRefused::NotFound)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Deletes all rows of an endpoint; they may be gone already.
    pub(super) async fn unpublish(
        &self,
        scope: &Network,
        id: EndpointId,
    ) -> Result<(), AttachError> {
        match scope.table(ENDPOINTS, Lifetime::Owner)?.delete(id.0).await {
            Ok(_) | Err(WriteError::Refused(WriteRefused::NotFound)) => {}
            Err(error) => return Err(error.into()),
        }
        self.publish_aliases(scope, id, &Aliases::default()).await
    }
}
