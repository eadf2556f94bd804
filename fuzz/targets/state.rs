//! Fuzzes the disk from which a node starts, by changing, removing or adding records. The node must either start or
//! report the damage. If the node starts, it must work and be able to restart.
#![no_main]
#![allow(clippy::expect_used)]

use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use netdb_core::{
    entry::Lifetime,
    node::{Node, Operation, Write},
};
use netdb_fuzz::{
    cluster::{NETWORK, name},
    lone::{Lone, past},
    script::{self, Script},
    seeds,
};

/// Adds a record: the key's length, the key and the value.
const PUT: u8 = 0;
/// Replaces the value of the record at this index.
const REPLACE: u8 = 1;
/// Changes a byte in the record at this index: its position, and the bits to flip.
const FLIP: u8 = 2;
/// Removes the record at this index.
const REMOVE: u8 = 3;

fuzz_target!(init: seeds::plant(seeds), |input: &[u8]| {
    let mut host = past().host.clone();
    for (operation, mut about) in Script::new(input) {
        if operation % 4 == PUT {
            let length = script::byte(&mut about).into();
            let key = script::bytes(&mut about, length);
            host.disk.insert(key.to_vec(), about.to_vec());
            continue;
        }
        let place = usize::from(script::byte(&mut about)) % host.disk.len().max(1);
        let Some(key) = host.disk.keys().nth(place).cloned() else { continue };
        match operation % 4 {
            REPLACE => drop(host.disk.insert(key, about.to_vec())),
            FLIP => flip(host.disk.get_mut(&key), about),
            _ => drop(host.disk.remove(&key)),
        }
    }
    let Ok(mut lone) = Lone::start_from(host, past().end + Duration::from_secs(2)) else { return };
    live(&mut lone);
    lone.end();
});

fn flip(value: Option<&mut Vec<u8>>, mut about: &[u8]) {
    let at = usize::from(script::byte(&mut about));
    if let Some(byte) = value.and_then(|value| value.get_mut(at)) {
        *byte ^= script::byte(&mut about);
    }
}

/// Runs the operations that increment a stored counter, such as attaching and writing, to expose overflows.
fn live(lone: &mut Lone) {
    lone.wait(Duration::from_secs(3));
    for network in [NETWORK, "other"] {
        // The node is allowed to refuse the operation, but must not panic.
        let _ = lone.call(|node, now| node.attach(now, &name(network)));
        for lifetime in [Lifetime::Owner, Lifetime::Cluster] {
            let _ = lone.call(|node, now| node.write(now, &write(network, lifetime)));
        }
    }
    let _ = lone.call(Node::rotate);
    lone.wait(Duration::from_secs(3));
    let _ = lone.call(|node, now| node.detach(now, &name(NETWORK)));
}

fn write(network: &str, lifetime: Lifetime) -> Write {
    Write {
        network: name(network),
        table: name("t"),
        lifetime,
        key: b"here".to_vec(),
        operation: Operation::Upsert,
        value: b"new".as_slice().into(),
    }
}

/// Seed inputs built from the records of a real disk: each record on its own, and all records together.
fn seeds() -> Vec<Vec<u8>> {
    let put = |key: &[u8], value: &[u8]| {
        let length = u8::try_from(key.len()).expect("a short key");
        (PUT, [&[length], key, value].concat())
    };
    let disk = &past().host.disk;
    let mut scripts: Vec<Vec<(u8, Vec<u8>)>> =
        disk.iter().map(|(key, value)| vec![put(key, value)]).collect();
    scripts.push(disk.iter().map(|(key, value)| put(key, value)).collect());
    scripts.push(vec![(FLIP, vec![0, 3, 1]), (REMOVE, vec![9])]);
    scripts.push(vec![(REPLACE, vec![3, 1, 2, 3])]);
    // Seeds that store the maximum value in each counter: the generation, the logical clock and a network's attachment
    // counter.
    let highest = [[0xfd].as_slice(), &[0xff; 8]].concat();
    scripts.push(vec![put(b"g", &highest)]);
    scripts.push(vec![put(b"t", &highest)]);
    scripts.push(vec![put(b"aother", &[0xfc, 0xff, 0xff, 0xff, 0xff, 0])]);
    scripts.push(vec![put(b"anet", &[0xfc, 0xff, 0xff, 0xff, 0xff, 1])]);
    let write = |script: Vec<(u8, Vec<u8>)>| {
        script::write(script.iter().map(|(operation, about)| (*operation, about.as_slice())))
    };
    scripts.into_iter().map(write).collect()
}
