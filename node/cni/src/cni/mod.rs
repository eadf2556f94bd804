//! Implements the commands of the [CNI specification](https://www.cni.dev/docs/spec), versions 0.3.1 to
//! 1.1.0.

mod call;
mod config;
mod fields;
mod result;

use std::{collections::BTreeSet, fs, time::Duration};

use call::{Call, Command};
use config::Config;
use netnode_api::{
    client::{Client, ClientError},
    doctor::PluginWarnings,
    endpoints::{AttachEndpoint, Endpoint, EndpointState},
    error::Code,
    networks::Network,
    start_failure::network_fault_file,
};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::{
    Response,
    attach::{
        Attachment, detach, fault, find_network, is_same_namespace, network_not_found, tear_down,
    },
    block_on,
    failure::{Failure, Kind},
    names::candidates,
    startup::{attach_across_restarts, wait_for_daemon},
};

/// The supported CNI versions. They are compared as strings, so their lexical and numeric orders must agree.
const VERSIONS: [&str; 4] = ["0.3.1", "0.4.0", "1.0.0", LATEST_VERSION];
const LATEST_VERSION: &str = "1.1.0";

/// How long CHECK waits for a pending endpoint.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const CHECK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Handles a CNI invocation, given its environment variables and standard input.
pub(crate) fn handle(
    variable: &impl Fn(&str) -> Option<String>,
    input: Result<Vec<u8>, Failure>,
) -> Response {
    let config = input.and_then(|input| Config::read(&input));
    let config = config.map_err(|failure| result::error(LATEST_VERSION, &failure))?;
    let version = config.known_version().unwrap_or(LATEST_VERSION);
    let done = Call::read(variable, config).and_then(|call| block_on(run(call)));
    done.map_err(|failure| result::error(version, &failure))
}

async fn run(call: Call) -> Result<Option<Value>, Failure> {
    let client = Client::new(call.config.socket());
    match call.command {
        Command::Version => return Ok(Some(result::versions(&call.config.cni_version))),
        Command::Add => {
            let attachment = call.attachment()?;
            let add = async || {
                let mut attachment = attachment.clone();
                report_ignored_fields(&call.config, &mut attachment, &client).await?;
                let attached = attachment.attach(&client).await?;
                if let Some(key) = call.config.host_key(&attached.network) {
                    attach_host(&client, &attached.network, key).await?;
                }
                Ok(attached)
            };
            let attached = attach_across_restarts(&client, &call.key(), add).await?;
            return Ok(Some(result::add_result(call, &attached)));
        }
        Command::Del => tear_down(client, &call.key()).await?,
        Command::Check => check(&call, &client).await?,
        Command::Gc => collect_garbage(&call, &client).await?,
        Command::Status => status(&call.config, &client).await?,
    }
    Ok(None)
}

/// Handles configuration fields that have no effect. If the network would be created from this configuration, fails
/// instead. If the network already exists, lets the container start and sends warnings to `netdbctl doctor`.
async fn report_ignored_fields(
    config: &Config,
    wanted: &mut Attachment,
    client: &Client,
) -> Result<(), Failure> {
    let mut messages = config.review.ignored.clone();
    if wanted.create.is_some() && (config.review.is_respelled || !messages.is_empty()) {
        match find_network(&client.networks().await?, &wanted.network) {
            Some(found) if config.review.is_respelled => {
                let differences = wanted.create.take().map(|wanted| wanted.differences(found));
                let remedy = "remove the network and let the next container create it";
                let describe = |it| format!("in network {}, {it}: {remedy}", found.name);
                messages.extend(differences.into_iter().flatten().map(describe));
            }
            None if !messages.is_empty() => {
                let why = messages.join("; ");
                let message = format!("network {} was not created, because {why}", wanted.network);
                return Err(Failure::new(Kind::Config, message));
            }
            _ => {}
        }
    }
    let source = format!("CNI configuration {}", config.name);
    // Send the list even if it is empty, because that clears this configuration's earlier warnings from `doctor`.
    let warnings = PluginWarnings { source, messages };
    if client.set_warnings(&warnings).await.is_err() {
        // `doctor` can't show the warnings, so write them to the runtime's log instead.
        wanted.warnings.extend(warnings.messages);
    }
    Ok(())
}

