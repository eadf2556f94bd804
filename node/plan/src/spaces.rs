//! The spaces of numbers, and the address, subnet or identifier that each number stands for.
//!
//! A [`ring`](crate::ring) allocates numbers from 0. All nodes must read them alike, so nothing here depends on the
//! node.

use alloc::{collections::BTreeSet, format, string::String, vec, vec::Vec};
use core::{fmt, net::IpAddr, ops::RangeInclusive, str::FromStr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::{
    records::{MAX_VNI, NetworkId, Record, Subnet},
    ring::{Space, SpaceError},
};

/// The lowest VNI that is allocated automatically. Lower ones are for users, and for other software on the same UDP
/// port that counts from the bottom: Docker swarm begins at 4097, Calico has 4096, and a kernel has each VNI once.
/// Nobody knows yet which host will run these one day.
pub const FIRST_VNI: u32 = 1 << 20;

/// One space of numbers, the same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceId {
    /// Subnets from the IPv4 pool.
    Pool4,
    /// Subnets from the IPv6 pool.
    Pool6,
    /// VXLAN network identifiers.
    Vni,
    /// The addresses of a subnet, which is known by its place among the network's subnets.
    Subnet(NetworkId, u8),
}

impl SpaceId {
    /// Its encoding in the keys of ranges.
    pub fn to_bytes(self) -> Vec<u8> {
        match self {
            Self::Pool4 => b"pool4".to_vec(),
            Self::Pool6 => b"pool6".to_vec(),
            Self::Vni => b"vni".to_vec(),
            Self::Subnet(NetworkId(id), place) => [id.as_slice(), &[place]].concat(),
        }
    }

    /// Decodes what [`SpaceId::to_bytes`] made.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        match bytes {
            b"pool4" => Some(Self::Pool4),
            b"pool6" => Some(Self::Pool6),
            b"vni" => Some(Self::Vni),
            _ => {
                let (id, place) = bytes.split_first_chunk::<16>()?;
                let [place] = place else { return None };
                Some(Self::Subnet(NetworkId(*id), *place))
            }
        }
    }
}

/// The space of VNIs.
///
/// # Errors
/// None: the type is that of all spaces.
pub fn vnis() -> Result<Space, SpaceError> {
    let size = u128::from(MAX_VNI) + 1;
    Space::new(size, u128::from(FIRST_VNI)..size, [0])
}

/// The addresses of a subnet. Those in its range are allocated automatically. Never allocated are the network's
/// address, the broadcast address, the first of the range (which looks like a network's address to people, and to
/// Docker), the gateway and the auxiliary addresses.
///
/// # Errors
/// The subnet is all of IPv6.
pub fn addresses(subnet: &Subnet) -> Result<Space, SpaceError> {
    let prefix = subnet.prefix;
    let size = size_of(&prefix).ok_or(SpaceError::Empty)?;
    let range = subnet.range.unwrap_or(prefix);
    let number = |address: IpAddr| number_in(&prefix, address).unwrap_or(0);
    let window = number(range.network())..number(range.broadcast()) + 1;
    let ends = [prefix.network(), prefix.broadcast()];
    let ends = ends.into_iter().filter(|address| !subnet.has_room_for(*address));
    let first = subnet.range.iter().filter(|range| looks_like_network(range)).map(IpNet::network);
    let taken = subnet.gateway.into_iter().chain(subnet.aux.values().copied());
    Space::new(size, window, ends.chain(first).chain(taken).map(number)).map(Space::recycling)
}

/// A subnet has no address left for endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0} has no address left for an endpoint: the network's own, the gateway and aux-addresses are not given; name a \
     wider ip-range or subnet"
)]
pub struct NoRoom(pub IpNet);

/// Checks that a new network's subnet has an address for an endpoint that requests none.
///
/// # Errors
/// It has none.
pub fn check_room(subnet: &Subnet) -> Result<(), NoRoom> {
    let room = addresses(subnet).map_or(0, |space| space.dynamic());
    if room > 0 { Ok(()) } else { Err(NoRoom(subnet.range.unwrap_or(subnet.prefix))) }
}

/// The number of an address in a subnet.
pub fn number_in(prefix: &IpNet, address: IpAddr) -> Option<u128> {
    if !prefix.contains(&address) {
        return None;
    }
    Some(bits(address) - bits(prefix.network()))
}

/// The address with this number in a subnet.
pub fn address_in(prefix: &IpNet, number: u128) -> Option<IpAddr> {
    let address = bits(prefix.network()).checked_add(number)?;
    let address = match prefix {
        IpNet::V4(_) => IpAddr::V4(u32::try_from(address).ok()?.into()),
        IpNet::V6(_) => IpAddr::V6(address.into()),
    };
    prefix.contains(&address).then_some(address)
}

