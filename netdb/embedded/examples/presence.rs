//! Presence: tracks which members are online, what they are doing, and whether a missing member is restarting
//! or has left.
//!
//! Each node keeps one row about itself in an `Owner` table. The row of a restarting node stays in
//! view; if it is the same afterwards, watchers see no change.
//!
//! Run it with `cargo run -p netdb-embedded --example presence`.

use anyhow::{Context, Result};
use netdb::{Config, EventKind, Farewell, Lifetime, Name, NetDb, Network, Watch};

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let anna = Config::local(dir.path().join("anna"), Name::new("anna")?);
    let anna = NetDb::open_or_init(anna).await?;
    let token = anna.token().await?.context("anna made the cluster")?.text;
    let peers = [anna.local_addr()];
    let ben = Config::local(dir.path().join("ben"), Name::new("ben")?);

    let room = anna.attach("room").await?;
    let mut watch = room.table("presence", Lifetime::Owner)?.watch().await?;
    say(&room, "anna", "reading").await?;

    let node = NetDb::open_or_join(ben.clone(), &token, &peers).await?;
    say(&node.attach("room").await?, "ben", "writing").await?;
    until(&mut watch, "ben is writing").await?;

    // Ben's application is upgraded and restarts. The attachment survives the restart. The rows must be
    // written again, because only the application knows which rows are still valid.
    node.stop(Farewell::Restarting).await?;
    let node = NetDb::open_or_join(ben, &token, &peers).await?;
    let here = node.ensure_attached("room").await?;
    say(&here, "ben", "writing").await?;
    here.mark_complete().await?;
    say(&here, "ben", "singing").await?;
    until(&mut watch, "ben is singing").await?;

    // Ben leaves. His row is removed, and every watcher learns that he left and did not fail.
    node.stop(Farewell::ShuttingDown).await?;
    until(&mut watch, "ben is gone").await?;

    anna.stop(Farewell::ShuttingDown).await?;
    Ok(())
}

async fn say(room: &Network, who: &str, what: &str) -> Result<()> {
    room.table("presence", Lifetime::Owner)?.upsert(who, what).await?;
    Ok(())
}

/// Prints the events that Anna sees until one is `expected`.
async fn until(watch: &mut Watch, expected: &str) -> Result<()> {
    loop {
        let event = watch.next().await.context("the node was stopped")?;
        let text = match &event.kind {
            EventKind::Created { new } | EventKind::Updated { new, .. } => {
                let what = String::from_utf8_lossy(new.value());
                format!("{} is {what}", String::from_utf8_lossy(new.key()))
            }
            EventKind::Deleted { old, .. } => {
                format!("{} is gone", String::from_utf8_lossy(old.key()))
            }
            EventKind::SnapshotEnd => continue,
        };
        println!("{text} (node {:?})", event.owner_state);
        if text == expected {
            return Ok(());
        }
    }
}
