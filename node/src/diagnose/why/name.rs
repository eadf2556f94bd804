//! Resolves a name as the container does: by its own `hosts` and `resolv.conf`, from its network namespace.

use std::{
    fmt, fs,
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
};

use futures_util::future::join_all;
use netnode_api::why::Step;
use netnode_dns::resolv_conf;
use netnode_docker::Resolution;
use netnode_kernel::ProcessRoot;
use netnode_plan::host::planner::Local;
use netnode_runtime::tasks::spawn_blocking;

use super::{
    cluster::{Cluster, Container, service_has_name, service_names},
    container::Checks,
    destination::Destination,
    elsewhere, external, missing, placed, policy,
    source::Source,
};
use crate::diagnose::{
    Reason,
    connection::{self, Target},
    doctor::resolvers::ADVICE,
    list,
    probe::{self, ATTEMPTS, DNS_ATTEMPTS, Lookup},
    uplink,
};

/// Maximum number of search domains and name servers tried, as in musl and glibc.
const MAX_DOMAINS: usize = 6;
const MAX_SERVERS: usize = 3;
const OWN_ADVICE: &str = "The container engine chose that resolver, from `dns:`, `--dns` or its own settings. Check \
    its address, and that it is running";

/// The source of a destination's address. It is displayed as a remark after the address.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Literal,
    Dns,
    HostsFile,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HostsFile => f.write_str(" (from the container's /etc/hosts)"),
            Self::Literal | Self::Dns => Ok(()),
        }
    }
}

/// Resolves a name as the source container would, with IPv4 addresses first. The error explains the failure.
pub(super) async fn resolve(checks: &Checks<'_>) -> Result<(Vec<IpAddr>, Origin), Step> {
    let Checks { cluster, source, to, .. } = checks;
    cluster.context.dns.reload_upstreams().await;
    let name = &*to.host;
    let (hosts, resolv_conf) =
        if source.locals.iter().any(|it| it.is_device_gateway() || it.is_host_access()) {
            // Query netnode's resolver directly: a device gateway has no `resolv.conf`, and the host's file may point to
            // systemd-resolved instead.
            let server = cluster.context.dns.listen().map(|at| format!("nameserver {}", at.ip()));
            (String::new(), server.unwrap_or_default())
        } else {
            (read_file(source, "hosts").await, read_file(source, "resolv.conf").await)
        };
    let mut addresses = look_up_in_hosts_file(&hosts, name);
    let origin = if addresses.is_empty() { Origin::Dns } else { Origin::HostsFile };
    if origin == Origin::Dns {
        let mut servers = resolv_conf::upstreams(&resolv_conf, |_| false, |_| None);
        servers.truncate(MAX_SERVERS);

        addresses = match look_up(source, &servers, &resolv_conf, name).await {
            Lookup::Found(addresses) => addresses,
            failure => return Err(explain(checks, &servers, &failure).await),
        };
    }
    addresses.sort_by_key(IpAddr::is_ipv6);
    Ok((addresses, origin))
}

/// Warns if the container's `resolv.conf` is not readable for all users. The checks read it as root, so they would
/// resolve a name that the container's processes can't.
pub(super) async fn check_permissions(source: &Source) -> Option<Step> {
    let namespace = Arc::clone(&source.namespace);
    let is_private =
        move || Some(ProcessRoot::find(&namespace, true)?.is_private("/etc/resolv.conf"));
    spawn_blocking(is_private).await.ok()??.then(|| {
        let detail = format!(
            "the resolv.conf of {} is not readable for all users, so processes of other users can't resolve names",
            source.name
        );
        Step::warn("resolver", detail).with_advice("Run `chmod a+r /etc/resolv.conf` as root in the container.")
    })
}