/// The most subnets of a pool, as a power of two.
const MAX_POOL_BITS: u8 = 16;

/// Addresses that are divided into equal subnets, for networks that name none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    base: IpNet,
    len: u8,
}

/// Why a setting is not a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParsePoolError {
    /// The setting has another form.
    #[error("expected ADDRESS/LENGTH/LENGTH OF SUBNETS, as in 10.0.0.0/8/20")]
    Form,
    /// Bits are set behind the prefix.
    #[error("{base}/{len} has bits set behind its prefix; {}/{len} is meant?", base.trunc())]
    HostBits {
        /// The addresses of the pool, as written.
        base: IpNet,
        /// Prefix length of the subnets.
        len: u8,
    },
    /// The pool is invalid.
    #[error(transparent)]
    Pool(#[from] PoolError),
}

impl FromStr for Pool {
    type Err = ParsePoolError;

    fn from_str(text: &str) -> Result<Self, ParsePoolError> {
        let (base, len) = text.rsplit_once('/').ok_or(ParsePoolError::Form)?;
        let base: IpNet = base.parse().map_err(|_| ParsePoolError::Form)?;
        let len = len.parse().map_err(|_| ParsePoolError::Form)?;
        if base.trunc() != base {
            return Err(ParsePoolError::HostBits { base, len });
        }
        Ok(Self::new(base, len)?)
    }
}

impl Record for Pool {
    type Error = PoolError;

    fn check(&self) -> Result<(), PoolError> {
        Self::new(self.base, self.len).map(|_| ())
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in /{}", self.base, self.len)
    }
}

/// Why a pool is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The prefix length of subnets exceeds that of an address, or is below that of the pool.
    #[error("subnets of /{len} can't be cut out of {base}")]
    Length {
        /// The addresses of the pool.
        base: IpNet,
        /// Prefix length of the subnets.
        len: u8,
    },
    /// More than 65,536 subnets.
    #[error("{base} has too many subnets of /{len}: 65536 at most")]
    TooMany {
        /// The addresses of the pool.
        base: IpNet,
        /// Prefix length of the subnets.
        len: u8,
    },
}

/// The pools of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pools {
    /// For subnets of IPv4.
    pub v4: Pool,
    /// For subnets of IPv6.
    pub v6: Pool,
}

impl Pool {
    /// The subnets with prefixes of `len` bits in `base`.
    ///
    /// # Errors
    /// See [`PoolError`].
    pub fn new(base: IpNet, len: u8) -> Result<Self, PoolError> {
        let base = base.trunc();
        let spare = base.max_prefix_len().saturating_sub(2);
        match len.checked_sub(base.prefix_len()) {
            Some(bits) if len <= spare && bits <= MAX_POOL_BITS => Ok(Self { base, len }),
            Some(_) if len <= spare => Err(PoolError::TooMany { base, len }),
            _ => Err(PoolError::Length { base, len }),
        }
    }

    /// The addresses of the pool.
    pub fn base(&self) -> IpNet {
        self.base
    }

    /// The pool as a setting has it: `10.0.0.0/8/20`.
    pub fn to_setting(&self) -> String {
        format!("{}/{}", self.base, self.len)
    }

    /// Number of subnets: 65,536 at most.
    pub fn count(&self) -> u128 {
        1 << (self.len - self.base.prefix_len())
    }

    /// The space of its subnets.
    ///
    /// # Errors
    /// None: the type is that of all spaces.
    pub fn space(&self) -> Result<Space, SpaceError> {
        Space::plain(self.count())
    }

    /// The subnet with this number.
    pub fn subnet(&self, number: u128) -> Option<IpNet> {
        let step = self.base.max_prefix_len() - self.len;
        let address = bits(self.base.network()).checked_add(number.checked_shl(step.into())?)?;
        let subnet = match self.base {
            IpNet::V4(_) => {
                Ipv4Net::new(u32::try_from(address).ok()?.into(), self.len).ok()?.into()
            }
            IpNet::V6(_) => IpNet::from(Ipv6Net::new(address.into(), self.len).ok()?),
        };
        self.base.contains(&subnet).then_some(subnet)
    }

