//! Sends test packets through the host's packet filters, and reads the kernel's trace of them.

use std::{collections::BTreeMap, fs, io, net::IpAddr, thread, time::Duration};

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::{
    host::firewall::{
        Rule, Scope, TABLE,
        probes::{
            LegacyTables, MAX_PACKETS, Outcome, PacketKind, TEST_TABLE, TestPacket, TraceEvent,
            test_chains,
        },
    },
    records::Family,
};

use super::{
    body,
    builder::{RuleBuilder, Transaction, remove_table},
    dump, encode, foreign,
    numbers::{GETCHAIN, INET, NEWCHAIN, UNSPEC, chain, data, trace, verdict},
};
use crate::linux::{
    attributes::{AttributeReader, Attributes},
    conntrack,
    inject::{self, Injector},
    socket::Socket,
};

/// The number of times a packet is sent before it counts as dropped, because a rule may drop only some
/// packets.
const MAX_SEND_ATTEMPTS: usize = 3;
/// Time to wait for packets that are processed on another CPU.
const TRACE_DELAY: Duration = Duration::from_millis(20);

/// Injects up to [`MAX_PACKETS`] test packets, and returns the outcome of each. Only one test may run at a
/// time.
pub(in super::super) fn trace(packets: &[TestPacket]) -> io::Result<Vec<Outcome>> {
    let packets = packets.get(..MAX_PACKETS).unwrap_or(packets);
    let mut nonce = [0; 8];
    getrandom::fill(&mut nonce).map_err(|error| io::Error::other(error.to_string()))?;
    let (mut injector, mut reader) = (Injector::open()?, TraceReader::open()?);
    let mut table = TestTable::create(packets, nonce)?;
    let (legacy, mut outcomes) = (legacy_tables(), vec![Outcome::Unknown; packets.len()]);
    let mut read = chain_reader(Socket::netfilter()?);
    for _ in 0..MAX_SEND_ATTEMPTS {
        let mut sent = Vec::new();
        for (number, (packet, outcome)) in (0..).zip(packets.iter().zip(&mut outcomes)) {
            if outcome.has_passed() {
                continue;
            }
            let client = packet.client_end(number);
            if packet.kind.is_reply() {
                conntrack::add(&mut table.0, packet, client)?;
            }
            let bytes = packet.encode(number, nonce);
            if packet.kind.is_outgoing() {
                let to = if packet.kind.is_reply() { client } else { packet.server };
                let link = (packet.kind == PacketKind::OutgoingOnLink).then_some(&packet.link);
                inject::send_from_host(to.ip(), link, &bytes)?;
            }
            if packet.kind.is_outgoing() || injector.inject(&packet.link, &bytes)? {
                sent.push((number, packet, outcome));
            }
            // Read the trace after each packet, because one packet can cause hundreds of events.
            reader.read()?;
        }
        if sent.iter().any(|(number, ..)| !reader.was_dropped(*number)) {
            thread::sleep(TRACE_DELAY);
            reader.read()?;
        }
        for (number, packet, outcome) in sent {
            let events = reader.events.remove(&number).unwrap_or_default();
            *outcome = Outcome::of(&events, Family::of(packet.client), &legacy, &mut read);
            let is_first = matches!(packet.kind, PacketKind::First | PacketKind::Outgoing);
            if let Some(to) =
                reader.destinations.remove(&number).filter(|it| *it != packet.server.ip())
                && is_first
                && *outcome == Outcome::Forwarded
            {
                *outcome = Outcome::Translated(to);
            }
            if packet.kind.is_reply() {
                conntrack::remove(
                    &mut table.0,
                    packet.transport,
                    packet.client_end(number),
                    packet.server,
                );
            }
        }
    }
    Ok(outcomes)
}

/// Reads each chain only once. An unreadable chain counts as empty, so a drop by one of its rules is never overridden.
fn chain_reader(mut socket: Socket) -> impl FnMut(&TraceEvent) -> Vec<(u64, Rule)> {
    let mut chains = BTreeMap::new();
    move |TraceEvent { scope, table, chain, .. }| {
        let family = *scope as u8;
        let read = || foreign::read_chain(&mut socket, family, table, chain).unwrap_or_default();
        let rules = chains.entry((family, table.clone(), chain.clone())).or_insert_with(read);
        rules.iter().map(|(handle, _, rule)| (*handle, rule.clone())).collect()
    }
}

/// Whether another program has installed a base chain.
pub(in super::super) fn has_foreign_chains(socket: &mut Socket) -> io::Result<bool> {
    let is_foreign = |bytes: &Vec<u8>| {
        let read = body(bytes).filter(|read| read.get(chain::HOOK).is_some());
        let table = read.and_then(|read| read.text(chain::TABLE));
        table.is_some_and(|name| !name.starts_with(TABLE))
    };
    Ok(dump(socket, UNSPEC, GETCHAIN, Attributes::default())?.iter().any(is_foreign))
}

