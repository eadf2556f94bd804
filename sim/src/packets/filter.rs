//! Evaluates rendered nftables rules for the first packet of a connection.
//!
//! As in the kernel, the chains of a hook run in priority order, an accept ends one chain, a drop ends all of
//! them, and a connection is translated once in each direction. Features that don't affect delivery are not
//! modelled: counters, conntrack zones and segment sizes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netnode_plan::{
    host::firewall::{
        Ct, Expr, Field, Header, Hook, Kind, LINK_NAME, Layer, Meta, Register, Rule, Table, Tables,
        Target, Verdict, state, status,
    },
    records::{Family, LinkName, Mac, octets},
};

/// Nested jumps that the kernel allows (`NFT_JUMP_STACK_SIZE`).
const MAX_JUMPS: usize = 16;
/// The total size of the registers, in bytes.
const REGISTER_BYTES: usize = 64;
/// TCP's protocol number. `REMOTE` and `LOCAL` below are the address types `RTN_UNICAST` and `RTN_LOCAL`.
const TCP: u8 = 6;
const REMOTE: u32 = 1;
const LOCAL: u32 = 2;
/// `ARPHRD_ETHER`.
const ETHERNET: u16 = 1;
/// TCP's flag SYN.
const SYN: u8 = 2;

/// The first packet of a TCP connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Packet {
    /// The source address.
    pub(super) from: IpAddr,
    /// The destination address.
    pub(super) to: IpAddr,
    /// The destination port.
    pub(super) port: u16,
    /// The destination address and port with which the packet entered the namespace.
    pub(super) original: (IpAddr, u16),
    /// The source MAC address on the last hop.
    pub(super) sender: Mac,
    /// The firewall mark.
    pub(super) mark: u32,
    /// The packet's `meta priority` field, in which netnode's nftables rules temporarily store a number.
    priority: u32,
    /// Whether DNAT was applied.
    pub(super) translated: bool,
    /// Whether the source must be rewritten to the address of the outgoing link.
    pub(super) masqueraded: bool,
    /// The values used where a rule needs a random number.
    pub(super) choices: Choices,
}

impl Packet {
    pub(super) fn new(to: IpAddr, port: u16, choices: Choices) -> Self {
        let (from, sender) = (to, Mac([0; 6]));
        let (mark, translated, masqueraded) = (0, false, false);
        Self {
            from,
            to,
            port,
            original: (to, port),
            sender,
            mark,
            priority: 0,
            translated,
            masqueraded,
            choices,
        }
    }
}

/// One combination of results for the random numbers that the nftables rules draw. [`Choices::advance`] steps through
/// all combinations, so that every possible outcome is traced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Choices {
    /// Each value with its exclusive upper bound.
    all: Vec<(u32, u32)>,
    next: usize,
}

impl Choices {
    fn choose(&mut self, modulus: u32) -> u32 {
        if self.next == self.all.len() {
            self.all.push((0, modulus));
        }
        let chosen = self.all.get(self.next).map_or(0, |(number, _)| *number);
        self.next += 1;
        chosen
    }

    /// Advances to the next combination; returns false after the last.
    pub(super) fn advance(&mut self) -> bool {
        self.next = 0;
        while let Some((number, modulus)) = self.all.pop() {
            if number + 1 < modulus {
                self.all.push((number + 1, modulus));
                return true;
            }
        }
        false
    }
}

/// The netfilter hook that a packet is at, with its input and output interfaces.
#[derive(Clone, Copy, Debug)]
pub(super) struct HookContext<'a> {
    pub(super) hook: &'a Hook,
    pub(super) in_link: Option<&'a LinkName>,
    pub(super) out_link: Option<&'a LinkName>,
    /// Whether the destination is an address of this namespace.
    pub(super) is_local: bool,
}

/// Runs a packet through the chains of a hook; returns `None` if it is dropped.
pub(super) fn run_hook(tables: &Tables, at: HookContext<'_>, packet: &mut Packet) -> Option<()> {
    let Some(table) = tables.get(&Layer::Packets) else { return Some(()) };
    let mut chains = Vec::new();
    for (name, chain) in &table.chains {
        let base = chain.base.as_ref().filter(|base| base.hook == *at.hook);
        chains.extend(base.map(|base| (base, name)));
    }
    chains.sort_by_key(|(base, _)| base.priority);
    for (base, name) in chains {
        // Skip NAT chains if the connection has already been translated in this direction.
        let is_over = match at.hook {
            Hook::Postrouting => packet.masqueraded,
            _ => packet.translated,
        };
        if base.kind == Kind::Nat && is_over {
            continue;
        }
        let evaluation = Evaluation { table, at };
        match evaluation.chain(name, packet, MAX_JUMPS) {
            ChainResult::Dropped => return None,
            ChainResult::Open if base.drops => return None,
            ChainResult::Accepted | ChainResult::Open => {}
        }
    }
    Some(())
}