/// Checks a single-label name that DNS has resolved to an outside address. Returns no steps unless a container or
/// service has that name. The last step is a failure if the client's project or one of its networks has the name.
pub(super) async fn check_outside_answer(checks: &Checks<'_>, address: IpAddr) -> Vec<Step> {
    let name = &*checks.to.host;
    if name.contains('.') || is_container_address(checks, address) {
        return Vec::new();
    }
    let detail = format!(
        "{name} resolves to the outside address {address}, although a container has that name"
    );
    let warning = Step::warn("name", detail);
    let cause = "A wildcard record in one of the container's search domains can cause this.";
    if let Some(step) = explain_known_name(checks, name).await {
        return vec![warning.with_advice(cause), step];
    }
    match elsewhere::explain(checks, name).await {
        Some(found) if found.is_intended => vec![warning.with_advice(cause), found.step],
        Some(found) => vec![
            warning
                .with_advice(format!("{cause} If you mean the outside server, use its full name.")),
            Step::warn("name", found.step.detail),
        ],
        None => Vec::new(),
    }
}

/// Whether an address outside the source's netnode networks belongs to a container, such as one on a Docker bridge.
fn is_container_address(Checks { cluster, source, to, .. }: &Checks<'_>, address: IpAddr) -> bool {
    let on_bridge = || {
        let index = cluster.context.docker.as_ref()?.inventory.read();
        let resolver = index.resolver(source.locals.iter().filter_map(|it| it.key.as_deref()))?;
        let name = to.host.to_ascii_lowercase();
        let found = resolver.resolve(&name, |_, _| false);
        Some(matches!(found, Resolution::Addresses(all) if all.contains(&address)))
    };
    on_bridge() == Some(true) || cluster.containers.iter().any(|it| it.has_address(address))
}

/// Reads a file in the container's `/etc`. A missing file counts as empty.
async fn read_file(source: &Source, name: &'static str) -> String {
    let (namespace, locals) = (Arc::clone(&source.namespace), source.locals.clone());
    let read = move || {
        let path = format!("/etc/{name}");
        if let Some(root) = ProcessRoot::find(&namespace, true) {
            return root.read(&path);
        }
        let written = locals.iter().find_map(|it| it.resolv_conf.as_ref());
        if let Some(written) = written.filter(|_| name == "resolv.conf") {
            return fs::read_to_string(&written.path).ok();
        }
        // `ip netns exec` mounts the files in this directory over the host's files.
        let folder = Path::new("/etc/netns").join(Path::new(&locals.first()?.netns).file_name()?);
        fs::read_to_string(folder.join(name)).or_else(|_| fs::read_to_string(path)).ok()
    };
    spawn_blocking(read).await.ok().flatten().unwrap_or_default()
}

/// The addresses of a name in a `hosts` file (hosts(5)).
fn look_up_in_hosts_file(text: &str, name: &str) -> Vec<IpAddr> {
    let address = |line: &str| {
        let mut words = line.split('#').next()?.split_ascii_whitespace();
        let address = words.next()?.parse().ok()?;
        words.any(|word| word.eq_ignore_ascii_case(name.trim_end_matches('.'))).then_some(address)
    };
    text.lines().filter_map(address).collect()
}

/// Resolves a name through the first DNS server that responds. The name itself is tried before the search
/// domains in `config`, the text of `resolv.conf`.
async fn look_up(source: &Source, servers: &[SocketAddr], config: &str, name: &str) -> Lookup {
    let domains = resolv_conf::search_domains(config);
    let domains = domains.iter().take(if name.ends_with('.') { 0 } else { MAX_DOMAINS });
    let names: Vec<String> = domains.map(|domain| format!("{name}.{domain}")).collect();
    let of_name = async |name: &str| {
        let of_kind =
            |server, kind| probe::look_up(&source.namespace, server, (name, kind), DNS_ATTEMPTS);
        for server in servers {
            return match tokio::join!(of_kind(*server, "A"), of_kind(*server, "AAAA")) {
                (Lookup::Blocked | Lookup::NoAnswer, _) => continue,
                (Lookup::Found(v4), Lookup::Found(v6)) => Lookup::Found([v4, v6].concat()),
                (_, result @ Lookup::Found(_)) | (result, _) => result,
            };
        }
        Lookup::NoAnswer
    };
    let first = of_name(name).await;
    if !matches!(first, Lookup::Unknown | Lookup::Failed(_)) {
        return first;
    }
    let searched = join_all(names.iter().map(|name| of_name(name)).collect::<Vec<_>>()).await;
    searched.into_iter().find(|it| matches!(it, Lookup::Found(_))).unwrap_or(first)
}

