//! Stores the addresses and host names that were passed to `netnode join`.
//!
//! An isolated host searches for its cluster at these contacts, so it reconnects automatically after an
//! address change if a DNS name points to the new address.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use netdb::{DEFAULT_PORT, NetDb, TOKEN_PREFIX, lookup_host};
use netnode_api::doctor::Cause;
use netnode_plan::wireguard::is_inside;
use netnode_runtime::{state_dir::StateEntry, tasks::spawn_blocking};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::{
    EXIT_USAGE, Failure,
    runtime::{
        fallbacks::Fallback,
        state_file::{Recovery, StateFile},
        tasks,
    },
};

const LOAD: Fallback = Fallback::note(
    Cause::Disk,
    "load the addresses saved by `netnode join`",
    "netnode uses only the last known addresses of the other hosts",
);

/// Maximum number of stored contacts. The most recent contacts are kept.
const MAX_CONTACTS: usize = 8;
/// Maximum length of a contact in bytes, enough for a DNS name and a port.
const MAX_CONTACT_LENGTH: usize = 260;

/// An address argument of `netnode join`, and the socket addresses that it resolves to.
pub(crate) type ResolvedPeer = (String, Vec<SocketAddr>);

#[derive(Debug, Default, Serialize, Deserialize)]
struct ContactsFile {
    peers: Vec<String>,
}

/// A cloneable handle to the stored join addresses.
#[derive(Clone, Debug)]
pub(crate) struct Contacts {
    state_dir: PathBuf,
    peers: Arc<Mutex<Vec<String>>>,
}

impl Contacts {
    /// Loads the stored `netnode join` addresses, and tries to reach the cluster at them every `period` while this node
    /// is isolated.
    pub(crate) fn start(db: &NetDb, state_dir: &Path, period: Duration) -> Self {
        let peers = load(state_dir);
        let contacts = Self { state_dir: state_dir.to_owned(), peers: Arc::new(Mutex::new(peers)) };
        tasks::periodic(
            "the search for other hosts",
            period,
            (contacts.clone(), db.clone()),
            |(contacts, db)| Box::pin(contacts.search_if_isolated(db)),
        );
        contacts
    }

    /// Adds `latest` to the known join addresses, and writes the whole list to disk.
    pub(crate) async fn remember(&self, mut latest: Vec<String>) -> io::Result<()> {
        let mut peers = self.peers.lock().await;
        peers.retain(|old| !latest.contains(old));
        latest.append(&mut peers);
        *peers = limit_contacts(latest);
        let (state_dir, all) = (self.state_dir.clone(), peers.clone());
        spawn_blocking(move || store(&state_dir, all)).await?
    }

    async fn search_if_isolated(&self, db: &NetDb) -> Option<()> {
        let node = db.info().await.ok()?.node;
        // Don't search for the cluster at the stored join addresses if this host uses WireGuard. In that case, the
        // WireGuard component resolves them and uses them as peer endpoints.
        if node.isolated && !is_inside(node.member.addr.ip()) {
            let peers = self.peers.lock().await.clone();
            let (resolved, _) = resolve_all(&peers).await.unwrap_or_default();
            for address in resolved.into_iter().flat_map(|(_, addresses)| addresses) {
                db.search(address).await.ok()?;
            }
        }
        Some(())
    }
}

/// Reads the stored contacts. If the file is unreadable, reports the error and returns no contacts.
pub(crate) fn load(state_dir: &Path) -> Vec<String> {
    let file = StateFile::new(state_dir, StateEntry::Contacts, Recovery::Rebuild);
    let ContactsFile { peers } = LOAD.check(file.load()).unwrap_or_default();
    peers
}

/// Replaces the stored contacts.
pub(crate) fn store(state_dir: &Path, peers: Vec<String>) -> io::Result<()> {
    StateFile::new(state_dir, StateEntry::Contacts, Recovery::Rebuild)
        .save(&ContactsFile { peers: limit_contacts(peers) })
        .map_err(io::Error::other)
}

fn limit_contacts(peers: Vec<String>) -> Vec<String> {
    peers.into_iter().filter(|peer| peer.len() <= MAX_CONTACT_LENGTH).take(MAX_CONTACTS).collect()
}

/// Resolves `peers`, with a warning for each name that has no address. Fails if no name resolves.
pub(crate) async fn resolve_all(
    peers: &[String],
) -> Result<(Vec<ResolvedPeer>, Vec<String>), Failure> {
    reject_tokens(peers)?;
    let (mut resolved, mut failures) = (Vec::new(), Vec::new());
    for peer in peers {
        let addresses = resolve(peer).await;
        resolved
            .push((peer.clone(), addresses.map_err(|it| failures.push(it)).unwrap_or_default()));
    }
    if failures.len() == peers.len() && !failures.is_empty() {
        return Err(failures.swap_remove(0));
    }
    Ok((resolved, failures.into_iter().map(|failure| failure.message).collect()))
}

/// Rejects a join token that was passed as an address, because resolving it would leak it to a DNS server.
pub(crate) fn reject_tokens(peers: &[String]) -> Result<(), Failure> {
    if peers.iter().any(|peer| peer.contains(TOKEN_PREFIX)) {
        let failure = Failure::new(
            "expected an address but found a join token; run `netnode join ADDRESS`, and enter the token when asked",
        );
        return Err(Failure { code: EXIT_USAGE, ..failure });
    }
    Ok(())
}

/// Resolves a host name or IP address with an optional port.
async fn resolve(text: &str) -> Result<Vec<SocketAddr>, Failure> {
    let numbered =
        text.parse().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, DEFAULT_PORT)));
    if let Ok(address) = numbered {
        return Ok(vec![address]);
    }
    let named = if text.contains(':') { text.to_owned() } else { format!("{text}:{DEFAULT_PORT}") };
    let failed = |error: &dyn std::fmt::Display| {
        Failure::new(format!("failed to resolve {text}: {error}"))
            .with_hint("specify an IP address or host name with an optional port, for example 10.0.0.1 or host-1:7940")
    };
    // A well-formed name may exist later, or the resolver may not be reachable yet.
    let unresolved =
        |error: io::Error| failed(&error).transient(error.kind() != io::ErrorKind::InvalidInput);
    let found = lookup_host(&named).await.map_err(unresolved)?;
    if found.is_empty() {
        Err(failed(&"no addresses were found").transient(true))
    } else {
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn addresses_resolve_with_the_default_port() {
        assert_eq!(
            resolve("10.0.0.1").await.unwrap(),
            [SocketAddr::from(([10, 0, 0, 1], DEFAULT_PORT))]
        );
        assert_eq!(resolve("[::1]:5").await.unwrap(), ["[::1]:5".parse().unwrap()]);
        let failure = resolve("10.0.0.1:99999").await.unwrap_err();
        assert!(failure.message.contains("10.0.0.1:99999") && failure.hint.is_some());
    }
}
