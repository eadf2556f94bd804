//! Configuration for a fleet: set on any node, stored by all of them, still there after a restart.
//!
//! Settings are rows of a `Cluster` table. Any node may change any of them; a write is acknowledged
//! once it is on disk; if two nodes change one at the same moment, all nodes end up with the same
//! value.
//!
//! Run it with `cargo run -p netdb-embedded --example config_distribution`.

use anyhow::{Context, Result, bail};
use netdb::{Config, EventKind, Farewell, Lifetime, Name, NetDb, RowError, Table};

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let north = Config::local(dir.path().join("north"), Name::new("north")?);
    let first = NetDb::open_or_init(north).await?;
    let token = first.token().await?.context("it made the cluster")?.text;
    let peers = [first.local_addr()];
    let south = Config::local(dir.path().join("south"), Name::new("south")?);
    let second = NetDb::open_or_join(south.clone(), &token, &peers).await?;

    let here = first.attach("fleet").await?.table("settings", Lifetime::Cluster)?;
    let there = second.attach("fleet").await?;
    there.wait_synced().await?;
    let there = there.table("settings", Lifetime::Cluster)?;

    // `create` fails if the setting exists, so that nothing is overwritten by mistake.
    here.create("log/level", "info").await?;
    match here.create("log/level", "debug").await {
        Err(RowError::Exists) => println!("log/level is set already"),
        other => println!("unexpected: {other:?}"),
    }

    // Every node applies the settings it sees, and may change them in turn.
    apply(&there, "info").await?;
    there.update("log/level", "warn").await?;
    apply(&here, "warn").await?;

    // After a restart, a node has the settings immediately, before it has contacted any other.
    drop(there);
    second.stop(Farewell::Restarting).await?;
    let second = NetDb::open_or_join(south, &token, &peers).await?;
    let there = second.ensure_attached("fleet").await?.table("settings", Lifetime::Cluster)?;
    let level = there.get_one("log/level").await?.context("it was set")?;
    println!("after the restart: log/level = {}", String::from_utf8_lossy(level.value()));

    second.stop(Farewell::ShuttingDown).await?;
    first.stop(Farewell::ShuttingDown).await?;
    Ok(())
}

/// Watches the settings until the level is as expected. A watch begins with the existing rows, so
/// earlier changes are not missed.
async fn apply(settings: &Table, expected: &str) -> Result<()> {
    let mut watch = settings.watch_prefix("log/").await?;
    while let Some(event) = watch.next().await {
        if let EventKind::Created { new } | EventKind::Updated { new, .. } = event.kind {
            let level = String::from_utf8_lossy(new.value());
            println!("log/level is {level} now");
            if level == expected {
                return Ok(());
            }
        }
    }
    bail!("the node was stopped")
}