async fn explain(checks: &Checks<'_>, servers: &[SocketAddr], failure: &Lookup) -> Step {
    let Checks { cluster, source, to, .. } = checks;
    let name = &*to.host;
    let first = servers.first().copied();
    let uses_ours = first.is_some_and(|server| is_netnode_resolver(cluster, source, server));
    let servers = list(servers.iter().map(SocketAddr::ip));
    let short =
        name.trim_end_matches('.').trim_end_matches(&format!(".{}", cluster.context.dns.domain()));
    let is_shared = source.peers(cluster).any(|it| it.has_name(short))
        || source.services(cluster).any(|it| service_has_name(it, short));
    if !uses_ours && (is_shared || matches!(failure, Lookup::NoAnswer)) {
        return explain_other_resolver(checks, &servers, is_shared);
    }
    if matches!(failure, Lookup::NoAnswer) && !is_resolver_alive(cluster, source, first).await {
        return Reason::ResolverBlocked.fail("resolver", format!("{} gets no response from netnode's resolver at {servers}", source.name))
            .with_advice("Check that no firewall rule inside the container blocks port 53, and run `netdbctl doctor` on its host.");
    }
    if !is_shared && let Some(step) = placed::explain_name(cluster, source.project(), short) {
        return step;
    }
    if let Some(step) = super::ambiguity::explain_withheld(cluster, source, short).await {
        return step;
    }
    if let Some(step) = explain_known_name(checks, short).await {
        return step;
    }
    if let Some(found) = Box::pin(elsewhere::explain(checks, short)).await {
        return found.step;
    }
    if !short.contains('.') {
        return explain_unknown_name(cluster, source, short);
    }
    if let Some(step) = policy::dns(checks).filter(|_| uses_ours) {
        return step;
    }
    explain_outside(checks, (!uses_ours).then_some(&servers), failure).await
}

/// Explains a `resolv.conf` that lists `servers` before netnode's resolver. `is_shared` is set if the name is on one of
/// the source's networks. A VPN client may have written the file, so external lookups must stay on `servers`.
fn explain_other_resolver(checks: &Checks<'_>, servers: &str, is_shared: bool) -> Step {
    let Checks { cluster, source, .. } = checks;
    let ours = cluster.context.dns.listen();
    let ours = ours.map_or("netnode's resolver".to_owned(), |at| at.ip().to_string());
    let is_docker = source.locals.iter().any(|it| it.handed_over);
    let restore = if is_docker {
        format!(
            "keep {ours} as the first name server, and don't mount or write another /etc/resolv.conf"
        )
    } else {
        format!(
            "make {ours} the first name server, as `netdbctl endpoint attach --resolv-conf` does"
        )
    };
    let advice = if servers.is_empty() {
        format!("To resolve names, {restore}.")
    } else if !is_shared {
        "Check that resolver. If it belongs to a VPN, check that the tunnel is up.".to_owned()
    } else if is_docker {
        format!(
            "If that resolver belongs to a VPN, first pass its address with `dns:` or `--dns`, so that external \
             lookups still use it. Then {restore}."
        )
    } else {
        format!(
            "If that resolver belongs to a VPN, keep it, and connect to a service's virtual IP. Otherwise, {restore}."
        )
    };
    let servers = if servers.is_empty() { "no name server" } else { servers };
    let effect = if is_shared {
        "so container names cannot be resolved"
    } else {
        "and DNS queries get no response"
    };
    let detail = format!("the resolv.conf of {} lists {servers}, {effect}", source.name);
    Reason::ResolvConf.fail("resolver", detail).with_advice(advice)
}

/// Whether netnode's resolver answers for a name that needs no upstream resolver.
async fn is_resolver_alive(cluster: &Cluster, source: &Source, server: Option<SocketAddr>) -> bool {
    let Some(server) = server else { return false };
    let name = format!("{}.{}", source.name.replace(' ', "-"), cluster.context.dns.domain());
    probe::look_up(&source.namespace, server, (&name, "A"), ATTEMPTS).await.is_answered()
}

