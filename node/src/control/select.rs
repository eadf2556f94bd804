//! Turns query parameters into a filter for rows.

use netdb::{Filter, Name, Row};
use netnode_api::{
    error::{Code, Problem},
    rows::RowQuery,
};

use super::{Control, convert::lifetime_from_api, names::Names, problem::ApiError};

/// A row filter, with the member names needed to display the results.
pub(super) struct Selection {
    pub(super) filter: Filter,
    /// If set, only the row with exactly this key is selected. The filter itself can match keys only by prefix.
    key: Option<Vec<u8>>,
    pub(super) names: Names,
}

impl Selection {
    pub(super) fn selects(&self, row: &Row) -> bool {
        self.selects_key(&row.entry.row.key)
    }

    pub(super) fn selects_key(&self, key: &[u8]) -> bool {
        self.key.as_ref().is_none_or(|wanted| wanted == key)
    }
}

impl Control {
    pub(super) async fn select(&self, query: &RowQuery) -> Result<Selection, ApiError> {
        let names = Names::load(&self.db).await?;
        if query.key.is_some() && query.prefix.is_some() {
            let message = "specify either a key or a prefix, not both";
            return Err(Problem::new(Code::Invalid, message).into());
        }
        let undecodable =
            |error| Problem::new(Code::Invalid, format!("invalid key or prefix: {error}"));
        let bytes = query.prefix_bytes().map_err(undecodable)?;
        let network = match &query.network {
            Some(name) => Some(self.scope(name).await?.name().clone()),
            None => None,
        };
        let filter = Filter {
            network,
            table: query.table.as_deref().map(Name::new).transpose()?,
            lifetime: query.lifetime.map(lifetime_from_api),
            prefix: bytes.clone(),
            owner: query.owner.as_deref().map(|owner| names.find(owner)).transpose()?,
            include_failed: query.failed,
        };
        Ok(Selection { filter, key: query.key.is_some().then_some(bytes), names })
    }
}
