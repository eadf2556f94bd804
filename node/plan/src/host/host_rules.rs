//! Finds the user's firewall and routing rules that name a Docker bridge's subnet or interface.
//!
//! Such a rule stops matching when netnode replaces the bridge, because containers then reach the host through a gateway
//! bridge that all networks share. This module only compares names, and never decides what a rule does.

use alloc::{string::String, vec::Vec};
use core::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

use ipnet::IpNet;

use super::firewall::{ENGINE_USER, Expr, Header, Meta};

/// The blocks of private addresses. A rule for a whole block isn't about one network.
const PRIVATE_BLOCKS: [IpNet; 5] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0)), 8),
];

/// The addresses and interfaces that a rule names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostRule {
    /// Where the user finds the rule.
    pub location: RuleLocation,
    /// The source and destination addresses.
    pub addresses: Vec<RangeInclusive<IpAddr>>,
    /// The input and output interfaces.
    pub links: Vec<String>,
    /// Whether the rule masquerades, or matches every interface but one, as Docker's NAT rules do.
    pub resembles_nat: bool,
}

/// The location of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuleLocation {
    /// A chain of nftables or iptables.
    Chain {
        /// The name of the table.
        table: String,
        /// The name of the chain.
        chain: String,
    },
    /// The routing rule with this priority.
    Routing(u32),
}

/// A set's keys, each with whether it is the exclusive end of an interval.
pub type SetKeys = Vec<(Vec<u8>, bool)>;

/// The content of the register that a rule has loaded last.
enum Loaded {
    /// The first bytes of an address with this many bytes, and the mask that applies to them.
    Address(usize, Vec<u8>),
    Link,
    Other,
}

impl HostRule {
    /// Reads an nftables rule. `keys` returns the content of a set in the rule's table.
    pub fn of_nftables(
        location: RuleLocation,
        rule: &[Expr],
        mut keys: impl FnMut(&str) -> SetKeys,
    ) -> Self {
        let (mut found, mut loaded) = (Self { location, ..Self::default() }, Loaded::Other);
        for expression in rule {
            match (expression, &mut loaded) {
                (Expr::Payload { base: Header::Network, offset, length, .. }, _) => {
                    let mask = alloc::vec![u8::MAX; usize::try_from(*length).unwrap_or(0)];
                    loaded = match (offset, length) {
                        (12 | 16, 1..=4) => Loaded::Address(4, mask),
                        (8 | 24, 2..=16) => Loaded::Address(16, mask),
                        _ => Loaded::Other,
                    };
                }
                (Expr::Meta(Meta::InLink | Meta::OutLink, _), _) => loaded = Loaded::Link,
                (Expr::Mask(_, bits), Loaded::Address(_, mask)) => mask.clone_from(bits),
                (Expr::Compare { value, .. }, Loaded::Address(size, mask)) => {
                    found.addresses.extend(masked(value, mask, *size));
                }
                (Expr::Compare { value, equal, .. }, Loaded::Link) => {
                    found.links.extend(link_name(value));
                    found.resembles_nat |= !equal;
                }
                (
                    Expr::Lookup { set, .. }
                    | Expr::NotIn { set, .. }
                    | Expr::Dispatch { map: set, .. },
                    Loaded::Address(..) | Loaded::Link,
                ) => found.add_set(keys(set), &loaded),
                (Expr::Masquerade, _) => found.resembles_nat = true,
                (Expr::Other(name), _) if name == "MASQUERADE" => found.resembles_nat = true,
                _ => loaded = Loaded::Other,
            }
        }
        found
    }

    /// Reads the rules in the output of `iptables-save`.
    pub fn of_iptables(saved: &str) -> Vec<Self> {
        let (mut table, mut all) = ("", Vec::new());
        for line in saved.lines() {
            table = line.strip_prefix('*').unwrap_or(table);
            let words: Vec<_> = line.split(' ').collect();
            let ["-A", chain, ..] = words[..] else { continue };
            let location = RuleLocation::Chain { table: table.into(), chain: chain.into() };
            let mut found = Self { location, ..Self::default() };
            for pair in words.windows(2) {
                match pair {
                    ["-s" | "-d", net] => found.addresses.extend(net.parse().ok().map(range_of)),
                    ["-i" | "-o", link] => found.links.push((*link).into()),
                    ["!", "-i" | "-o"] | ["-j", "MASQUERADE"] => found.resembles_nat = true,
                    _ => {}
                }
            }
            all.push(found);
        }
        all
    }

    /// Whether the user wrote this rule for a part of `subnet`, or for a part of the private addresses that includes it.
    pub fn names_subnet(&self, subnet: IpNet) -> bool {
        let is_within = |inner: &RangeInclusive<IpAddr>, outer: &RangeInclusive<IpAddr>| {
            outer.contains(inner.start()) && outer.contains(inner.end())
        };
        let (subnet, blocks) = (range_of(subnet), PRIVATE_BLOCKS.map(range_of));
        let is_named = |named| {
            is_within(named, &subnet)
                || (is_within(&subnet, named)
                    && blocks.iter().any(|block| is_within(named, block) && named != block))
        };
        self.is_users() && self.addresses.iter().any(is_named)
    }

