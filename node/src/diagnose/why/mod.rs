//! Implements `netdbctl why`, which explains why a container cannot reach a destination. The source
//! container's host runs the checks, and queries other hosts about their containers.
//!
//! The checks must never send data over a connection that they open, or put another host's text into a
//! command.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `destination` | parsing `TO[:PORT]` |
//! | `cluster` | a snapshot of the cluster's containers and hosts |
//! | `remote` | requests to other hosts |
//! | `source` | finding the source container |
//! | `absent_client` | checking a client that has no running container |
//! | `placed` | explaining a placed service that doesn't run, and a host that is behind |
//! | `ambiguity` | warning about names that match unrelated containers |
//! | `missing` | explaining why a name or address was not found |
//! | `copies` | explaining which host has the names of a service with data |
//! | `state` | explaining a Docker container that is stopped, restarts or lacks a name |
//! | `elsewhere` | explaining a name that exists only outside the client's networks |
//! | `name` | resolving a name as the container would |
//! | `backends` | checking the containers behind a destination |
//! | `policy` | checking network policies |
//! | `firewall` | tracing test packets through this host's firewalls |
//! | `ends` | checking both containers of a connection from the inside |
//! | `external` | following packets to an outside address |
//! | `gateway` | explaining an overlay's gateway address |
//! | `proxy` | checking the source's proxy variables |
//! | `container` | the checks for a connection from a container |
//! | `publications` | finding the published port that a destination refers to |
//! | `outside` | the checks for a published port |

mod absent_client;
mod ambiguity;
mod backends;
mod cluster;
mod container;
mod copies;
mod destination;
mod elsewhere;
mod ends;
mod external;
mod firewall;
mod gateway;
mod missing;
mod name;
mod outside;
mod placed;
mod policy;
mod proxy;
mod publications;
mod remote;
mod source;
mod state;

use ipnet::IpNet;
use netdb::{NodeId, Stopped};
use netnode_api::{
    error::{Code, Problem},
    hosts::AllEndpoints,
    naming::select_on_hosts,
    why::{Explanation, OUTSIDE, Step, WhyRequest},
};
use netnode_plan::{records::Protocol, wireguard::is_inside};
use netnode_runtime::tasks::spawn_blocking;
use serde_json::{Value, json};

pub(crate) use self::remote::serve;
use self::{cluster::Cluster, destination::Destination, remote::RemoteCheck};
use super::{Context, Reason, ports, probe};

/// Maximum argument length in bytes: a DNS name (RFC 1035, section 2.3.4) plus a host or port.
const MAX_TEXT: usize = 320;
/// Maximum number of listeners that a host reports.
const MAX_LISTENERS: usize = 512;

/// The result of the checks on one host.
enum Progress {
    Done(Vec<Step>),
    /// The container or port is on another host, to which this request must be forwarded.
    Forward(NodeId, WhyRequest),
}

impl From<Step> for Progress {
    fn from(only: Step) -> Self {
        Self::Done(vec![only])
    }
}

/// The reason why no check was run.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WhyError {
    /// The request is invalid, or its source doesn't exist.
    #[error("{0}")]
    Request(Problem),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl From<Problem> for WhyError {
    fn from(problem: Problem) -> Self {
        Self::Request(problem)
    }
}

/// Explains a connection. `endpoints` collects the endpoints of all hosts, and runs only for a valid request.
pub(crate) async fn explain(
    context: &Context,
    request: &WhyRequest,
    endpoints: impl Future<Output = Result<AllEndpoints, Stopped>>,
) -> Result<Explanation, WhyError> {
    let (cluster, progress) = check(context, request, endpoints, false).await?;
    let mut steps = match progress {
        Progress::Done(steps) => steps,
        Progress::Forward(node, request) => {
            let answer = remote::ask(&context.db, node, RemoteCheck::Explain(request)).await;
            answer.unwrap_or_else(|error| vec![error.step("source", &cluster.host(node))])
        }
    };
    if let Some(denied) = source::check_siblings(&cluster, request)
        && !steps.iter().any(|it| it.cause == denied.cause)
    {
        steps.retain(|it| it.check != denied.check);
        steps.push(denied);
    }
    let warning = ambiguity::check_source(&cluster, &request.from);
    Ok(warning.into_iter().chain(steps).collect::<Vec<_>>().into())
}