/// Queries an upstream resolver directly from the container, and returns a diagnostic step if there is no response. The
/// step includes `advice` if the resolver doesn't respond to the host either.
async fn check_way_to(checks: &Checks<'_>, resolver: SocketAddr, advice: &str) -> Option<Step> {
    let Checks { cluster, source: Source { name, namespace, .. }, .. } = checks;
    let at = Some(resolver.ip()).filter(|it| !it.is_loopback())?;
    let (target, subject) = (Target::Resolver(resolver), format!("the upstream resolver {at}"));
    let (from_host, probe) =
        tokio::join!(connection::from_host(target), connection::check(namespace, target));
    probe.result.is_failure().then_some(())?;
    let dead = |what: String| Reason::DeadResolver.fail("name", format!("{subject} {what}"));
    if from_host.is_failure() {
        let place = format!("{subject} is not responding: on {}", cluster.here());
        let silent =
            dead(format!("answers neither {name} nor its host")).with_advice(format!("{advice}."));
        let fault = uplink::check(at, uplink::Route::ToAddress).await;
        return Some(fault.map_or(silent, |it| it.step("name", &place)));
    }
    let (step, advice) = external::explain(checks, &probe).await;
    let unexplained = dead(format!("answers the host, but not {name}"));
    step.filter(Step::is_failure).or(Some(unexplained.with_advice(advice.unwrap_or_default())))
}

/// Returns a failed step if the upstream `resolver` answers the same query from the host, which suggests that the
/// container's query went to a different resolver.
async fn check_forwarding(source: &Source, resolver: SocketAddr, name: &str) -> Option<Step> {
    let host = probe::host()?;
    probe::look_up(&host, resolver, (name, "A"), ATTEMPTS).await.is_resolved().then_some(())?;
    let text = read_file(source, "resolv.conf").await;
    // Docker 26 and later list the resolvers in a comment, such as `# ExtServers: [host(192.0.2.1)]`.
    let listed = text.lines().find_map(|it| it.strip_prefix("# ExtServers:")).unwrap_or_default();
    let listed: Vec<IpAddr> =
        listed.split(['[', ']', '(', ')', ' ']).filter_map(|it| it.parse().ok()).collect();
    let (resolver, name) = (resolver.ip(), &source.name);
    Some(if listed.is_empty() || listed.contains(&resolver) {
        Reason::DeadResolver.fail("name", format!("the lookup fails in {name}, although the resolver {resolver} answers the host"))
            .with_advice("The cause is unknown. Docker keeps the resolvers that the host had when a container started, so restart the container if they have changed.")
    } else {
        let listed = list(&listed);
        Reason::DeadResolver.fail("name", format!("Docker still sends the queries of {name} to {listed}, but the host now uses {resolver}"))
            .with_advice(format!("{}.", crate::diagnose::advice::RESTART_CONTAINER))
    })
}

/// Explains why an external DNS name doesn't resolve in the container. If the container doesn't use netnode's resolver,
/// `foreign` lists the resolvers that it uses.
async fn explain_outside(checks: &Checks<'_>, foreign: Option<&str>, failure: &Lookup) -> Step {
    let Checks { cluster, source, to: Destination { host: name, .. }, .. } = checks;
    let (upstreams, dead) = cluster.context.dns.dead_upstreams().await;
    if foreign.is_none() && source.is_internal(cluster) {
        let detail = format!(
            "{} is only on internal networks ({}), so it cannot resolve external names",
            source.name, source.networks
        );
        return Reason::InternalNetwork
            .fail("name", detail)
            .with_advice("Attach the container to a non-internal network as well.");
    }
    let own = source.locals.first().and_then(|it| cluster.context.dns.own_resolvers(&it.netns));
    let own = own.filter(|own| !upstreams.starts_with(own));
    let upstreams = own.as_ref().unwrap_or(&upstreams);
    let first = upstreams.first().filter(|_| foreign.is_none());
    let advice = if own.is_some() { OWN_ADVICE } else { ADVICE };
    if let (Some(resolver), Lookup::Failed(_) | Lookup::NoAnswer) = (first, failure) {
        if let Some(step) = Box::pin(check_way_to(checks, *resolver, advice)).await {
            return step;
        }
        if let Some(step) = check_forwarding(source, *resolver, name).await {
            return step;
        }
    }
    let asked = match foreign {
        None => format!("the upstream resolver {}", list(upstreams.iter().map(SocketAddr::ip))),
        Some(servers) => format!("the resolver {servers}"),
    };
    let dead_step = |what: &str, advice: &str| {
        Reason::DeadResolver.fault(what, advice).step_after("name", &format!("{asked} "))
    };
    match failure {
        Lookup::Failed(status) if own.is_some() || dead.is_empty() => {
            dead_step(&format!("can't resolve {name}: {status}"), advice)
        }
        Lookup::Failed(_) | Lookup::NoAnswer => dead_step("is not responding", ADVICE),
        _ => {
            let advice = if name == "host.docker.internal" {
                "On Linux, that name needs `extra_hosts: [host.docker.internal:host-gateway]` in Compose, or `--add-host`."
            } else {
                "Check the spelling."
            };
            let detail = format!("{asked} has no address for {name}");
            Reason::UnknownName.fail("name", detail).with_advice(advice)
        }
    }
}

