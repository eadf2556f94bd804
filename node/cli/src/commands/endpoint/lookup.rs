//! Resolves `ENDPOINT [--network NETWORK]` in the same way for every command.
//!
//! A failed lookup keeps the daemon's error code, because scripts depend on the exit code.

use std::{collections::BTreeSet, time::Duration};

use netnode_api::{
    client::{Client, ClientError},
    endpoints::Endpoint,
    error::{Code, Problem},
    hosts::HostEndpoint,
    naming::{MIN_ID_PREFIX, Match, select},
};

use crate::commands::host_name;

/// Limits how long the search on other hosts can delay an error message.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Finds an endpoint on this host by its key, or by any [name](netnode_api::naming).
pub(crate) async fn find(
    client: &Client,
    name: &str,
    network: Option<&str>,
) -> Result<Endpoint, ClientError> {
    let by_id =
        if name.is_empty() { Err(not_found(name, None)) } else { client.endpoint(name).await };
    let by_id = match by_id {
        Ok(endpoint) if network.is_none() => return Ok(endpoint),
        Ok(endpoint) => Ok(endpoint),
        Err(error @ ClientError::Refused(_)) => Err(error),
        Err(error) => return Err(error),
    };
    let local = filter_by_network(client, client.endpoints().await?, network).await?;
    let mut of_host = None;
    if name.starts_with('@') {
        let hosts = super::hosts::names(client).await?;
        of_host = local.iter().find(|it| hosts.show_endpoint(it).eq_ignore_ascii_case(name));
    }
    if let Some(endpoint) = find_unique(&local, of_host.map_or(name, |it| &it.name))? {
        return Ok(endpoint.clone());
    }
    let error = match by_id {
        Ok(endpoint) if local.iter().any(|it| it.id == endpoint.id) => return Ok(endpoint),
        Err(error) if network.is_none() => error,
        _ => not_found(name, network),
    };
    Err(refine_not_found(client, name, network, error).await)
}

/// Resolves `name` to the ID or name by which the daemon finds a container. Unlike [`find`], it accepts a name that
/// matches several endpoints of the same container.
pub(crate) async fn find_container(
    client: &Client,
    name: &str,
    network: Option<&str>,
) -> Result<String, ClientError> {
    match find(client, name, network).await {
        Err(error @ ClientError::Refused(Problem { code: Code::Conflict, .. })) => {
            let local = client.endpoints().await?;
            match select(&local, name).as_slice() {
                [first, rest @ ..] if rest.iter().all(|it| it.netns == first.netns) => {
                    Ok(first.name.clone())
                }
                _ => Err(error),
            }
        }
        found => Ok(found?.id),
    }
}

/// Keeps only the endpoints on `network`, if it is given. `network` is matched as an ID prefix only if no network has
/// that name.
async fn filter_by_network(
    client: &Client,
    mut endpoints: Vec<Endpoint>,
    network: Option<&str>,
) -> Result<Vec<Endpoint>, ClientError> {
    let Some(network) = network else { return Ok(endpoints) };
    let is_id = network.len() >= MIN_ID_PREFIX
        && client.networks().await?.iter().all(|it| it.name != network);
    endpoints.retain(|it| network_of(it) == network || (is_id && it.network.starts_with(network)));
    Ok(endpoints)
}

/// Whether `text` identifies `endpoint` specifically enough to remove it. A service name, an alias or an address is not
/// enough, because it may have moved to another container since a script recorded it.
pub(super) fn is_meant_for_removal(endpoint: &Endpoint, text: &str, is_name_only: bool) -> bool {
    match endpoint.matches(text) {
        Some(Match::Name | Match::Container) => true,
        Some(Match::Service | Match::Alias | Match::Address) => false,
        // `None` means that `text` is the endpoint's caller-defined key: the daemon looks endpoints up by key, but
        // `matches` doesn't. Accept a key like an ID.
        Some(Match::Id) | None => !is_name_only,
    }
}

fn find_unique<'a>(
    endpoints: &'a [Endpoint],
    name: &str,
) -> Result<Option<&'a Endpoint>, ClientError> {
    let matches = select(endpoints, name);
    if matches.iter().any(|it| matches.first().is_some_and(|first| first.name != it.name)) {
        let names = Vec::from_iter(matches.iter().map(|it| &*it.name).collect::<BTreeSet<_>>());
        let problem = Problem::new(
            Code::Conflict,
            format!("{name} is ambiguous: it matches {}", names.join(", ")),
        );
        return Err(ClientError::Refused(problem.with_hint("use one of these names")));
    }
    let networks: Vec<_> = matches.iter().map(|it| network_of(it)).collect();
    let [first, _, ..] = networks.as_slice() else { return Ok(matches.first().copied()) };
    let message = format!("endpoint {name} exists on several networks: {}", networks.join(", "));
    let hint = format!("select a network, for example with `--network {first}`");
    Err(ClientError::Refused(Problem::new(Code::Conflict, message).with_hint(hint)))
}

pub(super) fn not_found(name: &str, network: Option<&str>) -> ClientError {
    let place = network.map_or_default(|network| format!(" on network {network}"));
    let message = format!("this host has no endpoint named {name:?}{place}");
    let hint = "run `netdbctl ps` to list the endpoints on this host";
    ClientError::Refused(Problem::new(Code::NotFound, message).with_hint(hint))
}

/// Replaces a lookup error with a more specific error if the name exists on another host.
pub(super) async fn refine_not_found(
    client: &Client,
    name: &str,
    network: Option<&str>,
    error: ClientError,
) -> ClientError {
    let ClientError::Refused(Problem { code: Code::NotFound, .. }) = &error else { return error };
    search_other_hosts(client, name, network).await.map_or(error, ClientError::Refused)
}

/// Queries every host, because the daemon only knows the endpoints of networks that this host replicates.
async fn search_other_hosts(client: &Client, name: &str, network: Option<&str>) -> Option<Problem> {
    let all = tokio::time::timeout(SEARCH_TIMEOUT, client.all_endpoints()).await.ok()?.ok()?;
    let is_match = |found: &&HostEndpoint| {
        (found.endpoint.matches(name).is_some() || found.is_host(name))
            && network.is_none_or(|network| network_of(&found.endpoint) == network)
    };
    let matches = all.endpoints.iter().filter(is_match);
    let hosts: BTreeSet<_> = matches.map(|found| host_name(&found.host)).collect();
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

/// The name of the endpoint's network, or its ID if the network was removed.
pub(super) fn network_of(endpoint: &Endpoint) -> &str {
    endpoint.network_name.as_ref().unwrap_or(&endpoint.network)
}