/// Runs the check that the host `from` has requested. `endpoints` is as for [`explain`].
pub(crate) async fn run_remote_check(
    context: &Context,
    from: NodeId,
    query: RemoteCheck,
    endpoints: impl Future<Output = Result<AllEndpoints, Stopped>>,
) -> Value {
    let RemoteCheck::Explain(request) = query else {
        return json!(run_probe(context, from, query).await);
    };
    match check(context, &request, endpoints, true).await {
        Ok((_, Progress::Done(steps))) => json!(steps),
        _ => json!([Reason::UnknownName
            .fail("source", "the container or port was moved or removed during the check")]),
    }
}

/// Runs a single probe on this host, for the host `from`. Returns `None` if the probe can't be run.
async fn run_probe(context: &Context, from: NodeId, query: RemoteCheck) -> Option<Value> {
    let local = |id: &str| Some(context.endpoints.get(id.parse().ok()?)?.local);
    Some(match query {
        RemoteCheck::Explain(_) => return None,
        RemoteCheck::WayBack { encrypted } => {
            json!(backends::check_way(context, from, encrypted).await)
        }
        RemoteCheck::Listeners { endpoint, protocol, probed } => {
            let local = local(&endpoint)?;
            let namespace = context.endpoints.sandboxes().find(&local.netns).ok()?;
            let check = move || match probed {
                Some(probed) => json!(ends::check_server(&namespace, &local, probed)),
                // A truncated list would make an open port look closed.
                None => json!(
                    ports::listeners(&namespace, protocol).filter(|it| it.len() <= MAX_LISTENERS)
                ),
            };
            spawn_blocking(check).await.ok()?
        }
        RemoteCheck::Backend { endpoint, port } => {
            let address = local(&endpoint)?.egress_link?.addresses.iter().map(IpNet::addr).min()?;
            json!(probe::from_host((address, port).into(), Protocol::Tcp).await)
        }
        RemoteCheck::Container(name) => {
            json!(netnode_docker::find_container(context.docker.as_ref()?, &name).await)
        }
        RemoteCheck::Forwarding => json!(firewall::blocking_published_ports(context).await),
        RemoteCheck::ConnectBack { port, protocol } => {
            let source = probe::connect_back_address(&context.db, from).await.ok()??;
            // Published ports are closed inside WireGuard.
            let address =
                if is_inside(source) { context.wireguard.direct_address(from)? } else { source };
            json!(probe::from_host((address, port).into(), protocol).await)
        }
    })
}

/// Validates the request and runs the checks. `is_forwarded` is true if the request came from another host.
async fn check(
    context: &Context,
    request: &WhyRequest,
    endpoints: impl Future<Output = Result<AllEndpoints, Stopped>>,
    is_forwarded: bool,
) -> Result<(Cluster, Progress), WhyError> {
    let request = &WhyRequest::new(&request.from, destination::without_url(&request.to));
    if request.from.is_empty() || request.from.len().max(request.to.len()) > MAX_TEXT {
        let message = format!("FROM and TO must be 1 to {MAX_TEXT} characters long");
        return Err(Problem::new(Code::Invalid, message).into());
    }
    let parse =
        |text: &str| text.parse::<Destination>().map_err(|why| Problem::new(Code::Invalid, why));
    let (text, ports) = request.to.split_at(request.to.find(':').unwrap_or(request.to.len()));
    let (mut to, all) = (parse(&request.to.replacen('@', ".", 1))?, endpoints.await?);
    if text.contains('@') {
        let found = select_on_hosts(&all.endpoints, text).first().map(|it| it.name.clone());
        let unknown = || Problem::new(Code::NotFound, format!("container {text} not found"));
        to = parse(&format!("{}{ports}", found.ok_or_else(unknown)?))?;
    }
    let cluster = Cluster::read(context, all).await?;
    let progress = if request.from == OUTSIDE {
        outside::check(&cluster, &to, is_forwarded).await?
    } else if to.host.is_empty() {
        let message = format!("destination {} is missing a name or address", request.to);
        let problem = Problem::new(Code::Invalid, message);
        return Err(problem.with_hint("specify the destination as NAME:PORT").into());
    } else {
        match Box::pin(source::find(&cluster, request, &to)).await? {
            Ok(source) => {
                let mut steps = container::check(&cluster, &source, &to, is_forwarded).await?;
                if steps.iter().any(Step::is_failure) {
                    steps = Box::pin(source.explain_exit(&cluster, &to)).await.unwrap_or(steps);
                }
                Progress::Done([steps, placed::check_files(&cluster, source.project())].concat())
            }
            Err(progress) => progress,
        }
    };
    Ok((cluster, progress))
}
