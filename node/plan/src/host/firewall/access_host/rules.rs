//! Translates one container's policy rules into nftables chains. A chain allows a packet by returning to its caller.
//! The chains must agree with [`Workload::allows`](crate::access::Workload::allows).
//!
//! | chain | purpose |
//! | --- | --- |
//! | `egress-ID`, `egress-lan-ID` | decide outbound connections by their original destination |
//! | `inbound-ID` | decides forwarded connections, which must come through a published port |
//! | `routed-ID` | decides the connections that the host forwards to an address on one of Docker's own bridges |
//! | `proxied-ID` | refuses Docker's proxy while its clients can't be checked |
//! | `denied-ID`, `denied-published-ID` | count and log; separate, so that the counts survive changes of the rules |

use alloc::{
    collections::BTreeSet,
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};

use ipnet::IpNet;
use sha2::{Digest, Sha256};

use super::{GuardedContainer, HostAccess};
use crate::{
    access::{CoveredPorts, Domain, PRIVATE, RESERVED, Rules, Source, Target},
    host::firewall::{
        self, Ct, Expr, Refusal, Set, Table, Verdict,
        access_rules::{DeniedPath, count_attempts, drop_attempts, log_attempts, match_ports},
        mesh::match_direction,
        render::{
            FIRST, address_field, ct_has, family_of, in_set, match_masked, match_protocol,
            match_subnet, rule, set_name,
        },
        status,
    },
    records::{EndpointId, Family, Protocol},
};

/// The prefix of the sets with the host's addresses.
pub(super) const HOST_SET: &str = "host";
/// The start of every name that [`domain_set`] returns.
pub const DOMAIN_SET_PREFIX: &str = "domain-";
/// The name prefix of the chains with one container's egress rules.
pub const EGRESS_CHAIN_PREFIX: &str = "egress-";

/// The name of the set to which the resolver adds the addresses that it returns to a sandbox for a domain.
pub fn domain_set(sandbox: &str, domain: &Domain, family: Family) -> String {
    let hash = domain_hash(sandbox, domain).take(8).fold(0, |all, byte| all << 8 | u64::from(byte));
    set_name(&format!("{DOMAIN_SET_PREFIX}{hash:016x}"), family)
}

pub(super) fn render_egress(
    id: EndpointId,
    sandbox: &str,
    allowed: &Rules<Target>,
    host: &HostAccess,
    table: &mut Table,
) {
    let (denied, lan_chain) = (format!("denied-{id}"), format!("{EGRESS_CHAIN_PREFIX}lan-{id}"));
    let deny = |matches| rule(&[matches], Verdict::Goto(denied.clone()));
    let to_block = |block: &IpNet| match_block(block, Ct::Destination);
    let to_host = || Family::BOTH.map(|of| match_destination(of, &set_name(HOST_SET, of)));
    let [mut rules, mut resolved, mut lan, mut internet] = [const { Vec::new() }; 4];
    for it in &allowed.valid {
        let allow =
            |matches| rule(&[match_ports(it.ports, Ct::DestinationPort), matches], Verdict::Return);
        match &it.peer {
            Target::Any => rules.push(allow(Vec::new())),
            Target::Block(block) => rules.push(allow(to_block(block))),
            Target::Host => rules.extend(to_host().map(allow)),
            Target::Lan => lan.push(allow(Vec::new())),
            Target::Internet => internet.push(allow(Vec::new())),
            Target::Domain(domain) => {
                let label = domain_label(sandbox, domain);
                let labels = Expr::Ct(Ct::Labels, FIRST);
                rules.push(allow(match_masked(labels, &label, &label)));
                for of in Family::BOTH {
                    let name = domain_set(sandbox, domain, of);
                    let mut matches = match_destination(of, &name);
                    matches.push(Expr::Immediate(label.clone(), FIRST));
                    matches.push(Expr::Put(firewall::Target::ConnectionLabels, FIRST));
                    resolved.push(allow(matches));
                    table.sets.insert(
                        name,
                        Set { is_timed: true, ..Set::new(&[address_field(of)], &[]) },
                    );
                }
            }
        }
    }
    let has_zones = !lan.is_empty() || !internet.is_empty();
    if has_zones || !resolved.is_empty() {
        rules.extend(RESERVED.iter().map(to_block).map(deny));
        rules.append(&mut resolved);
    }
    if has_zones {
        rules.extend(to_host().map(deny));
        let connected = host.host_addresses.iter().chain(&host.lans);
        let public = connected.filter(|net| !PRIVATE.iter().any(|it| it.contains(*net)));
        let blocks: BTreeSet<IpNet> = public.map(IpNet::trunc).chain(PRIVATE).collect();
        rules.extend(
            blocks.iter().map(|it| rule(&[to_block(it)], Verdict::Goto(lan_chain.clone()))),
        );
        rules.append(&mut internet);
        lan.push(deny(Vec::new()));
        table.add_regular_chain(lan_chain, lan);
    }
    rules.push(deny(Vec::new()));
    table.add_regular_chain(format!("{EGRESS_CHAIN_PREFIX}{id}"), rules);
    table.add_regular_chain(denied, reject_attempts(id, host.lacks_log));
}

