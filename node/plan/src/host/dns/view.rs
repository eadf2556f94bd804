//! Name lookups for one sandbox, across the zones of all its networks.

use alloc::{format, string::String, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;
use netnode_values::Verdict;
pub(super) use netnode_values::names::strip_domain;

use super::{
    Client, Contender, Contest, Family, Part, Zone,
    contest::has_rivals,
    shared_names::{Claimant, TASKS_PREFIX},
    zone::Lookup,
};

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
    /// The sandbox's networks in lookup order. Only one network answers for a name, even if it has no addresses for
    /// that name.
    pub seats: &'a [Seat<'a>],
    /// The sandbox, whose own Compose project takes precedence.
    pub client: Client<'a>,
    /// The domain of internal names, in lower case and without leading or trailing dots.
    pub domain: &'a str,
}

/// The outcome of a lookup of addresses.
#[derive(Clone, Copy, Debug)]
pub struct Answer<'a> {
    /// Whether the name exists and has addresses.
    pub verdict: Verdict,
    /// The network and the plain name, if another project's service answers alone because it has data.
    pub kept_for_data: Option<(&'a str, &'a str)>,
}

impl From<Verdict> for Answer<'_> {
    fn from(verdict: Verdict) -> Self {
        Self { verdict, kept_for_data: None }
    }
}

/// The records of a name on one network.
#[derive(Clone, Copy)]
struct Match<'a> {
    /// The network's position in the lookup order.
    position: usize,
    seat: &'a Seat<'a>,
    /// The name that `lookup` has found.
    name: &'a str,
    lookup: Lookup<'a>,
    /// The records of `NAME`, if the query is for `NAME.NETWORK` and `lookup` has found that whole name.
    also: Option<Lookup<'a>>,
}

