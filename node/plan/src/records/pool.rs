//! Subnet pools, and conversions between the allocator's numbers and subnets or addresses.

use alloc::{collections::BTreeSet, format, string::String, vec, vec::Vec};
use core::{fmt, net::IpAddr, ops::RangeInclusive, str::FromStr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Record;

/// The base-2 logarithm of the maximum number of subnets in a pool.
const MAX_POOL_BITS: u8 = 16;

/// An address block that is divided into equal subnets, for networks created without a subnet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    base: IpNet,
    len: u8,
}

/// The reason why a pool setting could not be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParsePoolError {
    /// The text is not of the form `ADDRESS/PREFIX/SUBNET_PREFIX`.
    #[error(
        "expected ADDRESS/PREFIX/SUBNET_PREFIX, for example 10.0.0.0/8/20 to divide 10.0.0.0/8 into /20 subnets"
    )]
    Form,
    /// The address has host bits set.
    #[error("{base}/{len} has host bits set; did you mean {}/{len}?", base.trunc())]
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

/// The reason why a pool is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The subnet prefix is too long, or is shorter than the pool's prefix.
    #[error("cannot divide {base} into /{len} subnets")]
    Length {
        /// The addresses of the pool.
        base: IpNet,
        /// Prefix length of the subnets.
        len: u8,
    },
    /// More than 65,536 subnets.
    #[error("{base} contains too many /{len} subnets (maximum 65536)")]
    TooMany {
        /// The addresses of the pool.
        base: IpNet,
        /// Prefix length of the subnets.
        len: u8,
    },
}

/// The pools of the cluster, or of one host's local networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pools {
    /// The pool for IPv4 subnets.
    pub v4: Pool,
    /// The pool for IPv6 subnets.
    pub v6: Pool,
}

impl Pool {
    /// Divides `base` into subnets with the prefix length `len`.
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

    /// The address block that the pool divides into subnets.
    pub fn base(&self) -> IpNet {
        self.base
    }

    /// Formats the pool in the syntax of the setting, such as `10.0.0.0/8/20`.
    pub fn to_setting(&self) -> String {
        format!("{}/{}", self.base, self.len)
    }

    /// Number of subnets: 65,536 at most.
    pub fn count(&self) -> u128 {
        1 << (self.len - self.base.prefix_len())
    }

    /// The subnet at index `number`, or `None` if the index is outside the pool.
    pub fn subnet(&self, number: u128) -> Option<IpNet> {
        let step = self.base.max_prefix_len() - self.len;
        IpNet::new(address_in(&self.base, number.checked_shl(step.into())?)?, self.len).ok()
    }

    /// Returns the indices of the pool's subnets that are best for a new network. They never overlap `taken`, and
    /// preferably overlap none of the host `routes`.
    ///
    /// If routes cover every subnet, the subnets under the widest routes are chosen, because a narrow route is stronger
    /// evidence that its addresses are in use.
    pub fn choices(
        &self,
        taken: impl IntoIterator<Item = IpNet>,
        routes: impl IntoIterator<Item = IpNet>,
    ) -> Vec<u128> {
        const TAKEN: u8 = u8::MAX;
        let mut penalty = vec![0; usize::try_from(self.count()).unwrap_or_default()];
        let mut mark = |net: &IpNet, with: u8| {
            let touched = self.touched_by(net).map(RangeInclusive::into_inner);
            let Some((first, last)) = touched else { return };
            let (Ok(first), Ok(last)) = (usize::try_from(first), usize::try_from(last)) else {
                return;
            };
            penalty.iter_mut().take(last + 1).skip(first).for_each(|known| *known = with);
        };
        // Apply the routes in order of prefix length, so that a narrow route overrides a wide route.
        let routes = routes.into_iter().map(|route| (route.prefix_len(), route));
        for (len, route) in routes.collect::<BTreeSet<_>>() {
            mark(&route, len);
        }
        for net in taken {
            mark(&net, TAKEN);
        }
        let least = penalty.iter().copied().min().filter(|least| *least < TAKEN);
        let best = (0..).zip(penalty).filter(|(_, penalty)| Some(*penalty) == least);
        best.map(|(number, _)| number).collect()
    }

    /// The indices of the pool's subnets that overlap `taken`.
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

/// The offset of an address within a subnet.
pub fn number_in(prefix: &IpNet, address: IpAddr) -> Option<u128> {
    if !prefix.contains(&address) {
        return None;
    }
    Some(bits(address) - bits(prefix.network()))
}

/// The address at an offset within a subnet.
pub fn address_in(prefix: &IpNet, number: u128) -> Option<IpAddr> {
    let address = bits(prefix.network()).checked_add(number)?;
    let address = match prefix {
        IpNet::V4(_) => IpAddr::V4(u32::try_from(address).ok()?.into()),
        IpNet::V6(_) => IpAddr::V6(address.into()),
    };
    prefix.contains(&address).then_some(address)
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

    use super::*;

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn pool_is_divided_into_equal_subnets() {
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
        let message = Pool::new(net("10.0.0.0/8"), 4).unwrap_err().to_string();
        assert_eq!(message, "cannot divide 10.0.0.0/8 into /4 subnets");
        assert!(matches!(Pool::new(net("fc00::/7"), 64), Err(PoolError::TooMany { .. })));
        assert!(matches!(Pool::new(net("fd00::/47"), 64), Err(PoolError::TooMany { .. })));
    }

    #[test]
    fn pool_still_offers_subnets_when_host_routes_cover_all_of_it() {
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
        // Subnets under narrow routes are avoided, regardless of wider routes.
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
    fn pool_round_trips_through_text_and_rejects_invalid_syntax() {
        for text in ["10.0.0.0/8/20", "fd00:1::/48/64"] {
            assert_eq!(text.parse::<Pool>().unwrap().to_setting(), text);
        }
        for wrong in ["10.0.0.0/8", "10.0.0.0", "/8/20", "10.0.0.0/8/x", ""] {
            assert_eq!(wrong.parse::<Pool>(), Err(ParsePoolError::Form), "{wrong}");
        }
        assert!(matches!("10.0.0.0/8/4".parse::<Pool>(), Err(ParsePoolError::Pool(_))));
        let message = "10.1.2.3/8/20".parse::<Pool>().unwrap_err().to_string();
        assert_eq!(message, "10.1.2.3/8/20 has host bits set; did you mean 10.0.0.0/8/20?");
    }
}