/// Ensures that the host itself has an endpoint on the network, named after the node.
async fn attach_host(client: &Client, network: &Network, key: String) -> Result<(), Failure> {
    if client.endpoint(&key).await.is_ok() {
        return Ok(());
    }
    let node = client.status().await?;
    let names = candidates(&node.name, &node.node, "host");
    let request =
        AttachEndpoint { netns: "host".to_owned(), key: Some(key), ..AttachEndpoint::default() };
    let (network, warnings) = (network.id.clone(), Vec::new());
    let host = Attachment { request, names, warnings, network, create: None };
    host.attach(client).await.map(drop)
}

/// Checks that the endpoint exists and works. Waits up to [`CHECK_TIMEOUT`] for a pending endpoint.
async fn check(call: &Call, client: &Client) -> Result<(), Failure> {
    let end = Instant::now() + CHECK_TIMEOUT;
    loop {
        let endpoint = client.endpoint(&call.key()).await.map_err(|error| match error {
            ClientError::Refused(problem) if problem.code == Code::NotFound => {
                let message = format!(
                    "container {} is not attached to the network, or has exited",
                    call.container
                );
                Failure::new(Kind::UnknownContainer, message)
            }
            error => error.into(),
        })?;
        if !is_same_namespace(&endpoint.netns, &call.netns) {
            let message = format!(
                "endpoint {} is in network namespace {}, not in {}",
                endpoint.name, endpoint.netns, call.netns
            );
            return Err(Failure::new(Kind::Refused, message));
        }
        match check_endpoint(&endpoint, &call.config.previous_addresses()?) {
            Some(failure) if failure.kind != Kind::TryAgain || Instant::now() >= end => {
                return Err(failure);
            }
            Some(_) => sleep(CHECK_POLL_INTERVAL).await,
            None => return Ok(()),
        }
    }
}

/// Checks an endpoint's state, and compares its addresses with the result of ADD. Transient failures have
/// [`Kind::TryAgain`].
fn check_endpoint(endpoint: &Endpoint, before: &[String]) -> Option<Failure> {
    let name = &endpoint.name;
    if let Some(address) = endpoint.addresses.iter().find(|address| !before.contains(address)) {
        let message =
            format!("endpoint {name} has the address {address}, which is missing from prevResult");
        return Some(Failure::new(Kind::Refused, message));
    }
    match &endpoint.state {
        EndpointState::Pending(why) => {
            Some(Failure::new(Kind::TryAgain, format!("endpoint {name} is not ready: {why}")))
        }
        _ => fault(endpoint),
    }
}

/// Detaches the endpoints whose containers a runtime does not know any more.
async fn collect_garbage(call: &Call, client: &Client) -> Result<(), Failure> {
    let valid: BTreeSet<String> = call.config.valid_keys()?;
    let prefix = call.config.key_prefix();
    let mut failed = None;
    for key in client.endpoints().await?.into_iter().filter_map(|endpoint| endpoint.key) {
        if key.starts_with(&prefix) && !valid.contains(&key) {
            // Continue after a failure, so that the other endpoints are still detached.
            failed = detach(client, &key).await.err().or(failed);
        }
    }
    failed.map_or(Ok(()), |error| Err(error.into()))
}

/// Fails if a container could not be attached now, or would have no working network.
async fn status(config: &Config, client: &Client) -> Result<(), Failure> {
    // Wait for a restarting daemon. A failed STATUS marks the Kubernetes node as not ready, which must not happen
    // during an update of netnode.
    wait_for_daemon(client.socket());
    if let Ok(fault) = fs::read_to_string(network_fault_file(client.socket())) {
        return Err(Failure::new(Kind::Limited, fault));
    }
    let all = client.networks().await.map_err(Failure::for_status)?;
    if config.create || find_network(&all, config.network()).is_some() {
        return Ok(());
    }
    Err(Failure { kind: Kind::Unavailable, ..network_not_found(config.network()) })
}

#[cfg(test)]
mod tests;