    /// Whether the user wrote this rule for the interface `name`. While Docker's bridge `exists`, the rules that Docker and
    /// firewalld keep for it look like any other, so their chains are skipped.
    pub fn names_link(&self, name: &str, exists: bool) -> bool {
        let is_shared = matches!(&self.location, RuleLocation::Chain { table, chain } if table == "firewalld" || chain == "FORWARD");
        self.is_users() && !(exists && is_shared) && self.links.iter().any(|it| it == name)
    }

    fn is_users(&self) -> bool {
        let RuleLocation::Chain { table, chain } = &self.location else { return true };
        let is_dockers = match (table.as_str(), chain.as_str()) {
            ("docker-bridges", _) => true,
            ("nat", "POSTROUTING") | ("raw", "PREROUTING") => self.resembles_nat,
            (_, chain) => chain.starts_with("DOCKER") && chain != ENGINE_USER,
        };
        !is_dockers
    }

    fn add_set(&mut self, mut keys: SetKeys, loaded: &Loaded) {
        if matches!(loaded, Loaded::Link) {
            return self.links.extend(keys.iter().filter_map(|(key, _)| link_name(key)));
        }
        // An interval can end where the next one starts.
        keys.sort_unstable_by(|a, b| a.0.cmp(&b.0).then(b.1.cmp(&a.1)));
        let mut keys = keys.iter().peekable();
        while let Some((key, is_end)) = keys.next() {
            let Some(first) = address(key).filter(|_| !is_end) else { continue };
            let end = keys.next_if(|(_, is_end)| *is_end).and_then(|(key, _)| address(key));
            self.addresses.push(first..=end.map_or(first, predecessor));
        }
    }
}

impl Default for RuleLocation {
    fn default() -> Self {
        Self::Routing(0)
    }
}

impl fmt::Display for RuleLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Chain { table, chain } => {
                write!(f, "a firewall rule in chain {chain} of table {table}")
            }
            Self::Routing(priority) => write!(f, "the routing rule with priority {priority}"),
        }
    }
}

/// The addresses of a subnet.
pub fn range_of(net: IpNet) -> RangeInclusive<IpAddr> {
    net.network()..=net.broadcast()
}

/// The addresses with `size` bytes that equal `value` under `mask`. Both may omit trailing bytes.
fn masked(value: &[u8], mask: &[u8], size: usize) -> Option<RangeInclusive<IpAddr>> {
    let byte = |of: &[u8], at| of.get(at).copied().unwrap_or(0);
    let first: Vec<_> = (0..size).map(|at| byte(value, at)).collect();
    let last: Vec<_> = (0..size).map(|at| byte(value, at) | !byte(mask, at)).collect();
    Some(address(&first)?..=address(&last)?)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

fn predecessor(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(it) => Ipv4Addr::from_bits(it.to_bits().saturating_sub(1)).into(),
        IpAddr::V6(it) => Ipv6Addr::from_bits(it.to_bits().saturating_sub(1)).into(),
    }
}

/// Without a terminating zero, the value is a wildcard.
fn link_name(value: &[u8]) -> Option<String> {
    Some(core::ffi::CStr::from_bytes_until_nul(value).ok()?.to_str().ok()?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(table: &str, line: &str) -> HostRule {
        HostRule::of_iptables(&alloc::format!("*{table}\n:OUTPUT ACCEPT\n-A {line}")).remove(0)
    }

    #[test]
    fn only_the_users_rules_for_the_subnet_or_its_vicinity_name_it() {
        for (table, line, is_named) in [
            ("filter", "DOCKER-USER -s 172.30.4.0/24 -j REJECT", true),
            ("filter", "ufw-user-input ! -d 172.30.4.7/32 -j DROP", true),
            ("mangle", "PREROUTING -s 172.30.0.0/16 -j MARK --set-xmark 0x1/0x1", true),
            ("nat", "POSTROUTING -s 172.30.4.0/24 -j SNAT --to-source 192.0.2.1", true),
            ("filter", "DOCKER-USER -s 172.16.0.0/12 -j RETURN", false),
            ("filter", "INPUT -s 128.0.0.0/1 -j DROP", false),
            ("filter", "DOCKER-USER -s 172.30.5.0/24 -j REJECT", false),
            ("filter", "DOCKER -d 172.30.4.2/32 ! -i br-1 -o br-1 -j ACCEPT", false),
            ("nat", "POSTROUTING -s 172.30.4.0/24 ! -o br-1 -j SNAT --to-source 192.0.2.1", false),
            ("nat", "POSTROUTING -s 172.30.4.2/32 -d 172.30.4.2/32 -j MASQUERADE", false),
            ("raw", "PREROUTING -d 172.30.4.2/32 ! -i br-1 -j DROP", false),
        ] {
            let subnet = "172.30.4.0/24".parse().unwrap();
            assert_eq!(rule(table, line).names_subnet(subnet), is_named, "{line}");
        }
    }

    #[test]
    fn a_rule_in_forward_counts_once_dockers_bridge_is_gone() {
        let names = |line| [true, false].map(|it| rule("filter", line).names_link("br-mail", it));
        assert_eq!(names("DOCKER-USER -i br-mail -j DROP"), [true, true]);
        assert_eq!(names("FORWARD -o br-mail -j DROP"), [false, true]);
        assert_eq!(names("DOCKER-USER -i br-mail2 -j DROP"), [false, false]);
    }
}
