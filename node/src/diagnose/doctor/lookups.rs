//! Resolves names from a sample of containers, through the resolver that they use themselves.

use std::{collections::BTreeSet, io::ErrorKind, net::SocketAddr, sync::Arc};

use futures_util::future::join_all;
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::{Namespace, default_routes, next_hop};
use netnode_plan::host::{lb::Idle, links::HOST, planner::Local};
use tokio::task::spawn_blocking;

use super::{fault, resolvers::ADVICE, sample::Sample};
use crate::{
    cluster::members::short_list,
    diagnose::{
        Context,
        inside::{self, Connection, Role},
        probe::{self, ATTEMPTS},
    },
};

/// The domain for testing external DNS. It is reserved for examples (RFC 2606), and a local resolver has to ask
/// upstream for it.
const EXTERNAL_DOMAIN: &str = "example.com";
/// The number of attempts to resolve an external name, which allows for a resolver with an empty cache on a slow
/// connection.
const EXTERNAL_ATTEMPTS: usize = 3;

/// Returns a fault if containers can't resolve their own names, and the number of lookups.
pub(super) async fn test_own_names(
    context: &Context,
    sample: &[Sample],
) -> (Option<Finding>, usize) {
    let results = join_all(sample.iter().map(|it| resolves_own_name(context, it))).await;
    let failed = sample.iter().zip(&results).filter(|(_, it)| **it == Some(false));
    let failed: BTreeSet<_> = failed.map(|(it, _)| it.name()).collect();
    let finding = (!failed.is_empty()).then(|| {
        let what = format!(
            "{} can't resolve the names of containers, because netnode's resolver gets no queries there. Look for \
             firewall rules inside the container, or restart it",
            short_list(failed.into_iter())
        );
        fault(Cause::Container, what)
    });
    (finding, results.iter().flatten().count())
}

/// Tests whether a container can resolve its own name. Returns `None` if the test proves nothing: the name is not
/// expected to resolve, the container has stopped, or its own firewall blocks the query.
async fn resolves_own_name(context: &Context, container: &Sample) -> Option<bool> {
    let Local { name, backend, addresses, .. } = &container.local;
    let server = context.dns.listen().filter(|_| !addresses.is_empty())?;
    let kind = if addresses.iter().any(|it| it.addr().is_ipv4()) { "A" } else { "AAAA" };
    let name = format!("{name}.{}", context.dns.domain());
    match probe::look_up_with(&container.namespace, server, (&name, kind), ATTEMPTS).await {
        Ok(answer) if !answer.addresses().is_empty() => Some(true),
        Ok(_) if backend.as_ref().is_some_and(|it| Idle::of(it, false).is_some()) => None,
        Err(error) if error.kind() == ErrorKind::PermissionDenied => None,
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
    let name = &format!("doctor-{:x}.{EXTERNAL_DOMAIN}", getrandom::u32().ok()?);
    let test = async |container: &Sample| {
        let namespace = Arc::clone(&container.namespace);
        let hop = spawn_blocking(move || next_hop(Some(&namespace), internet)).await.ok()??;
        (!hop.link.is_tunnel && container.workload.egress.is_none()).then_some(())?;
        let failure = ask(&container.namespace, server, name).await?;
        if failure.is_err() {
            // Ignore the failure if the container's own firewall blocks outbound DNS, because the query may be
            // forwarded upstream from inside the container.
            let (namespace, server) =
                (Arc::clone(&container.namespace), (internet, server.port()).into());
            let connection = Connection { client: hop.source?, server, is_udp: true };
            let check =
                move || inside::check_firewall(&namespace, (&hop, Role::Client), connection);
            spawn_blocking(check).await.ok()?.is_none().then_some(())?;
        }
        container
            .is_running(context)
            .then(|| (container.name(), failure.is_err(), container.local.netns.clone()))
    };
    let host = Arc::new(Namespace::open(HOST).ok()?);
    let (results, from_host) = tokio::join!(
        join_all(containers.iter().map(|it| test(it)).collect::<Vec<_>>()),
        join_all(upstreams.iter().map(|at| ask(&host, *at, name)))
    );
    let results: Vec<_> = results.into_iter().flatten().collect();
    let (first, _, netns) =
        results.first().filter(|_| results.iter().all(|(_, has_failed, _)| *has_failed))?;
    let names = short_list(results.iter().map(|(name, ..)| name.clone()));
    let list = |all: &[SocketAddr]| short_list(all.iter().map(|at| at.ip().to_string()));
    let own = context.dns.own_resolvers(netns).filter(|own| !upstreams.starts_with(own));
    let host_works = from_host.iter().any(|it| matches!(it, Some(Ok(()))));
    let why = match (own, from_host.into_iter().flatten().find_map(Result::err)) {
        (None, Some(how)) if !host_works => {
            format!(", because the upstream resolver {} {how}. {ADVICE}", list(&upstreams))
        }
        (own, _) => {
            let by =
                own.map(|own| format!(" through {}, which the container engine chose", list(&own)));
            format!("{}. Run `netdbctl why {first} {EXTERNAL_DOMAIN}`", by.unwrap_or_default())
        }
    };
    Some(fault(Cause::Container, format!("{names} can't resolve external names{why}")))
}

/// Looks up `name` at `server`. An error is a phrase that follows the server's name, such as "is not responding".
/// Returns `None` if the sender's own firewall blocks the query.
async fn ask(from: &Arc<Namespace>, server: SocketAddr, name: &str) -> Option<Result<(), String>> {
    Some(match probe::look_up_with(from, server, (name, "A"), EXTERNAL_ATTEMPTS).await {
        Ok(answer) if matches!(answer.status.as_str(), "NOERROR" | "NXDOMAIN") => Ok(()),
        Ok(answer) => Err(format!("answers with {}", answer.status)),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return None,
        Err(_) => Err("is not responding".to_owned()),
    })
}
