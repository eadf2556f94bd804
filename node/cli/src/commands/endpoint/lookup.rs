//! Resolves `ENDPOINT [--network NETWORK]` in the same way for every command.
//!
//! A failed lookup keeps the daemon's error code, because scripts depend on the exit code.

use std::{collections::BTreeSet, time::Duration};

use netnode_api::{
    client::{Client, ClientError},
    endpoints::Endpoint,
    error::{Code, Problem},
};

use crate::{commands::called, failure::Failure};

/// Limits how long the search on other hosts can delay an error message.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// A shorter ID prefix is too easily confused with a name such as `db`.
const MIN_ID_PREFIX: usize = 4;

/// Finds an endpoint on this host by its name, key, ID or ID prefix.
pub(crate) async fn find(
    client: &Client,
    name: &str,
    network: Option<&str>,
) -> Result<Endpoint, ClientError> {
    let found = match network {
        Some(network) => find_on_network(client, name, network).await,
        None => client.endpoint(name).await,
    };
    match found {
        Ok(endpoint) => Ok(endpoint),
        Err(error) => Err(explain(client, name, network, error).await),
    }
}

/// Runs a command that applies to an endpoint's whole container, and passes it the endpoint's name or ID.
pub(crate) async fn run_as<F: Future<Output = Result<(), Failure>>>(
    client: &Client,
    name: &str,
    network: Option<&str>,
    command: impl FnOnce(String) -> F,
) -> Result<(), Failure> {
    let endpoint = match (find(client, name, network).await, network) {
        (Ok(endpoint), _) => endpoint.id,
        (Err(ClientError::Refused(Problem { code: Code::Conflict, .. })), None)
            if is_one_container(client, name).await =>
        {
            name.to_owned()
        }
        (Err(error), _) => return Err(error.into()),
    };
    command(endpoint).await
}

/// Whether all endpoints with this name belong to the same container.
async fn is_one_container(client: &Client, name: &str) -> bool {
    let local = client.endpoints().await.unwrap_or_default();
    let matches = local.iter().filter(|endpoint| endpoint.name == name);
    matches.map(|endpoint| &endpoint.netns).collect::<BTreeSet<_>>().len() == 1
}

async fn find_on_network(
    client: &Client,
    name: &str,
    network: &str,
) -> Result<Endpoint, ClientError> {
    let mut local = client.endpoints().await?.into_iter();
    let endpoint = match local.find(|endpoint| endpoint.name == name && is_on(endpoint, network)) {
        Some(endpoint) => endpoint,
        None => client.endpoint(name).await.map_err(|error| match error {
            // The name is ambiguous only among other networks.
            ClientError::Refused(Problem { code: Code::Conflict, .. }) => not_on(name, network),
            error => error,
        })?,
    };
    if is_on(&endpoint, network) { Ok(endpoint) } else { Err(not_on(name, network)) }
}

fn not_on(name: &str, network: &str) -> ClientError {
    let message = format!("this host has no endpoint {name} on network {network}");
    let hint = "run `netdbctl ps` to list the endpoints on this host";
    ClientError::Refused(Problem::new(Code::NotFound, message).with_hint(hint))
}

/// Replaces a lookup error with a more specific error if the name is ambiguous or exists on another host.
pub(super) async fn explain(
    client: &Client,
    name: &str,
    network: Option<&str>,
    error: ClientError,
) -> ClientError {
    let ClientError::Refused(problem) = &error else { return error };
    let specific = match problem.code {
        Code::NotFound => on_other_hosts(client, name, network).await,
        Code::Conflict if network.is_none() => ambiguous(client, name).await,
        _ => None,
    };
    specific.map_or(error, ClientError::Refused)
}

async fn ambiguous(client: &Client, name: &str) -> Option<Problem> {
    let local = client.endpoints().await.ok()?;
    let matches = local.iter().filter(|endpoint| endpoint.name == name);
    let networks: Vec<_> = matches.map(network_of).collect();
    let [first, _, ..] = networks.as_slice() else { return None };
    let message = format!("endpoint {name} exists on several networks: {}", networks.join(", "));
    let hint = format!("select a network, for example with `--network {first}`");
    Some(Problem::new(Code::Conflict, message).with_hint(hint))
}

/// Queries every host, because the daemon only knows the endpoints of networks that this host replicates.
async fn on_other_hosts(client: &Client, name: &str, network: Option<&str>) -> Option<Problem> {
    let all = tokio::time::timeout(SEARCH_TIMEOUT, client.all_endpoints()).await.ok()?.ok()?;
    let is_match = |endpoint: &Endpoint| {
        endpoint.name == name && network.is_none_or(|network| is_on(endpoint, network))
    };
    let matches = all.endpoints.iter().filter(|found| is_match(&found.endpoint));
    let hosts: BTreeSet<_> = matches.map(|found| called(&found.host)).collect();
    let (message, hint) = match Vec::from_iter(hosts).as_slice() {
        [] => return None,
        [host] => (format!("endpoint {name} is on host {host}"), "run this command on that host"),
        hosts => (
            format!("endpoints named {name} are on other hosts: {}", hosts.join(", ")),
            "run this command on one of those hosts",
        ),
    };
    Some(Problem::new(Code::NotFound, message).with_hint(hint))
}

fn is_on(endpoint: &Endpoint, network: &str) -> bool {
    network_of(endpoint) == network
        || (network.len() >= MIN_ID_PREFIX && endpoint.network.starts_with(network))
}

/// The name of the endpoint's network, or its ID if the network was removed.
pub(super) fn network_of(endpoint: &Endpoint) -> &str {
    endpoint.network_name.as_ref().unwrap_or(&endpoint.network)
}
