//! A service registry: each instance registers itself, and callers keep a list of live instances.
//!
//! Instances are rows of an `Owner` table. A row lives only as long as the node that wrote it, so the
//! instances of a failed host leave every list within seconds, without leases or heartbeats of your
//! own.
//!
//! Run it with `cargo run -p netdb-embedded --example service_registry`.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use netdb::{Config, EventKind, Farewell, Lifetime, Name, NetDb, Watch};

#[tokio::main]
async fn main() -> Result<()> {
    // Two hosts of one cluster, in one process.
    let dir = tempfile::tempdir()?;
    let alpha = Config::local(dir.path().join("alpha"), Name::new("alpha")?);
    let alpha = NetDb::open_or_init(alpha).await?;
    let token = alpha.token().await?.context("alpha made the cluster")?;
    let beta = Config::local(dir.path().join("beta"), Name::new("beta")?);
    let beta = NetDb::open_or_join(beta, &token.text, &[alpha.local_addr()]).await?;

    // A caller on alpha follows the instances of `web`, starting with the existing ones.
    let registry = alpha.attach("production").await?.table("services", Lifetime::Owner)?;
    let watch = registry.watch_prefix("web/").await?;
    let mut list = List { watch, instances: BTreeMap::new() };

    // Two instances start on beta, each with a key of its own and its address as the value.
    let here = beta.attach("production").await?.table("services", Lifetime::Owner)?;
    here.create("web/1", "10.0.0.2:8080").await?;
    here.create("web/2", "10.0.0.2:8081").await?;
    list.follow_until(2).await?;

    // One instance stops and removes itself.
    here.delete("web/1").await?;
    list.follow_until(1).await?;

    // The host fails: dropping the last handle stops the node without notifying its peers.
    drop((here, beta));
    list.follow_until(0).await?;

    alpha.stop(Farewell::ShuttingDown).await?;
    Ok(())
}

/// The instances that a caller knows, with their addresses.
struct List {
    watch: Watch,
    instances: BTreeMap<String, String>,
}

impl List {
    async fn follow_until(&mut self, count: usize) -> Result<()> {
        while self.instances.len() != count {
            let event = self.watch.next().await.context("the node was stopped")?;
            match event.kind {
                EventKind::Created { new } | EventKind::Updated { new, .. } => {
                    self.instances.insert(text(new.key()), text(new.value()));
                }
                EventKind::Deleted { old, reason } => {
                    println!("{} is gone: {reason:?}", text(old.key()));
                    self.instances.remove(&text(old.key()));
                }
                EventKind::SnapshotEnd => {}
            }
        }
        println!("alpha calls {:?}", self.instances);
        Ok(())
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