/// Whether `server` is netnode's resolver, at either its listen address or a network's gateway.
fn is_netnode_resolver(cluster: &Cluster, source: &Source, server: SocketAddr) -> bool {
    let networks =
        source.locals.iter().flat_map(Local::networks).filter_map(|id| cluster.network(id));
    let mut subnets = networks.filter(|it| !it.driver.is_on_wire()).flat_map(|it| &it.subnets);
    cluster.context.dns.listen() == Some(server)
        || subnets.any(|it| it.gateway == Some(server.ip()))
}

/// Explains why the name of a container or service on the source's networks does not resolve.
async fn explain_known_name(checks: &Checks<'_>, name: &str) -> Option<Step> {
    let Checks { cluster, source, .. } = checks;
    let shared: Vec<&Container> = source.peers(cluster).filter(|it| it.has_name(name)).collect();
    if let Some(first) = shared.first().filter(|_| shared.iter().all(|it| cluster.is_down(it.node)))
    {
        return Some(missing::explain_host_down(cluster, "name", first).await);
    }
    if shared.iter().any(|it| super::backends::why_unready(cluster, it).is_none()) {
        let detail =
            format!("{name} is ready, but the resolver of {} has no address for it", source.name);
        return Some(Reason::ResolverBlocked.fail("resolver", detail).with_advice(
            "Check that no firewall rule inside the container sends its queries to another resolver, and run \
             `netdbctl doctor` on its host.",
        ));
    }
    if !shared.is_empty() {
        let reasons = super::backends::unready_reasons(cluster, &shared);
        let detail = format!("{name} has no address, because no backend is ready: {reasons}");
        return Some(Reason::NoReadyBackend.fail("backends", detail));
    }
    if let Some(service) = source.services(cluster).find(|it| service_has_name(it, name)) {
        let mut steps = Vec::new();
        super::backends::check_readiness(cluster, service, &mut steps).await;
        return steps.into_iter().find(Step::is_failure);
    }
    None
}

/// Explains a single-label name that no container or service has.
fn explain_unknown_name(cluster: &Cluster, source: &Source, name: &str) -> Step {
    let (containers, services) = (source.peers(cluster), source.services(cluster));
    let known =
        containers.flat_map(|it| it.endpoint.names()).chain(services.flat_map(service_names));
    let similar = missing::most_similar(name, known).map(|it| format!("Did you mean {it}?"));
    let hints: Vec<String> = cluster.absent_host_advice().into_iter().chain(similar).collect();
    let detail = format!("no container or service named {name} was found on {}", source.networks);
    Reason::UnknownName.fail("name", detail).with_advice(if cluster.find_host(name).is_some() {
        format!("{name} is a host. Use its address, or the name of a container.")
    } else if hints.is_empty() {
        "Run `netdbctl ps --all` and `netdbctl service ls` to list the available names.".to_owned()
    } else {
        hints.join(" ")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_file_lookup_skips_comments_and_matches_any_name_on_a_line() {
        let text = "# 10.0.0.1 db\r\n10.0.0.2\tcache DB # old\r\nnonsense db\n::1 db\n10.0.0.3 dbx";
        let wanted: [IpAddr; 2] = ["10.0.0.2", "::1"].map(|it| it.parse().unwrap());
        assert_eq!(look_up_in_hosts_file(text, "db"), wanted);
    }
}