/// The rules of the chain that denies outbound connections.
fn reject_attempts(id: EndpointId, lacks_log: bool) -> Vec<firewall::Rule> {
    let mut reject = vec![count_attempts()];
    if !lacks_log {
        let translated = ct_has(Ct::Status, status::DNAT);
        reject.push([match_untranslated(), log_attempts(id, DeniedPath::Outbound)].concat());
        reject.push([translated, log_attempts(id, DeniedPath::Translated)].concat());
    }
    reject.extend([
        // On a denied connection, silently drop packets from the server. Rejecting them would reset the server and
        // close the conntrack entry before the container has received its own reset.
        rule(&[match_direction(1).into()], Verdict::Drop),
        [match_protocol(Protocol::Tcp), vec![Expr::Reject(Refusal::Reset)]].concat(),
        vec![Expr::Reject(Refusal::Prohibited)],
    ]);
    reject
}

pub(super) fn render_inbound(
    id: EndpointId,
    container: &GuardedContainer,
    allowed: &Rules<Source>,
    host: &HostAccess,
    table: &mut Table,
) {
    let denied = denied_published(id);
    let deny = |matches| rule(&[matches], Verdict::Goto(denied.clone()));
    let to_ports = |ports| match_ports(ports, Ct::ReplySourcePort);
    let mut decide: Vec<_> = allow_own(container).collect();
    decide.extend(allowed.valid.iter().filter_map(|it| {
        Some(rule(&[to_ports(it.ports), match_client(&it.peer)?], Verdict::Return))
    }));
    decide.extend(container.covered.iter().map(to_ports).map(deny));
    let neighbours =
        host.on_docker_bridges(container).map(|(_, net)| match_block(&net, Ct::Source));
    let mut exempt: Vec<_> = neighbours.map(|it| rule(&[it], Verdict::Return)).collect();
    if !exempt.is_empty() {
        // `docker_ports` decides the connections that Docker has translated.
        exempt.push(rule(&[ct_has(Ct::Status, status::DNAT)], Verdict::Return));
        table.add_regular_chain(format!("routed-{id}"), [exempt, decide.clone()].concat());
    }
    let inbound = [vec![deny(match_untranslated())], decide].concat();
    table.add_regular_chain(format!("inbound-{id}"), inbound);
    table.add_regular_chain(denied, drop_attempts(id, DeniedPath::Published, host.lacks_log));
}

/// Refuses the host's connections to the ports that aren't public. A dropped packet would be sent again, and Docker's
/// proxy would then deliver the data that it has already accepted from a denied client.
pub(super) fn refuse_proxy(allowed: &Rules<Source>, covered: &CoveredPorts) -> Vec<firewall::Rule> {
    let to_ports = |ports| match_ports(ports, Ct::ReplySourcePort);
    let public = allowed.valid.iter().filter(|it| it.peer == Source::Any);
    let mut rules: Vec<_> = public.map(|it| rule(&[to_ports(it.ports)], Verdict::Return)).collect();
    for ports in covered.iter() {
        if ports.is_none_or(|it| it.protocol == Protocol::Tcp) {
            let is_tcp = ports.map_or_else(|| match_protocol(Protocol::Tcp), |_| to_ports(ports));
            rules.push([is_tcp, vec![Expr::Reject(Refusal::Reset)]].concat());
        }
        rules.push(rule(&[to_ports(ports)], Verdict::Drop));
    }
    rules
}

/// The name of the chain that denies the clients of an endpoint's published ports.
pub(super) fn denied_published(id: EndpointId) -> String {
    format!("denied-published-{id}")
}

/// Lets a container connect to its own published ports.
pub(super) fn allow_own(container: &GuardedContainer) -> impl Iterator<Item = firewall::Rule> {
    container.addresses().map(|at| rule(&[match_block(&at.into(), Ct::Source)], Verdict::Return))
}

/// Matches a source among the clients of a published port. Returns `None` for names, which only an overlay can verify.
pub(super) fn match_client(source: &Source) -> Option<Vec<Expr>> {
    match source {
        Source::Any => Some(Vec::new()),
        Source::Block(block) => Some(match_block(block, Ct::Source)),
        Source::Project | Source::Name(_) => None,
    }
}

/// Matches connections without DNAT.
pub(super) fn match_untranslated() -> Vec<Expr> {
    match_masked(Expr::Ct(Ct::Status, FIRST), &status::DNAT.to_ne_bytes(), &[0; 4])
}

/// Returns the conntrack label bits that mark connections allowed by one domain rule. A marked connection stays allowed
/// after its address has expired from the domain's set, for as long as the rule exists.
///
/// nftables can set label bits but not clear them. Every domain therefore uses the same number of bits, so that one
/// domain's bits are never a proper subset of another's. The first 32 bits are left for the administrator's use.
fn domain_label(sandbox: &str, domain: &Domain) -> Vec<u8> {
    let bits = domain_hash(sandbox, domain).take(12).map(|byte| 1 << (byte % 8));
    [0; 4].into_iter().chain(bits).collect()
}

fn domain_hash(sandbox: &str, domain: &Domain) -> impl Iterator<Item = u8> {
    let name = Target::Domain(domain.clone()).to_string();
    Sha256::digest([&name, " ", sandbox].concat()).into_iter()
}

pub(super) fn match_block(block: &IpNet, end: fn(Family) -> Ct) -> Vec<Expr> {
    match_subnet(block, Expr::Ct(end(family_of(block)), FIRST))
}

pub(super) fn match_destination(of: Family, set: &str) -> Vec<Expr> {
    in_set(Expr::Ct(Ct::Destination(of), FIRST), set)
}
