//! A service registry whose replicas divide 64 shards among themselves and share feature flags.
//!
//! Run this in at least two terminals, each with its own name and port. Arguments set flags for the whole cluster.
//!
//! ```sh
//! export SECRET=an-example-that-is-not-a-real-secret PEERS=127.0.0.1:7001,127.0.0.1:7002
//! NAME=a LISTEN=127.0.0.1:7001 URL=http://a \
//!     cargo run -p netdb-embedded --features json --example sharded_registry dark-mode=true
//! ```
//!
//! When you kill a replica, the others take over its shards and keep its flags. It gets the same shards back when it
//! restarts. During a partition, each side owns all shards, so the work must be safe to do twice.

use std::env::{args, var};

use anyhow::{Context, Result};
use netdb::{Config, Lifetime, NetDb};

#[tokio::main]
async fn main() -> Result<()> {
    let (name, listen) = (Some(var("NAME")?.parse()?), var("LISTEN")?.parse()?);
    let config = Config { name, listen, ..Config::new(Config::IN_MEMORY) };
    let peers: Vec<_> = var("PEERS")?.split(',').map(String::from).collect();
    let db = NetDb::open_replica(config, &var("SECRET")?, &peers).await?;
    let flags = db.ensure_attached("shop").await?.table("flags", Lifetime::Cluster)?;
    for argument in args().skip(1) {
        let (flag, value) = argument.split_once('=').context("expected FLAG=true or FLAG=false")?;
        flags.typed::<bool>().upsert(flag, &value.parse()?).await?;
    }
    serve(&db, var("URL")?, |shards| println!("shards {shards:?}")).await
}

/// Registers this replica, and passes its shards to `assign` after every change, until the node stops.
pub(crate) async fn serve(db: &NetDb, url: String, mut assign: impl FnMut(Vec<u8>)) -> Result<()> {
    let (shop, name) = (db.ensure_attached("shop").await?, db.name().as_str());
    let table = shop.table("replicas", Lifetime::Owner)?.typed();
    table.upsert(name, &url).await?;
    let mut replicas = table.mirror().await?;
    let mut flags = shop.table("flags", Lifetime::Cluster)?.typed::<bool>().mirror().await?;
    loop {
        println!("replicas {:?} flags {:?}", replicas.to_map(), flags.to_map());
        let is_mine = |shard: &u8| replicas.owner_of([*shard]).as_deref() == Some(name);
        assign((0..64).filter(is_mine).collect());
        tokio::select! {
            // A fixed order lets a simulated test replay its seed.
            biased;
            result = replicas.changed() => result?,
            result = flags.changed() => result?,
        }
    }
}
