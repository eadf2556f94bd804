//! Adds resolved addresses to the host's sets for domain rules.
//!
//! Each transaction increments the ruleset's generation, which would invalidate the reconciler's reads and edits.
//! A container's queries must never delay a change of its rules, so these transactions are counted, and the
//! reconciler works with generations that exclude them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netnode_plan::{
    access::Admission,
    host::{firewall::TABLE, links::Netns},
    records::octets,
};

use super::{
    body,
    builder::Transaction,
    elements,
    numbers::{DELSETELEM, INET, LIST_ELEM, NEWSETELEM, data, set},
};
use crate::linux::{
    attributes::{AttributeReader, Attributes},
    socket::Socket,
};

/// The number of transactions with which [`DomainSets`] has added resolved addresses to the kernel's sets.
static ADMISSIONS: Mutex<u32> = Mutex::new(0);

/// Access to the sets for domain rules. The socket is opened on first use, and kept because closing it is slow.
#[derive(Debug, Default)]
pub struct DomainSets(Option<Socket>);

impl DomainSets {
    /// Adds resolved addresses to a domain rule's set, or renews them, so that they stay in the set for longer than
    /// their DNS TTL.
    ///
    /// # Errors
    /// The set doesn't exist or has changed concurrently. Nothing was added.
    pub fn admit(&mut self, name: &str, addresses: &[IpAddr], ttl: Duration) -> io::Result<()> {
        let socket = match &mut self.0 {
            Some(socket) => socket,
            none => none.insert(Socket::netfilter()?),
        };
        let keys: BTreeSet<_> = addresses.iter().copied().map(octets).collect();
        let Admission { remove, add, timeout } =
            Admission::plan(&lifetimes(socket, name)?, &keys, ttl);
        if add.is_empty() {
            return Ok(());
        }
        let mut transaction = Transaction::new(INET, TABLE);
        if !remove.is_empty() {
            transaction.push(DELSETELEM, 0, encode(name, &remove, &Attributes::default()));
        }
        let timeout_ms = timeout.as_secs().saturating_mul(1_000);
        let timeout = Attributes::default().bytes(set::ELEM_TIMEOUT, &timeout_ms.to_be_bytes());
        // With `NLM_F_EXCL`, a successful transaction always changes the set, and so always increments the ruleset's
        // generation.
        transaction.push(NEWSETELEM, NLM_F_CREATE | NLM_F_EXCL, encode(name, &add, &timeout));
        let mut count = lock_admissions();
        transaction.commit(socket)?;
        *count = count.wrapping_add(1);
        Ok(())
    }
}

/// Runs `work` while no resolved addresses can be added to the sets for domain rules. `work` receives the number of
/// transactions that have added such addresses in the namespace `at` so far.
pub(in super::super) fn between_admissions<T>(at: &Netns, work: impl FnOnce(u32) -> T) -> T {
    let count = (*at == Netns::Host).then(lock_admissions);
    work(count.as_deref().copied().unwrap_or(0))
}

fn lock_admissions() -> MutexGuard<'static, u32> {
    ADMISSIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads the keys of a set with their remaining lifetimes.
fn lifetimes(socket: &mut Socket, name: &str) -> io::Result<BTreeMap<Vec<u8>, Duration>> {
    let decode = |(_, bytes)| {
        let element = AttributeReader(bytes);
        let key = element.nested(set::ELEM_KEY)?.get(data::VALUE)?.to_vec();
        let left_ms = element.get(set::ELEM_EXPIRATION).and_then(|it| it.try_into().ok());
        Some((key, Duration::from_millis(left_ms.map_or(0, u64::from_be_bytes))))
    };
    let parts = elements(socket, INET, TABLE, name)?;
    let lists = parts.iter().filter_map(|part| body(part)?.nested(set::LIST_ELEMENTS));
    Ok(lists.flat_map(AttributeReader::all).filter_map(decode).collect())
}

/// Encodes a list of set elements with these keys. The attributes in `shared` are added to every element.
fn encode(name: &str, keys: &[Vec<u8>], shared: &Attributes) -> Attributes {
    let element = |list: Attributes, key: &Vec<u8>| {
        list.nest_with(LIST_ELEM, |element| {
            element.nest_with(set::ELEM_KEY, |it| it.bytes(data::VALUE, key)).append(shared)
        })
    };
    let which = Attributes::default().text(set::LIST_TABLE, TABLE).text(set::LIST_SET, name);
    which.nest_with(set::LIST_ELEMENTS, |list| keys.iter().fold(list, element))
}