/// The tables of `iptables-legacy`. The files exist once a module for such tables is loaded.
pub(in super::super) fn legacy_tables() -> LegacyTables {
    let mut legacy = LegacyTables::default();
    for (family, prefix) in [(Family::V4, "ip"), (Family::V6, "ip6")] {
        let names = fs::read_to_string(format!("/proc/thread-self/net/{prefix}_tables_names"));
        legacy.tables.extend(names.unwrap_or_default().lines().map(|name| (family, name.into())));
    }
    let is_enabled = |text: String| text.lines().any(|line| line.trim() == "ENABLED=yes");
    legacy.has_ufw =
        !legacy.tables.is_empty() && fs::read_to_string("/etc/ufw/ufw.conf").is_ok_and(is_enabled);
    legacy
}

/// The temporary nftables table that traces test packets. It is removed on drop.
#[derive(Debug)]
pub struct TestTable(Socket);

impl TestTable {
    /// Installs the table in the calling thread's namespace.
    pub fn create(packets: &[TestPacket], nonce: [u8; 8]) -> io::Result<Self> {
        let mut transaction = Transaction::replacing_table(INET, TEST_TABLE);
        for (name, chain) in test_chains(packets, nonce) {
            let definition = encode::add_chain(TEST_TABLE, name, chain.base.as_ref());
            transaction.push(NEWCHAIN, NLM_F_CREATE, definition);
            for rule in &chain.rules {
                transaction.append_rule(name, RuleBuilder::from_exprs(rule));
            }
        }
        let mut socket = Socket::netfilter()?;
        transaction.commit(&mut socket)?;
        Ok(Self(socket))
    }
}

impl Drop for TestTable {
    fn drop(&mut self) {
        // Ignore errors: a leftover table matches only test packets, and the next test replaces it.
        let _ = remove_table(&mut self.0, INET, TEST_TABLE);
    }
}

/// Collects the events of test packets.
struct TraceReader {
    socket: Socket,
    /// Maps the kernel's trace IDs to test packet numbers. The mapping is stored because only the first event at a base
    /// chain includes the packet's header, which holds the number.
    numbers: BTreeMap<u32, u16>,
    events: BTreeMap<u16, Vec<TraceEvent>>,
    /// The most recent destination address that the trace has shown for each test packet.
    destinations: BTreeMap<u16, IpAddr>,
}

impl TraceReader {
    fn open() -> io::Result<Self> {
        let socket = Socket::netfilter_group(trace::GROUP)?;
        Ok(Self {
            socket,
            numbers: BTreeMap::new(),
            events: BTreeMap::new(),
            destinations: BTreeMap::new(),
        })
    }

    fn read(&mut self) -> io::Result<()> {
        for bytes in self.socket.drain_notifications()? {
            let Some((read, (id, event))) = body(&bytes).zip(decode_event(&bytes)) else {
                continue;
            };
            if let Some(number) = read.get(trace::NETWORK_HEADER).and_then(TestPacket::number_in) {
                self.numbers.insert(id, number);
            }
            let number = self.numbers.get(&id).filter(|it| usize::from(**it) < MAX_PACKETS);
            if let Some(number) = number {
                let to = read.get(trace::NETWORK_HEADER).and_then(TestPacket::destination_in);
                self.destinations.extend(to.map(|to| (*number, to)));
                self.events.entry(*number).or_default().push(event);
            }
        }
        Ok(())
    }

    fn was_dropped(&self, number: u16) -> bool {
        self.events.get(&number).and_then(|events| events.last()).is_some_and(|last| last.drops)
    }
}

/// Decodes a trace notification into its trace ID and event.
fn decode_event(bytes: &[u8]) -> Option<(u32, TraceEvent)> {
    let read: AttributeReader<'_> = body(bytes)?;
    let decision = read.nested(trace::VERDICT);
    let code = decision.and_then(|it| it.signed(data::CODE)).or(read.signed(trace::POLICY));
    let event = TraceEvent {
        scope: Scope::from_repr(*bytes.first()?)?,
        table: read.text(trace::TABLE)?.to_owned(),
        chain: read.text(trace::CHAIN)?.to_owned(),
        handle: read
            .get(trace::RULE_HANDLE)
            .and_then(|it| it.try_into().ok())
            .map(u64::from_be_bytes),
        target: decision.and_then(|it| it.text(data::CHAIN)).map(str::to_owned),
        // Mask the verdict, because its upper bits may hold a drop reason.
        drops: code.is_some_and(|code| code & 0xff == verdict::DROP),
    };
    Some((read.number(trace::ID)?, event))
}