    /// The numbers of the subnets to choose from. None shares addresses with `taken`. Of the others, it is those
    /// without a route or, if all have one, those with the widest `routes`: the narrower a route is, the more it says
    /// of what is in use.
    pub fn choices(
        &self,
        taken: impl IntoIterator<Item = IpNet>,
        routes: impl IntoIterator<Item = IpNet>,
    ) -> Vec<u128> {
        const TAKEN: u8 = u8::MAX;
        let mut against = vec![0; usize::try_from(self.count()).unwrap_or_default()];
        let mut mark = |net: &IpNet, with: u8| {
            let touched = self.touched_by(net).map(RangeInclusive::into_inner);
            let Some((first, last)) = touched else { return };
            let (Ok(first), Ok(last)) = (usize::try_from(first), usize::try_from(last)) else {
                return;
            };
            against.iter_mut().take(last + 1).skip(first).for_each(|known| *known = with);
        };
        // Narrow routes come last and override wide ones.
        let routes = routes.into_iter().map(|route| (route.prefix_len(), route));
        for (len, route) in routes.collect::<BTreeSet<_>>() {
            mark(&route, len);
        }
        for net in taken {
            mark(&net, TAKEN);
        }
        let least = against.iter().copied().min().filter(|least| *least < TAKEN);
        let best = (0..).zip(against).filter(|(_, against)| Some(*against) == least);
        best.map(|(number, _)| number).collect()
    }

    /// The numbers of all subnets that share addresses with `taken`.
    pub fn touched_by(&self, taken: &IpNet) -> Option<RangeInclusive<u128>> {
        let taken = if taken.contains(&self.base) { self.base } else { *taken };
        if !self.base.contains(&taken) {
            return None;
        }
        let step = self.base.max_prefix_len() - self.len;
        let number = |address| number_in(&self.base, address).map(|n| n >> step);
        Some(number(taken.network())?..=number(taken.broadcast())?)
    }
}

/// Whether the first address of a range looks like a network's.
fn looks_like_network(range: &IpNet) -> bool {
    range.prefix_len() + 1 < range.max_prefix_len()
}

