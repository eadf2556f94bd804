//! Applies ingress rules to the host's side of the ports that Docker publishes.
//!
//! Docker's proxy hides its clients behind the host's address, and a container that is also on one of Docker's bridges
//! gets its ports at an address that netnode doesn't guard. These rules therefore select a connection by the host port
//! that the client asked for. They never apply to the host's own processes.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `access-requests` | prerouting, dstnat - 10 | selects the packets that clients send to this host |
//! | `access-proxy-replies`, `access-nat-replies` | output and forward, filter - 10 | select the replies, so that a connection stops in both directions |
//! | `docker-ports` | – | jumps to the chain of each container |
//! | `docker-ports-N` | – | decides one container's ports |
//!
//! Single ports are elements of sets, because `nft` can load only a limited number of rules in a user namespace.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format, vec,
    vec::Vec,
};

use netnode_values::published::Published;
use sha2::{Digest, Sha256};

use super::{
    GuardedContainer, HostAccess,
    hooks::PRIORITY,
    rules::{HOST_SET, allow_own, denied_published, match_block, match_client, match_destination},
};
use crate::{
    access::{Ports, Source},
    host::{
        firewall::{
            Bind, Ct, Expr, Field, Hook, HostFirewall, Kind, Meta, Rule, Set, Table, Verdict,
            access_rules::match_ports,
            expr::RTN_DELIVERED,
            mesh::match_direction,
            render::{
                FIRST, chain, ct_has, equals, family, in_set, match_link, match_protocol, rule,
                set_name,
            },
            state, status,
        },
        links::LOOPBACK,
    },
    records::{Family, Protocol},
};

const PORTS_CHAIN: &str = "docker-ports";
/// After connection tracking, and before any translation of the destination.
const BEFORE_NAT: i32 = -110;

pub(super) fn render(access: &HostAccess, firewall: &HostFirewall, table: &mut Table) {
    let mut jumps = Vec::new();
    for container in access.containers.values() {
        let Some(rules) = decide_ports(container, table) else { continue };
        let name = format!("{PORTS_CHAIN}-{}", jumps.len());
        jumps.push(rule(&[], Verdict::Jump(name.clone())));
        table.add_regular_chain(name, rules);
    }
    if jumps.is_empty() {
        return;
    }
    table.add_regular_chain(PORTS_CHAIN, jumps);
    // The routing mesh has internal ports of its own, whose numbers Docker may use too.
    let exempt = [LOOPBACK].into_iter().chain(firewall.mesh.iter().map(|it| it.link.as_str()));
    let mut add = |name, (hook, priority), end, selected: &[Rule]| {
        let mut rules = vec![rule(&[ct_has(Ct::State, state::RELATED)], Verdict::Accept)];
        rules.extend(exempt.clone().map(|link| rule(&[match_link(end, link)], Verdict::Accept)));
        let jump = |it: &Rule| rule(core::slice::from_ref(it), Verdict::Jump(PORTS_CHAIN.into()));
        rules.extend(selected.iter().map(jump));
        table.add_chain(name, chain(Kind::Filter, hook, priority, rules));
    };
    let (request, reply) = (Vec::from(match_direction(0)), Vec::from(match_direction(1)));
    let translated = Family::BOTH.map(|of| {
        let to_host = match_destination(of, &set_name(HOST_SET, of));
        [reply.clone(), ct_has(Ct::Status, status::DNAT), to_host].concat()
    });
    // The proxy also receives broadcast and multicast.
    let requests = RTN_DELIVERED.map(|kind| {
        [request.clone(), vec![Expr::DestinationType(FIRST), equals(kind.to_ne_bytes().into())]]
            .concat()
    });
    add("access-requests", (Hook::Prerouting, BEFORE_NAT), Meta::InLink, &requests);
    add("access-proxy-replies", (Hook::Output, PRIORITY), Meta::OutLink, &[reply]);
    add("access-nat-replies", (Hook::Forward, PRIORITY), Meta::OutLink, &translated);
}

