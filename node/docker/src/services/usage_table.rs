//! Reads the [`USAGE`] table.

use netnode_api::services::Service;

use crate::{
    env::Env,
    error::Result,
    services::usage::{USAGE, Usages, listed_as},
    tables::rows,
};

/// The nodes whose engines have containers of a service, running or not.
pub(crate) async fn nodes_using(env: &Env, service: &Service) -> Result<Vec<String>> {
    let name = listed_as(&service.name, &service.labels);
    Ok(usages(env, &format!("{name}/")).await?.nodes(name, &service.network))
}

/// The rows whose keys begin with `prefix`.
pub(crate) async fn usages(env: &Env, prefix: &str) -> Result<Usages> {
    let mut usages = Usages::default();
    for row in rows(env, USAGE, prefix).await? {
        usages.add(&row.key.0, &row.value.0);
    }
    Ok(usages)
}
