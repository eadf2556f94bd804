//! The steps of a random run, derived from the seed alone. A step names a member and a network; its effect
//! depends on the attachments at that time.

use std::fmt;

use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

/// Hosts with a netnode.
pub(super) const HOSTS: usize = 3;
/// Containers of each host.
const CONTAINERS: usize = 2;
/// The longest time from the beginning of an attach or a detach until netnode is killed.
const MAX_DELAY_MS: u64 = 40;

/// A network of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Net {
    /// Two overlays with services.
    Red,
    Blue,
    /// An internal overlay.
    Inner,
    /// A bridge that each host has for itself.
    Side,
}

impl Net {
    pub(super) const ALL: [Self; 4] = [Self::Red, Self::Blue, Self::Inner, Self::Side];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Red => "red",
            Self::Blue => "blue",
            Self::Inner => "inner",
            Self::Side => "side",
        }
    }

    /// The names of the services on this network.
    pub(super) fn services(self) -> &'static [&'static str] {
        match self {
            Self::Red => &["red-at", "red-v4"],
            Self::Blue => &["blue-at", "blue-v6"],
            Self::Inner | Self::Side => &[],
        }
    }
}

/// Identifies a container or a host. A host counts too, because it can be attached to networks like a container.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Member(pub(super) usize);

impl Member {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        (0..HOSTS * (CONTAINERS + 1)).map(Self)
    }

    pub(super) fn is_host(self) -> bool {
        self.0 < HOSTS
    }

    pub(super) fn host(self) -> usize {
        self.0 % HOSTS
    }

    /// The host port that is reserved for this member.
    pub(super) fn port(self) -> String {
        format!("{}:80/tcp", 9000 + self.0)
    }

    pub(super) fn name(self) -> String {
        if self.is_host() { format!("host{}", self.0 + 1) } else { format!("c{}", self.0) }
    }
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.name(), self.host() + 1)
    }
}

/// The options of an attachment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct How {
    pub(super) service: Option<&'static str>,
    /// Whether to publish a host port, unless the member has one on another network.
    pub(super) publishes: bool,
    pub(super) gw_priority: i32,
}

/// One step.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Attaches the container or host to the network, or detaches it if it is already attached.
    Toggle(Member, Net, How),
    /// Attaches the container or host to exactly the listed networks, and detaches it from all others. The number is
    /// the delay between requests, in milliseconds.
    MoveTo(Member, Vec<(Net, How)>, u64),
    /// netnode is killed while the member joins or leaves the network, and then restarted.
    KillDuring(Member, Net, How, u64),
    /// netnode stops as a service manager stops it, and starts again.
    Restart(usize),
    /// Disconnects the host from the other hosts by dropping its packets, or reconnects it.
    CutOff(usize),
    Join(usize),
    /// Creates the service, or removes it if it exists.
    Service(&'static str),
}

/// Generates `count` random steps from a seed.
pub(super) fn drawn(seed: u64, count: usize) -> Vec<Step> {
    let mut draws = ChaCha8Rng::seed_from_u64(seed);
    let mut cut_off = None;
    (0..count).map(|_| step(&mut draws, &mut cut_off)).collect()
}

fn step(draws: &mut ChaCha8Rng, cut_off: &mut Option<usize>) -> Step {
    let place = Member(draws.random_range(0..HOSTS * (CONTAINERS + 1)));
    let (net, how) = wish(draws, place);
    let host = draws.random_range(0..HOSTS);
    match draws.random_range(0..20) {
        0..9 => Step::Toggle(place, net, how),
        9..12 => {
            let mut all = vec![(net, how)];
            for _ in 0..2 {
                let more = wish(draws, place);
                if all.iter().all(|(net, _)| *net != more.0) {
                    all.push(more);
                }
            }
            Step::MoveTo(place, all, draws.random_range(0..MAX_DELAY_MS / 2))
        }
        12..15 => Step::KillDuring(place, net, how, draws.random_range(0..MAX_DELAY_MS)),
        15 => Step::Restart(host),
        16 | 17 => {
            let joined = cut_off.take().map(Step::Join);
            joined.unwrap_or_else(|| {
                *cut_off = Some(host);
                Step::CutOff(host)
            })
        }
        _ => {
            let all = [Net::Red.services(), Net::Blue.services()].concat();
            Step::Service(all.choose(draws).copied().unwrap())
        }
    }
}

fn wish(draws: &mut ChaCha8Rng, place: Member) -> (Net, How) {
    // Never pick the bridge network for a host, because a host is already connected to its own bridges.
    let nets = if place.is_host() { &Net::ALL[..3] } else { &Net::ALL[..] };
    let net = *nets.choose(draws).unwrap();
    let service = net.services().choose(draws).copied().filter(|_| !place.is_host());
    let service = service.filter(|_| draws.random_bool(0.7));
    let publishes = !place.is_host() && net != Net::Inner && draws.random_bool(0.4);
    let gw_priority = i32::from(draws.random_bool(0.3));
    (net, How { service, publishes, gw_priority })
}
