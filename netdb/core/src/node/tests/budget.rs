//! The cost of fixed workloads on eight nodes, in counts that don't depend on the machine or its load.
//!
//! The test fails when a count differs from its budget by more than 10 %. If the change is an improvement, or is worth its cost,
//! copy the new counts from the failure into the test, and give the reason in the commit.

use alloc::format;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use spin::Once;

use super::*;

const NODES: usize = 8;
const SECOND: Duration = Duration::from_secs(1);

/// The work of all nodes together.
#[derive(Clone, Copy, Debug)]
struct Cost {
    allocations: u64,
    allocated_bytes: u64,
    /// Packets and stream messages.
    messages: u64,
    sent_bytes: u64,
    /// The number of row signatures that were created or verified.
    signatures: u64,
}

impl Cost {
    fn is_close_to(self, budget: Self) -> bool {
        let counts = |it: Self| {
            [it.allocations, it.allocated_bytes, it.messages, it.sent_bytes, it.signatures]
        };
        let mut pairs = counts(self).into_iter().zip(counts(budget));
        pairs.all(|(count, budget)| count.abs_diff(budget) * 10 <= budget)
    }
}

static IDENTITIES: Once<Vec<(PublicIdentity, Identity)>> = Once::new();
static SIGNATURES: AtomicU64 = AtomicU64::new(0);

/// Makes the real signature, and counts it.
fn counted_signature(keys: &PublicIdentity, message: &[u8]) -> [u8; 64] {
    SIGNATURES.fetch_add(1, Relaxed);
    IDENTITIES.wait().iter().find(|(public, _)| public == keys).unwrap().1.sign(message)
}

fn measure(net: &mut Net, workload: impl FnOnce(&mut Net)) -> Cost {
    (net.messages_sent, net.bytes_sent) = (0, 0);
    SIGNATURES.store(0, Relaxed);
    let memory = allocation_counter::measure(|| workload(net));
    Cost {
        allocations: memory.count_total,
        allocated_bytes: memory.bytes_total,
        messages: net.messages_sent,
        sent_bytes: net.bytes_sent,
        signatures: SIGNATURES.load(Relaxed),
    }
}

#[test]
fn fixed_workloads_stay_within_their_allocation_message_and_signature_budgets() {
    let mut net = Net::new(NODES);
    net.attach_all();
    net.run(SECOND * 30);
    let identities = net.hosts.iter().map(|host| (host.identity.public(), host.identity.clone()));
    IDENTITIES.call_once(|| identities.collect());
    for index in 0..NODES {
        net.call(index, |node, _| node.set_signature(counted_signature));
    }
    let idle = measure(&mut net, |net| net.run(SECOND * 120));
    let single = measure(&mut net, |net| {
        for number in 0..200 {
            let key = format!("single-{number}");
            net.write(number % NODES, Lifetime::Owner, &key, Operation::Create, &[1; 100]).unwrap();
            net.run(DELAY * 30);
        }
    });
    let bulk = measure(&mut net, |net| {
        for batch in 0..20 {
            net.write_in_bulk(0, Lifetime::Owner, batch * 128..(batch + 1) * 128);
            net.run(DELAY * 10);
        }
    });
    let fetch = measure(&mut net, |net| {
        net.call(1, |node, now| node.detach(now, &name("net"))).unwrap();
        net.run(SECOND);
        net.call(1, |node, now| node.attach(now, &name("net"))).unwrap();
        net.run(SECOND);
    });
    assert!((0..NODES).all(|index| net.values(index).len() == 175 + 20 * 128));

    let budget = |allocations, allocated_bytes, messages, sent_bytes, signatures| Cost {
        allocations,
        allocated_bytes,
        messages,
        sent_bytes,
        signatures,
    };
    let mut all = Vec::from([
        ("two idle minutes", idle, budget(26_890, 5_961_577, 2_272, 228_533, 0)),
        ("200 single writes", single, budget(93_851, 17_657_466, 3_002, 610_694, 1_600)),
        ("2,560 writes in bulk", bulk, budget(75_102, 23_182_464, 140, 1_905_819, 160)),
        ("one node fetches all rows", fetch, budget(10_683, 4_085_797, 105, 311_977, 67)),
    ]);
    all.retain(|(_, cost, budget)| !cost.is_close_to(*budget));
    assert!(all.is_empty(), "workloads with their costs and their budgets: {all:#?}");
}