impl Match<'_> {
    /// The network with the lowest rank answers. The client's own project comes first, preferably where it is running.
    /// An alias of several services comes after an unambiguous name, and a name that is only for other projects last.
    fn rank(&self) -> impl Ord + use<> {
        let (selection, is_own) = (self.lookup.selection, self.lookup.selection.is_own);
        let is_empty = !self.lookup.has_endpoints();
        let is_foreign = selection.only.is_some() && selection.eligible().next().is_none();
        (!is_own, is_empty && is_own, is_empty && is_foreign, selection.is_shared_alias())
    }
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
        self.answer(name, family, random, out).verdict
    }

    /// Like [`Self::addresses`], but also reports whether the name stays with another project's data.
    pub fn answer<'a>(
        &'a self,
        name: &'a str,
        family: Family,
        random: u64,
        out: &mut Vec<IpAddr>,
    ) -> Answer<'a> {
        let Some(found) = self.select(name) else { return self.unknown_name(name).into() };
        if self.may_still_receive_name(&found, name) {
            return Verdict::Unsure.into();
        }
        let mut late = Vec::new();
        for lookup in [found.lookup].into_iter().chain(found.also) {
            lookup.addresses(family, out, &mut late);
        }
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
        let is_kept = found.lookup.selection.only.is_some() && !self.is_own(&found);
        let plain = found.name.strip_prefix(TASKS_PREFIX).unwrap_or(found.name);
        Answer {
            verdict: if out.is_empty() { Verdict::NoData } else { Verdict::Found },
            kept_for_data: is_kept.then_some((found.seat.network, plain)),
        }
    }

    /// The verdict for a name that no network has.
    fn unknown_name(&self, name: &str) -> Verdict {
        let short = self.strip_own_domain(name);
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
        let Some(found) = self.select(name).filter(|it| !self.may_still_receive_name(it, name))
        else {
            return Vec::new();
        };
        let parts = [found.lookup].into_iter().chain(found.also).flat_map(Lookup::parts);
        parts.map(|part| (String::from(found.seat.network), part)).collect()
    }

    /// Lists the services that claim a name on any of the sandbox's networks, and marks those that answer.
    pub fn contest(&self, name: &str) -> Contest {
        let Some(chosen) = self.select(name) else { return Contest::default() };
        let contenders = self.matches(name).flat_map(|it| contenders(&it, &chosen)).collect();
        let is_restricted = chosen.lookup.selection.only.is_some();
        Contest { contenders, is_own: self.is_own(&chosen), is_restricted }
    }

    /// Whether a client must not get an answer while its project is unknown. A network that has the name for only one
    /// service answers anyway if the other networks have it for several, because it is then the project's own network.
    pub fn depends_on_project(&self, name: &str) -> bool {
        let Some(chosen) = self.select(name) else { return false };
        let is_shared = |it: &Match<'_>| it.lookup.selection.is_shared_alias();
        let candidates = self.matches(name).filter(|it| is_shared(it) == is_shared(&chosen));
        has_rivals(&candidates.flat_map(|it| contenders(&it, &chosen)).collect::<Vec<_>>())
    }

    /// Whether only the tables may answer for a name on the network of `address`. Docker's resolver may know a second
    /// copy of the service, or another project's service.
    pub fn reserves(&self, name: &str, address: &IpAddr) -> bool {
        let mut seats =
            self.seats.iter().filter(|it| it.subnets.iter().any(|net| net.contains(address)));
        seats.any(|seat| {
            seat.zone.reserves(strip_domain(name, seat.network).unwrap_or(name))
                || self.contest(name).has_rivals()
        })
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

    /// Chooses the network that answers for a name.
    fn select<'a>(&'a self, name: &'a str) -> Option<Match<'a>> {
        let mut matches = self.matches(name);
        let mut best = matches.next()?;
        // For a container from release 0.4.0 or earlier, look further only if the first match is stopped or ambiguous.
        if self.client.predates_upgrade
            && best.lookup.has_endpoints()
            && !best.lookup.selection.is_shared_alias()
        {
            return Some(best);
        }
        let mut exists = best.lookup.exists();
        for other in matches {
            exists |= other.lookup.exists();
            if other.rank() < best.rank() {
                best = other;
            }
        }
        exists.then_some(best)
    }

    /// The records of a name on each network that has it, in lookup order.
    fn matches<'a>(&'a self, name: &'a str) -> impl Iterator<Item = Match<'a>> {
        let name = self.strip_own_domain(name).unwrap_or(name);
        self.seats.iter().enumerate().filter_map(move |(position, seat)| {
            let find = |name: &'a str| Some((name, seat.zone.look_up(name, self.client)?));
            let short = strip_domain(name, seat.network).and_then(find);
            let mut found = find(name).into_iter().chain(short);
            let (name, lookup) = found.next()?;
            Some(Match { position, seat, name, lookup, also: found.next().map(|it| it.1) })
        })
    }

    /// Whether a match leads only to the client's project, whose service may not exist yet.
    fn is_own(&self, found: &Match<'_>) -> bool {
        let Client { own, predates_upgrade } = self.client;
        found.lookup.selection.is_own || (own.service.is_some() && !predates_upgrade)
    }

    /// The part of a name before our domain.
    fn strip_own_domain<'n>(&self, name: &'n str) -> Option<&'n str> {
        if name == self.domain { Some("") } else { strip_domain(name, self.domain) }
    }

    /// Whether a network that is earlier in the lookup order is still synchronising. The name may yet appear there, and
    /// would then take precedence over anything but the client's own project.
    fn may_still_receive_name(&self, found: &Match<'_>, name: &str) -> bool {
        let is_qualified = self.strip_own_domain(name).unwrap_or(name) != found.name;
        let mut earlier = self.seats.iter().take(found.position);
        !is_qualified
            && !found.lookup.selection.is_own
            && earlier.any(|it| !it.synced && it.zone.look_up(found.name, self.client).is_none())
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

/// Describes the services that claim a name on the network of `found`.
fn contenders(found: &Match<'_>, chosen: &Match<'_>) -> Vec<Contender> {
    let selection = found.lookup.selection;
    let mut services: Vec<&Claimant> = selection.claims().map(|(_, it)| it).collect();
    services.dedup_by_key(|it| it.id);
    let answers = |service: &Claimant| match selection.holder() {
        Some(holder) => holder.id == service.id,
        None => selection.only.is_none_or(|only| only.includes(service)),
    };
    // The service of a renamed project doesn't compete with its successor.
    let is_replaced = |old: &Claimant| {
        !answers(old)
            && !found.seat.zone.is_running(old)
            && selection.claims().any(|(_, it)| answers(it) && it.has_data_of(old))
    };
    services.retain(|it| !is_replaced(it));
    let describe = |it: &Claimant| Contender {
        full_name: it.full_name.clone(),
        service: it.record.name.as_str().into(),
        network: found.seat.network.into(),
        project: it.project.clone(),
        has_data: it.has_data,
        is_running: found.seat.zone.is_running(it),
        answers: found.position == chosen.position && answers(it),
    };
    services.into_iter().map(describe).collect()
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
