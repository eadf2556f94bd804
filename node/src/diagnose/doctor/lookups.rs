//! Resolves names from a sample of containers, through the resolver that they use themselves.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use futures_util::{
    FutureExt,
    future::{join_all, try_join_all},
};
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::{Hop, default_routes};
use netnode_plan::host::{lb::Idle, planner::Local};
use netnode_runtime::tasks::spawn_blocking;

use super::{fault, resolvers::ADVICE, sample::Sample};
use crate::{
    diagnose::{
        Context,
        inside::{self, Connection, Role},
        list,
        probe::{self, ATTEMPTS, DNS_ATTEMPTS, Lookup},
    },
    dns::lookups::PROBE_NAME,
};

/// The external name in the suggested `why` command.
const EXTERNAL_DOMAIN: &str = "example.com";

/// Cancels the remaining lookups as soon as it is certain that there is nothing to report.
struct NoFault;

/// Returns a fault if containers can't resolve their own names, and the number of lookups.
pub(super) async fn test_own_names(
    context: &Context,
    sample: &[Sample],
) -> (Option<Finding>, usize) {
    let results = join_all(sample.iter().map(|it| resolves_own_name(context, it))).await;
    let failed = sample.iter().zip(&results).filter(|(_, it)| **it == Some(false));
    let failed: BTreeSet<_> = failed.map(|(it, _)| it.name()).collect();
    let what = format!(
        "{} can't resolve the names of containers, because netnode's resolver gets no queries there. Look for \
         firewall rules inside the container, or restart it",
        list(&failed)
    );
    ((!failed.is_empty()).then(|| fault(Cause::Container, what)), results.iter().flatten().count())
}

/// Tests whether a container can resolve its own name. Returns `None` if the test proves nothing: the name is not
/// expected to resolve, the container has stopped, or its own firewall blocks the query.
async fn resolves_own_name(context: &Context, container: &Sample) -> Option<bool> {
    let Local { name, backend, addresses, .. } = &container.local;
    let server = context.dns.listen().filter(|_| !addresses.is_empty())?;
    let kind = if addresses.iter().any(|it| it.addr().is_ipv4()) { "A" } else { "AAAA" };
    let name = format!("{name}.{}", context.dns.domain());
    let is_idle = backend.as_ref().is_some_and(|it| Idle::of(it, false).is_some());
    match probe::look_up(&container.namespace, server, (&name, kind), ATTEMPTS).await {
        Lookup::Found(_) => Some(true),
        Lookup::Unknown | Lookup::Failed(_) if is_idle => None,
        Lookup::Blocked => None,
        _ => container.is_running(context).then_some(false),
    }
}

/// Returns a fault if the host has a route to the internet, but no container gets an answer for an external name.
pub(super) async fn test_external_names(
    context: &Context,
    containers: &[&Sample],
) -> Option<Finding> {
    let (server, upstreams) = (context.dns.listen()?, context.dns.upstreams());
    let internet = spawn_blocking(default_routes).await.ok()?.first()?.0.address;
    // Use a random name, so that no resolver can answer from its cache.
    let name = &format!("{}{:x}{}", PROBE_NAME.0, getrandom::u32().ok()?, PROBE_NAME.1);
    let host = probe::host()?;
    let test = async |container: &Sample| {
        let Some(hop) = container.open_route(internet).await else { return Ok(false) };
        match probe::look_up(&container.namespace, server, (name, "A"), DNS_ATTEMPTS).await {
            Lookup::Found(_) | Lookup::Unknown => Err(NoFault),
            Lookup::Blocked => Ok(false),
            _ => Ok(allows_dns(container, hop, (internet, server.port()).into()).await
                && container.is_running(context)),
        }
    };
    let tests: Vec<_> = containers.iter().map(|it| test(it)).collect();
    let failures = async {
        let results = try_join_all(tests).await?;
        let failed = containers.iter().zip(results).filter(|(_, has_failed)| *has_failed);
        let failed: Vec<_> = failed.map(|(it, _)| *it).collect();
        if failed.is_empty() { Err(NoFault) } else { Ok(failed) }
    };
    let of_host: Vec<_> =
        upstreams.iter().map(|at| probe::look_up(&host, *at, (name, "A"), DNS_ATTEMPTS)).collect();
    let (failed, from_host) = tokio::try_join!(failures, join_all(of_host).map(Ok)).ok()?;
    let Local { name: first, netns, .. } = &failed.first()?.local;
    let names = list(failed.iter().map(|it| it.name()));
    let addresses = |all: &[SocketAddr]| list(all.iter().map(SocketAddr::ip));
    let own = context.dns.own_resolvers(netns).filter(|own| !upstreams.starts_with(own));
    let failure = from_host.iter().find_map(|it| match it {
        Lookup::Failed(status) => Some(format!("answers with {status}")),
        Lookup::NoAnswer => Some("is not responding".to_owned()),
        _ => None,
    });
    let what = match (own, failure) {
        (None, Some(how)) if !from_host.iter().any(Lookup::is_resolved) => format!(
            "the upstream resolver {} {how}, so {names} can't resolve external names. {ADVICE}",
            addresses(&upstreams)
        ),
        (own, _) => {
            let by = own.map(|own| {
                format!(" through {}, which the container engine chose", addresses(&own))
            });
            format!(
                "{names} can't resolve external names{}. Run `netdbctl why {first} {EXTERNAL_DOMAIN}`",
                by.unwrap_or_default()
            )
        }
    };
    Some(fault(Cause::Container, what))
}

/// Whether a container's own firewall allows outbound DNS. Queries may be forwarded upstream from inside the container.
async fn allows_dns(container: &Sample, hop: Hop, server: SocketAddr) -> bool {
    let Some(client) = hop.source else { return false };
    let namespace = Arc::clone(&container.namespace);
    let connection = Connection { client, server, is_udp: true };
    let check = move || inside::check_firewall(&namespace, (&hop, Role::Client), connection);
    matches!(spawn_blocking(check).await, Ok(None))
}
