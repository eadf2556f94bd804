//! Name lookups for one sandbox, across the zones of all its networks.

use alloc::{format, string::String, vec::Vec};
use core::{net::IpAddr, slice};

use ipnet::IpNet;
use netnode_values::Verdict;

use super::{Family, Part, Zone, zone::TASKS_PREFIX};

/// The DNS data of one network that a sandbox is attached to.
#[derive(Clone, Copy, Debug)]
pub struct Seat<'a> {
    /// The network's name, in lower case.
    pub network: &'a str,
    /// The network's subnets. Reverse lookups of their addresses use only this zone.
    pub subnets: &'a [IpNet],
    /// The network's DNS names.
    pub zone: &'a Zone,
    /// Whether all rows of the network have been received.
    pub synced: bool,
}

/// The names visible to one sandbox: the names on the networks that it is attached to.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The sandbox's networks in lookup order. Only the first network that has a name answers for it, even if
    /// it has no addresses for that name.
    pub seats: &'a [Seat<'a>],
    /// The sandbox's Compose project. Its services take precedence over stopped services on earlier networks.
    pub project: Option<&'a str>,
    /// The domain of internal names, in lower case and without leading or trailing dots.
    pub domain: &'a str,
}

impl View<'_> {
    /// Writes the addresses of a name to `out`, which must be empty. They are shuffled with the seed
    /// `random`, but addresses on suspected nodes come last.
    ///
    /// `name` is in lower case without a trailing dot. It is a service, an endpoint, an alias,
    /// `tasks.SERVICE` or `TASK.SERVICE`, followed by an optional `.NETWORK` and an optional domain.
    pub fn addresses(
        &self,
        name: &str,
        family: Family,
        random: u64,
        out: &mut Vec<IpAddr>,
    ) -> Verdict {
        let short = self.strip_own_domain(name);
        let (mut late, mut known) = (Vec::new(), false);
        for seat in self.candidate_networks(short.unwrap_or(name)) {
            known |= seat.zone.addresses(short.unwrap_or(name), family, out, &mut late);
            if let Some(own) = strip_domain(short.unwrap_or(name), seat.network) {
                known |= seat.zone.addresses(own, family, out, &mut late);
            }
            if known {
                break;
            }
            if self.may_still_receive_name(seat, short.unwrap_or(name)) {
                return Verdict::Unsure;
            }
        }
        if known {
            // An endpoint may be found both by its own name and as a backend of a service with that name.
            for addresses in [&mut *out, &mut late] {
                addresses.sort_unstable();
                addresses.dedup();
            }
            late.retain(|address| out.binary_search(address).is_err());
            let mut random = Random(random);
            random.shuffle(out);
            random.shuffle(&mut late);
            out.append(&mut late);
            return if out.is_empty() { Verdict::NoData } else { Verdict::Found };
        }
        if short == Some("") {
            return Verdict::NoData;
        }
        let synced = self.seats.iter().all(|seat| seat.synced);
        match short {
            Some(_) if synced => Verdict::NoName,
            None if synced || !self.may_be_internal_name(name) => Verdict::NotOurs,
            _ => Verdict::Unsure,
        }
    }

    /// Explains a response by listing the services and endpoints that match the name on the answering
    /// network.
    pub fn parts(&self, name: &str) -> Vec<(String, Part)> {
        let short = self.strip_own_domain(name).unwrap_or(name);
        let mut parts = Vec::new();
        for seat in self.candidate_networks(short) {
            let names = [Some(short), strip_domain(short, seat.network)];
            let found = names.into_iter().flatten().flat_map(|name| seat.zone.parts(name));
            parts.extend(found.map(|part| (String::from(seat.network), part)));
            if !parts.is_empty() || self.may_still_receive_name(seat, short) {
                break;
            }
        }
        parts
    }

    /// Whether only the tables may answer for a name on the network of `address`. Docker's resolver may know a second
    /// copy of the service.
    pub fn reserves(&self, name: &str, address: &IpAddr) -> bool {
        let mut seats =
            self.seats.iter().filter(|it| it.subnets.iter().any(|net| net.contains(address)));
        seats.any(|seat| seat.zone.reserves(strip_domain(name, seat.network).unwrap_or(name)))
    }

    /// Performs a reverse (PTR) lookup, writing the fully qualified names to `out`, which must be empty.
    pub fn pointers(&self, address: IpAddr, out: &mut Vec<String>) -> Verdict {
        let holds = |seat: &&Seat<'_>| seat.subnets.iter().any(|net| net.contains(&address));
        let mut holding = self.seats.iter().filter(holds).peekable();
        if holding.peek().is_none() {
            return Verdict::NotOurs;
        }
        let mut synced = true;
        for seat in holding {
            let mut names = Vec::new();
            seat.zone.pointers(address, &mut names);
            names.sort_unstable();
            names.dedup();
            out.extend(names.iter().map(|name| format!("{name}.{}.{}", seat.network, self.domain)));
            synced &= seat.synced;
        }
        match (out.is_empty(), synced) {
            (false, _) => Verdict::Found,
            (true, true) => Verdict::NoName,
            (true, false) => Verdict::Unsure,
        }
    }

    /// Returns the networks to search for a name. A network on which several services share the name as an alias is
    /// skipped if the name is unambiguous on another network, such as that of the sandbox's own Compose project.
    fn candidate_networks(&self, name: &str) -> impl Iterator<Item = &Seat<'_>> {
        let is_plain =
            move |seat: &Seat<'_>| seat.zone.has_name(name) && !seat.zone.is_shared_alias(name);
        let is_only = self.seats.len() == 1;
        let seats = self.network_of_own_service(name).map_or(self.seats, slice::from_ref);
        seats.iter().filter(move |seat| {
            is_only || !seat.zone.is_shared_alias(name) || !seats.iter().any(is_plain)
        })
    }

    /// The network on which a name leads to the sandbox's own project, if the first match is stopped or ambiguous.
    /// Skipping every stopped service would send a client to another project's database while its own is down.
    fn network_of_own_service(&self, name: &str) -> Option<&Seat<'_>> {
        let project = self.project.filter(|_| self.seats.len() > 1)?;
        let first = self.seats.iter().find(|seat| seat.zone.has_name(name))?;
        if first.zone.has_endpoints(name) {
            return None;
        }
        let alias = name.strip_prefix(TASKS_PREFIX).unwrap_or(name);
        // The `tasks.` form of an alias leads to its service even if the alias itself leads to containers.
        let (service, alias) =
            (format!("{TASKS_PREFIX}{project}_{alias}"), format!("{TASKS_PREFIX}{alias}"));
        let own = self.seats.iter().filter(|seat| {
            let found = seat.zone.resolve_service_alias(&alias);
            found.is_some_and(|it| strip_domain(&it, seat.network).unwrap_or(&it) == service)
        });
        own.min_by_key(|seat| !seat.zone.has_endpoints(name))
    }

    /// The part of a name before our domain.
    fn strip_own_domain<'n>(&self, name: &'n str) -> Option<&'n str> {
        if name == self.domain { Some("") } else { strip_domain(name, self.domain) }
    }

    /// Whether the network `seat` is still synchronising while another network of the sandbox has the name. The name
    /// may yet appear on `seat`, so a network later in the lookup order must not answer for it.
    fn may_still_receive_name(&self, seat: &Seat<'_>, name: &str) -> bool {
        !seat.synced && self.seats.iter().any(|other| other.zone.has_name(name))
    }

    /// Whether an unknown name could be an internal name whose row has not arrived yet.
    fn may_be_internal_name(&self, name: &str) -> bool {
        let backends =
            name.strip_prefix(TASKS_PREFIX).is_some_and(|service| !service.contains('.'));
        let on_network = |seat: &Seat<'_>| strip_domain(name, seat.network).is_some();
        let services = || name.match_indices('.').filter_map(|(dot, _)| name.get(dot + 1..));
        let tasks = |seat: &Seat<'_>| services().any(|service| seat.zone.has_service(service));
        !name.contains('.')
            || backends
            || self.seats.iter().any(|seat| on_network(seat) || tasks(seat))
    }
}

/// The part of a name before `.end`.
pub(super) fn strip_domain<'n>(name: &'n str, end: &str) -> Option<&'n str> {
    name.strip_suffix(end)?.strip_suffix('.').filter(|rest| !rest.is_empty())
}

/// A seeded PRNG (splitmix64: Steele, Lea and Flood, OOPSLA 2014). The order of addresses need not be
/// unpredictable.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Fisher-Yates shuffle.
    fn shuffle<T>(&mut self, all: &mut [T]) {
        for last in (1..all.len()).rev() {
            let choices = u64::try_from(last).unwrap_or(u64::MAX).saturating_add(1);
            let chosen = usize::try_from(self.next() % choices).unwrap_or(0);
            all.swap(last, chosen);
        }
    }
}
