//! Collects the queries that egress rules deny and, while a network is in policy learning mode, the addresses that
//! containers resolve.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use netnode_dns::Observer;
use netnode_runtime::lock;
use tokio::{sync::Notify, time::Instant};

/// The text before and after the random part of the names that `doctor` looks up from containers. The domain is reserved
/// for examples (RFC 2606), and a local resolver has to ask upstream for it.
pub(crate) const PROBE_NAME: (&str, &str) = ("doctor-", ".example.com");
/// Maximum number of denied queries that wait to be recorded. Further queries are only counted in the metrics.
const MAX_DENIED: usize = 1024;
/// Limits on the recorded lookups: names per sandbox, and addresses per name. At the limit, the least recently resolved
/// name or the oldest address is dropped.
const MAX_NAMES: usize = 512;
const MAX_ADDRESSES: usize = 64;

/// The recent addresses of each name.
pub(crate) type Resolved = BTreeMap<String, VecDeque<IpAddr>>;

/// The denied queries and resolved names that the DNS servers of all local sandboxes have recorded.
#[derive(Debug, Default)]
pub(crate) struct Lookups {
    /// The sandbox and name of each denied query.
    denied: Mutex<Vec<(String, String)>>,
    has_denied: Notify,
    /// Whether resolved names are recorded. The flag applies to all sandboxes, because a new container resolves names
    /// before netnode knows that its network is in learning mode.
    is_recording: AtomicBool,
    resolved: Mutex<BTreeMap<String, Names>>,
}

type Names = BTreeMap<String, (Instant, VecDeque<IpAddr>)>;

/// Records the denied queries and resolved names of one sandbox's DNS server in [`Lookups`].
#[derive(Debug)]
pub(super) struct SandboxObserver {
    pub(super) lookups: Arc<Lookups>,
    pub(super) sandbox: String,
}

impl Lookups {
    /// Waits for denied queries, and returns them with their sandboxes. Cancel-safe.
    pub(crate) async fn denied(&self) -> Vec<(String, String)> {
        self.has_denied.notified().await;
        mem::take(&mut lock(&self.denied))
    }

    pub(crate) fn set_recording(&self, is_recording: bool) {
        self.is_recording.store(is_recording, Ordering::Relaxed);
    }

    pub(crate) fn resolved(&self, sandbox: &str) -> Resolved {
        let all = lock(&self.resolved);
        let names = all.get(sandbox).into_iter().flatten();
        names.map(|(name, (_, addresses))| (name.clone(), addresses.clone())).collect()
    }

    /// Forgets the names of all sandboxes for which `is_kept` returns false.
    pub(crate) fn retain(&self, is_kept: impl Fn(&str) -> bool) {
        lock(&self.resolved).retain(|sandbox, _| is_kept(sandbox));
    }
}

impl Observer for SandboxObserver {
    fn denied(&self, name: String) {
        let mut denied = lock(&self.lookups.denied);
        if denied.len() < MAX_DENIED {
            denied.push((self.sandbox.clone(), name));
        }
        self.lookups.has_denied.notify_one();
    }

    fn wants_answers(&self) -> bool {
        self.lookups.is_recording.load(Ordering::Relaxed)
    }

    fn resolved(&self, name: String, addresses: &[IpAddr]) {
        if name.starts_with(PROBE_NAME.0) && name.ends_with(PROBE_NAME.1) {
            return;
        }
        let (mut all, now) = (lock(&self.lookups.resolved), Instant::now());
        let names = all.entry(self.sandbox.clone()).or_default();
        let (at, known) = names.entry(name).or_insert((now, VecDeque::new()));
        *at = now;
        known.retain(|it| !addresses.contains(it));
        known.extend(addresses);
        known.drain(..known.len().saturating_sub(MAX_ADDRESSES));
        if names.len() > MAX_NAMES {
            let oldest = names.iter().min_by_key(|(_, (at, _))| *at).map(|(name, _)| name.clone());
            names.remove(&oldest.unwrap_or_default());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_that_doctor_looks_up_are_not_learned() {
        let observer = SandboxObserver { lookups: Arc::default(), sandbox: "box".into() };
        for name in ["doctor-e54ce2bb.example.com", "pay.example.com"] {
            observer.resolved(name.into(), &[[192, 0, 2, 1].into()]);
        }
        assert!(observer.lookups.resolved("box").keys().eq(["pay.example.com"]));
    }

    #[tokio::test]
    async fn stored_denied_queries_and_resolved_names_and_addresses_are_bounded() {
        let observer = SandboxObserver { lookups: Arc::default(), sandbox: "box".into() };
        let addresses: Vec<IpAddr> = (0..=255).map(|last| [192, 0, 2, last].into()).collect();
        for number in 0..=MAX_DENIED {
            observer.denied(number.to_string());
            observer.resolved(number.to_string(), &addresses);
        }
        let resolved = observer.lookups.resolved("box");
        assert_eq!(
            (observer.lookups.denied().await.len(), resolved.len()),
            (MAX_DENIED, MAX_NAMES)
        );
        assert_eq!(resolved[&MAX_DENIED.to_string()].len(), MAX_ADDRESSES);
    }
}