/// The result of evaluating a chain.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChainResult {
    Accepted,
    Dropped,
    /// No rule accepted or dropped the packet.
    Open,
}

struct Evaluation<'a> {
    table: &'a Table,
    at: HookContext<'a>,
}

impl Evaluation<'_> {
    fn chain(&self, name: &str, packet: &mut Packet, depth: usize) -> ChainResult {
        let (Some(chain), Some(depth)) = (self.table.chains.get(name), depth.checked_sub(1)) else {
            return ChainResult::Dropped;
        };
        for rule in &chain.rules {
            match self.rule(rule, packet) {
                Verdict::Accept => return ChainResult::Accepted,
                Verdict::Drop | Verdict::Other => return ChainResult::Dropped,
                Verdict::Continue => {}
                Verdict::Return => return ChainResult::Open,
                Verdict::Goto(to) => return self.chain(&to, packet, depth),
                Verdict::Jump(to) => match self.chain(&to, packet, depth) {
                    ChainResult::Open => {}
                    end => return end,
                },
            }
        }
        ChainResult::Open
    }

    fn rule(&self, rule: &Rule, packet: &mut Packet) -> Verdict {
        let mut registers = Registers([0; REGISTER_BYTES]);
        for expression in rule {
            match expression {
                Expr::Verdict(verdict) => return verdict.clone(),
                Expr::Reject(_) => return Verdict::Drop,
                Expr::Dispatch { map, key } => {
                    let chain =
                        self.element(map, registers.from(*key)).map(String::from_utf8_lossy);
                    return chain.map_or(Verdict::Continue, |chain| Verdict::Jump(chain.into()));
                }
                Expr::Masquerade => {
                    packet.masqueraded = true;
                    return Verdict::Accept;
                }
                Expr::Dnat { address, port, .. } => {
                    packet.translated = true;
                    packet.to = registers.address(*address, packet.to);
                    if let Some([high, low]) = port.map(|port| registers.bytes(port)) {
                        packet.port = u16::from_be_bytes([high, low]);
                    }
                    return Verdict::Accept;
                }
                Expr::Put(Target::Mark, from) => {
                    packet.mark = u32::from_ne_bytes(registers.bytes(*from));
                }
                Expr::Put(Target::Priority, from) => {
                    packet.priority = u32::from_ne_bytes(registers.bytes(*from));
                }
                // Treat a hash like a random number, because a real client could have any source address.
                Expr::Random { modulus, into } | Expr::Hash { modulus, at: into, .. } => {
                    registers.put(*into, &packet.choices.choose(*modulus).to_ne_bytes());
                }
                expression if !self.matches(expression, packet, &mut registers) => {
                    return Verdict::Continue;
                }
                _ => {}
            }
        }
        Verdict::Continue
    }

    /// Evaluates an expression, which may load registers; returns whether the rule continues.
    fn matches(&self, expression: &Expr, packet: &Packet, registers: &mut Registers) -> bool {
        let link = |name: Option<&LinkName>| {
            let mut bytes = name.map_or_default(LinkName::as_str).as_bytes().to_vec();
            bytes.resize(LINK_NAME, 0);
            bytes
        };
        match expression {
            Expr::Meta(what, into) => {
                let bytes = match what {
                    Meta::InLink => link(self.at.in_link),
                    Meta::InIndex => u32::from(self.at.in_link.is_some()).to_ne_bytes().into(),
                    Meta::OutLink => link(self.at.out_link),
                    Meta::Family => vec![Family::of(packet.to).number()],
                    Meta::Protocol => vec![TCP],
                    Meta::Mark => packet.mark.to_ne_bytes().into(),
                    Meta::Priority => packet.priority.to_ne_bytes().into(),
                    Meta::InType => ETHERNET.to_ne_bytes().into(),
                    Meta::Secured | Meta::PacketType => vec![0],
                    // Rules that match on the socket's user never apply, because no simulated sender runs as such a
                    // user.
                    Meta::SocketUser => return false,
                };
                registers.put(*into, &bytes);
            }
            Expr::Ct(what, into) => {
                let Some(value) = conntrack(*what, packet) else { return false };
                registers.put(*into, &value);
            }
            Expr::DestinationType(into) => {
                let kind = if self.at.is_local { LOCAL } else { REMOTE };
                registers.put(*into, &kind.to_ne_bytes());
            }
            // Simulated packets have no forged sources.
            Expr::ReversePath(into) => registers.put(*into, &1_u32.to_ne_bytes()),
            Expr::Payload { base, offset, length, into } => {
                let all = header(*base, packet);
                let (from, length) = (*offset as usize, *length as usize);
                let Some(bytes) = all.get(from..from + length) else { return false };
                registers.put(*into, bytes);
            }
            Expr::Mask(at, mask) => registers.change(*at, mask, |byte, mask| byte & mask),
            Expr::SetBits(at, bits) => registers.change(*at, bits, |byte, bits| byte | bits),
            Expr::Immediate(bytes, into) => registers.put(*into, bytes),
            Expr::Compare { from, equal, value } => {
                return registers.from(*from).starts_with(value) == *equal;
            }
            Expr::Between { from, first, last } => {
                return (*first..=*last).contains(&u16::from_be_bytes(registers.bytes(*from)));
            }
            Expr::Lookup { set, key, into } => {
                let Some(value) = self.element(set, registers.from(*key)) else { return false };
                if let Some(into) = into {
                    registers.put(*into, value);
                }
            }
            Expr::NotIn { set, key } => return self.element(set, registers.from(*key)).is_none(),
            _ => {}
        }
        true
    }

    /// Looks up the key at the start of `registers`.
    fn element(&self, set: &str, registers: &[u8]) -> Option<&[u8]> {
        let set = self.table.sets.get(set)?;
        set.elements.get(registers.get(..Field::width(&set.key))?).map(Vec::as_slice)
    }
}