/// Builds the chain for a container's ports, unless they are all public. Adds the chain's sets to `table`.
fn decide_ports(container: &GuardedContainer, table: &mut Table) -> Option<Vec<Rule>> {
    let mut groups: BTreeMap<_, Vec<&Published>> = BTreeMap::new();
    for it in container.docker_ports.published.iter().filter(|it| is_restricted(container, it)) {
        groups.entry((&it.front.bind, it.front.protocol)).or_default().push(it);
    }
    let mut rules = Vec::new();
    for ((bind, protocol), group) in groups {
        let mut add = |targets: &[Option<Ports>], client: Vec<Expr>, verdict: Verdict| {
            let ports =
                group.iter().flat_map(|it| targets.iter().filter_map(|to| host_ports(it, *to)));
            for ports in match_any_port(protocol, ports.collect(), table) {
                rules.push(rule(&[ports, match_bind(bind), client.clone()], verdict.clone()));
            }
        };
        let Some((id, allowed)) = container.ingress.as_ref().filter(|_| !container.is_pending)
        else {
            add(&[None], Vec::new(), Verdict::Drop);
            continue;
        };
        for it in &allowed.valid {
            if let Some(client) = match_client(&it.peer) {
                add(&[it.ports], client, Verdict::Return);
            }
        }
        let covered: Vec<_> = container.covered.iter().collect();
        add(&covered, Vec::new(), Verdict::Goto(denied_published(*id)));
    }
    (!rules.is_empty()).then(|| allow_own(container).chain(rules).collect())
}

/// Whether some clients of a mapping are denied.
fn is_restricted(container: &GuardedContainer, published: &Published) -> bool {
    let select = |ports| host_ports(published, ports);
    container.is_pending
        || container.ingress.as_ref().is_some_and(|(_, allowed)| {
            let mut public = allowed.valid.iter().filter(|it| it.peer == Source::Any);
            container.covered.iter().any(|it| select(it).is_some())
                && !public.any(|it| select(it.ports) == select(None))
        })
}

/// The host ports of a mapping that lead to these ports of the container. `None` selects all of its ports.
fn host_ports(published: &Published, ports: Option<Ports>) -> Option<Ports> {
    let all = Ports::target_of(published);
    let Ports { protocol, first, last } = ports.or(Some(all)).filter(|it| it.overlaps(all))?;
    let on_host = |port: u16| published.front.port.saturating_add(port - all.first);
    Some(Ports {
        protocol,
        first: on_host(first.max(all.first)),
        last: on_host(last.min(all.last)),
    })
}

/// Returns one match for each range, and one for all single ports together, whose set is added to `table`.
fn match_any_port(protocol: Protocol, mut ports: BTreeSet<Ports>, table: &mut Table) -> Vec<Rule> {
    let mut matches = Vec::new();
    let is_single = |it: &Ports| it.first == it.last;
    if ports.iter().filter(|it| is_single(it)).count() > 1 {
        let singles = ports.extract_if(.., is_single).map(|it| it.first.to_be_bytes().to_vec());
        let singles: Vec<_> = singles.collect();
        // The name depends on the ports, so that a set never changes under the rules that use it.
        let hash = Sha256::digest(singles.concat()).into_iter().take(8);
        let name =
            format!("{PORTS_CHAIN}-{:016x}", hash.fold(0, |all, byte| all << 8 | u64::from(byte)));
        matches.push(
            [match_protocol(protocol), in_set(Expr::Ct(Ct::DestinationPort, FIRST), &name)]
                .concat(),
        );
        table.sets.insert(name, Set::of(&[Field::Port], singles));
    }
    matches.extend(ports.into_iter().map(|it| match_ports(Some(it), Ct::DestinationPort)));
    matches
}

fn match_bind(bind: &Bind) -> Vec<Expr> {
    match bind {
        Bind::Address(at) if at.is_unspecified() => family(Family::of(*at)),
        Bind::Address(at) => match_block(&(*at).into(), Ct::Destination),
        Bind::Link(_) | Bind::Any => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access;

    #[test]
    fn a_rule_for_some_ports_of_a_published_range_selects_their_host_ports() {
        let published = "8000-8009:100-109".parse().unwrap();
        for (rule, expected) in [
            ("any", Some((8000, 8009))),
            ("any:103", Some((8003, 8003))),
            ("any:90-101", Some((8000, 8001))),
            ("any:108-9000", Some((8008, 8009))),
            ("any:8000", None),
            ("any:103/udp", None),
        ] {
            let rule: access::Rule<Source> = rule.parse().unwrap();
            assert_eq!(host_ports(&published, rule.ports).map(|it| (it.first, it.last)), expected);
        }
    }
}