fn size_of(prefix: &IpNet) -> Option<u128> {
    1_u128.checked_shl((prefix.max_prefix_len() - prefix.prefix_len()).into())
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u32::from(address).into(),
        IpAddr::V6(address) => address.into(),
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use netdb_gossip_core::identity::Name;
    use proptest::prelude::*;

    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn a_subnet_keeps_what_is_not_for_endpoints() {
        let mut subnet = Subnet::of(net("192.168.0.0/16"));
        subnet.range = Some(net("192.168.41.0/24"));
        subnet.gateway = Some("192.168.41.1".parse().unwrap());
        let name = Name::new("favorite_ip_ever").unwrap();
        subnet.aux.insert(name, "192.168.41.2".parse().unwrap());
        let space = addresses(&subnet).unwrap();
        assert_eq!((space.size(), space.dynamic()), (65_536, 253));
        let reserved: Vec<_> = space.reserved().iter().copied().collect();
        assert_eq!(reserved, [0, 0x2900, 0x2901, 0x2902, 0xffff]);
        assert_eq!(address_in(&subnet.prefix, 0x2903), "192.168.41.3".parse().ok());
    }

    #[test]
    fn a_subnet_of_ipv6_has_no_broadcast() {
        let space = addresses(&Subnet::of(net("fd00::/64"))).unwrap();
        assert_eq!(space.reserved().iter().copied().collect::<Vec<_>>(), [0]);
        assert_eq!(space.size(), 1 << 64);
        assert!(addresses(&Subnet::of(net("::/1"))).is_ok());
        assert_eq!(addresses(&Subnet::of(net("10.0.0.0/31"))).unwrap().reserved().len(), 0);
    }

    #[test]
    fn a_pool_is_cut_into_equal_subnets() {
        let pool = Pool::new(net("10.0.0.0/8"), 20).unwrap();
        assert_eq!(pool.space().unwrap().size(), 4096);
        assert_eq!(pool.subnet(1).unwrap().to_string(), "10.0.16.0/20");
        assert_eq!(pool.subnet(4096), None);
        assert_eq!(pool.to_string(), "10.0.0.0/8 in /20");
        assert_eq!(pool.touched_by(&net("10.0.8.0/24")), Some(0..=0));
        assert_eq!(pool.touched_by(&net("10.1.0.0/16")), Some(16..=31));
        assert_eq!(pool.touched_by(&net("0.0.0.0/1")), Some(0..=4095));
        assert_eq!(pool.touched_by(&net("192.168.0.0/16")), None);
        assert_eq!(pool.touched_by(&net("fd00::/8")), None);
        let told = Pool::new(net("10.0.0.0/8"), 4).unwrap_err().to_string();
        assert_eq!(told, "subnets of /4 can't be cut out of 10.0.0.0/8");
        assert!(matches!(Pool::new(net("fc00::/7"), 64), Err(PoolError::TooMany { .. })));
        assert!(matches!(Pool::new(net("fd00::/47"), 64), Err(PoolError::TooMany { .. })));
    }

    #[test]
    fn routes_never_use_up_a_pool() {
        let pool = Pool::new(net("10.0.0.0/8"), 12).unwrap();
        let choices = |taken: &[&str], routes: &[&str]| {
            pool.choices(taken.iter().map(|t| net(t)), routes.iter().map(|r| net(r)))
        };
        let all: Vec<u128> = (0..16).collect();
        assert_eq!(choices(&[], &[]), all);
        for default_in_disguise in ["0.0.0.0/1", "0.0.0.0/2", "10.0.0.0/8"] {
            assert_eq!(choices(&[], &[default_in_disguise, "128.0.0.0/1"]), all);
        }
        assert_eq!(choices(&[], &["10.0.0.0/9", "10.128.0.0/9"]), all);
        // Subnets with narrow routes are avoided, whatever the wide ones.
        assert_eq!(
            choices(&[], &["10.16.5.0/24", "0.0.0.0/1", "10.32.0.0/11"]),
            [0, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]
        );
        assert_eq!(
            choices(&["10.0.0.0/9"], &["10.128.0.0/9", "10.240.0.0/16"]),
            [8, 9, 10, 11, 12, 13, 14]
        );
        assert!(choices(&["10.0.0.0/8"], &[]).is_empty());
    }

    #[test]
    fn a_subnet_has_room_for_an_endpoint() {
        let room = |prefix: &str, range: Option<&str>, gateway: &str| {
            let subnet = Subnet {
                range: range.map(net),
                gateway: gateway.parse().ok(),
                ..Subnet::of(net(prefix))
            };
            check_room(&subnet).is_ok()
        };
        assert!(!room("10.9.0.0/24", Some("10.9.0.1/32"), "10.9.0.1"));
        assert!(!room("10.9.0.0/24", Some("10.9.0.0/31"), "10.9.0.1"));
        assert!(room("10.9.0.0/24", Some("10.9.0.2/32"), "10.9.0.1"));
        assert!(room("10.9.0.0/30", None, "10.9.0.1") && room("10.9.0.0/31", None, "10.9.0.1"));
        assert!(!room("fd00::/64", Some("fd00::1/128"), "fd00::1"));
    }

    #[test]
    fn a_pool_is_read_as_it_is_shown() {
        for text in ["10.0.0.0/8/20", "fd00:1::/48/64"] {
            assert_eq!(text.parse::<Pool>().unwrap().to_setting(), text);
        }
        for wrong in ["10.0.0.0/8", "10.0.0.0", "/8/20", "10.0.0.0/8/x", ""] {
            assert_eq!(wrong.parse::<Pool>(), Err(ParsePoolError::Form), "{wrong}");
        }
        assert!(matches!("10.0.0.0/8/4".parse::<Pool>(), Err(ParsePoolError::Pool(_))));
        let told = "10.1.2.3/8/20".parse::<Pool>().unwrap_err().to_string();
        assert_eq!(told, "10.1.2.3/8/20 has bits set behind its prefix; 10.0.0.0/8/20 is meant?");
    }

    #[test]
    fn ids_survive_their_bytes() {
        let subnet = SpaceId::Subnet(NetworkId([7; 16]), 3);
        for id in [SpaceId::Pool4, SpaceId::Pool6, SpaceId::Vni, subnet] {
            assert_eq!(SpaceId::from_bytes(&id.to_bytes()), Some(id));
        }
        assert_eq!(SpaceId::from_bytes(b"pool5"), None);
        assert_eq!(SpaceId::from_bytes(&[0; 18]), None);
        assert_eq!(vnis().unwrap().dynamic(), (1 << 24) - (1 << 20));
    }

    proptest! {
        #[test]
        fn numbers_and_addresses_are_one_to_one(
            address in any::<u128>(), len in 1_u8..=127, number in any::<u128>(), v4 in any::<bool>(),
        ) {
            let prefix = if v4 {
                let address = u32::try_from(address & u128::from(u32::MAX)).unwrap();
                IpNet::new(IpAddr::V4(address.into()), len % 31 + 1).unwrap().trunc()
            } else {
                IpNet::new(IpAddr::V6(address.into()), len).unwrap().trunc()
            };
            let size = size_of(&prefix).unwrap();
            let inside = number % size;
            let address = address_in(&prefix, inside).unwrap();
            prop_assert_eq!(number_in(&prefix, address), Some(inside));
            prop_assert_eq!(address_in(&prefix, size), None);
        }
    }
}
