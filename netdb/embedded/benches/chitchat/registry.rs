//! The example `sharded_registry`, written with chitchat. It has the same arguments and output, and needs no secret.
//!
//! In chitchat, every key belongs to one node. To let a flag outlive its writer, each replica republishes the value
//! with the latest timestamp. `INTERVAL_MS` sets the gossip interval, for which chitchat has no default.

use std::collections::BTreeMap;
use std::env::{args, var};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use chitchat::{ChitchatConfig, ChitchatHandle, ChitchatId, transport::UdpTransport};
use siphasher::sip::SipHasher24;

#[tokio::main]
async fn main() -> Result<()> {
    let (listen_addr, now) = (var("LISTEN")?.parse()?, UNIX_EPOCH.elapsed()?.as_micros() as u64);
    let config = ChitchatConfig {
        chitchat_id: ChitchatId::new(var("NAME")?, now, listen_addr),
        cluster_id: "shop".to_owned(),
        gossip_interval: Duration::from_millis(var("INTERVAL_MS")?.parse()?),
        listen_addr,
        seed_nodes: var("PEERS")?.split(',').map(String::from).collect(),
        failure_detector_config: Default::default(),
        marked_for_deletion_grace_period: Duration::from_secs(900),
        catchup_callback: None,
        extra_liveness_predicate: None,
        protocol_version: chitchat::ProtocolVersion::V1,
    };
    let mut keys = vec![("url".to_owned(), var("URL")?)];
    for argument in args().skip(1) {
        let (flag, value) = argument.split_once('=').context("expected FLAG=true or FLAG=false")?;
        keys.push((format!("flag/{flag}"), format!("{now:020} {}", value.parse::<bool>()?)));
    }
    let node = chitchat::spawn_chitchat(config, keys, &UdpTransport).await?;
    serve(&node, |shards| println!("shards {shards:?}")).await
}

/// Passes this replica's shards to `assign` after every change, until the node stops.
async fn serve(node: &ChitchatHandle, mut assign: impl FnMut(Vec<u8>)) -> Result<()> {
    let name = &*node.chitchat_id().node_id;
    let mut watcher = node.with_chitchat(|state| state.live_nodes_watcher()).await;
    loop {
        let live = watcher.borrow_and_update().clone();
        let (mut replicas, mut latest) = (BTreeMap::new(), BTreeMap::new());
        for (id, state) in &live {
            replicas.extend(state.get("url").map(|url| (&*id.node_id, url)));
            for (key, stamped) in state.iter_prefix("flag/") {
                let value = latest.entry(key).or_insert("");
                *value = stamped.value.as_str().max(*value);
            }
        }
        let mut flags = BTreeMap::new();
        for (key, value) in latest {
            node.with_chitchat(|state| state.self_node_state().set(key, value)).await;
            flags.insert(&key["flag/".len()..], value.ends_with("true"));
        }
        println!("replicas {replicas:?} flags {flags:?}");
        let is_mine = |shard: &u8| {
            let hasher = SipHasher24::new_with_keys(u64::from(*shard), 0);
            replicas.keys().max_by_key(|replica| hasher.hash(replica.as_bytes())) == Some(&name)
        };
        assign((0..64).filter(is_mine).collect());
        watcher.changed().await?;
    }
}