/// A field of the packet's connection, or `None` for an address of the other IP version.
fn conntrack(field: Ct, packet: &Packet) -> Option<Vec<u8>> {
    let address = |family, address| (Family::of(address) == family).then(|| octets(address));
    Some(match field {
        Ct::State => state::NEW.to_ne_bytes().into(),
        Ct::Status if packet.translated => status::DNAT.to_ne_bytes().into(),
        Ct::Status | Ct::Mark | Ct::Direction => vec![0],
        Ct::Labels => vec![0; 16],
        Ct::Source(family) => address(family, packet.from)?,
        Ct::Destination(family) => address(family, packet.original.0)?,
        Ct::ReplySource(family) => address(family, packet.to)?,
        Ct::DestinationPort => packet.original.1.to_be_bytes().into(),
        Ct::ReplySourcePort => packet.port.to_be_bytes().into(),
    })
}

/// The bytes of a header, as far as rules look at them.
fn header(base: Header, packet: &Packet) -> Vec<u8> {
    let addresses = [octets(packet.from), octets(packet.to)].concat();
    match base {
        Header::Link => [&[0; 6][..], &packet.sender.0].concat(),
        Header::Network if packet.to.is_ipv4() => [vec![0; 12], addresses].concat(),
        Header::Network => [vec![0; 8], addresses].concat(),
        Header::Transport => {
            let mut bytes = vec![0; 20];
            bytes.splice(2..4, packet.port.to_be_bytes());
            bytes.splice(13..14, [SYN]);
            bytes
        }
    }
}

struct Registers([u8; REGISTER_BYTES]);

impl Registers {
    fn from(&self, Register(word): Register) -> &[u8] {
        self.0.get(usize::from(word) * 4..).unwrap_or_default()
    }

    fn bytes<const N: usize>(&self, at: Register) -> [u8; N] {
        self.from(at).first_chunk().copied().unwrap_or([0; N])
    }

    fn address(&self, at: Register, like: IpAddr) -> IpAddr {
        match like {
            IpAddr::V4(_) => Ipv4Addr::from(self.bytes::<4>(at)).into(),
            IpAddr::V6(_) => Ipv6Addr::from(self.bytes::<16>(at)).into(),
        }
    }

    /// Stores a value, padded with zeros to whole 32-bit words.
    fn put(&mut self, into: Register, bytes: &[u8]) {
        let padded = bytes.iter().copied().chain(std::iter::repeat(0));
        let length = bytes.len().next_multiple_of(4);
        let at = self.0.iter_mut().skip(usize::from(into.0) * 4).take(length);
        at.zip(padded).for_each(|(to, byte)| *to = byte);
    }

    fn change(&mut self, at: Register, by: &[u8], change: impl Fn(u8, u8) -> u8) {
        let bytes = self.0.iter_mut().skip(usize::from(at.0) * 4);
        bytes.zip(by).for_each(|(byte, by)| *byte = change(*byte, *by));
    }
}
