//! Applies each sandbox's egress rules to its DNS server, and adds resolved addresses to the kernel's sets.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use netnode_dns::{Access, Policy};
use netnode_kernel::{DomainSets, supports};
use netnode_plan::{
    access::{Target, Workload},
    host::{
        firewall::{Capability, domain_set},
        planner::Locals,
    },
    records::Family,
    tables::catalog::Catalog,
};
use netnode_runtime::{lock, tasks::spawn_blocking};
use tokio::{
    sync::{Mutex as AsyncMutex, watch},
    time::sleep,
};

/// Delay before retrying to add resolved addresses to an nftables set that doesn't exist yet. The reconciler creates
/// the set shortly after an egress rule is added or the ruleset is flushed.
const SET_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The external names that each local sandbox may resolve.
#[derive(Debug, Default)]
pub(super) struct Policies {
    sandboxes: Mutex<BTreeMap<String, watch::Sender<Access>>>,
    sets: Arc<AsyncMutex<DomainSets>>,
}

/// The egress rules of one restricted sandbox.
#[derive(Debug)]
struct SandboxPolicy {
    path: String,
    workload: Workload,
    sets: Arc<AsyncMutex<DomainSets>>,
    /// Taken before the shared `sets` lock, so that each sandbox has at most one update queued for that lock. A sandbox
    /// with many DNS queries then can't delay the other sandboxes.
    turn: AsyncMutex<()>,
}

impl Policies {
    /// Recomputes which external names the sandboxes in `paths` may resolve, from their endpoints in `locals`. Returns
    /// the sandboxes for which the result of [`Self::limits_names`] has changed.
    pub(super) fn update(
        &self,
        paths: &BTreeSet<String>,
        locals: &Locals,
        catalog: &Catalog,
    ) -> BTreeSet<String> {
        let mut workloads: BTreeMap<&String, Workload> = BTreeMap::new();
        for local in locals.values() {
            workloads.entry(&local.netns).or_default().add_rules_of(&local.workload(catalog));
        }
        let (mut sandboxes, mut changed) = (lock(&self.sandboxes), BTreeSet::new());
        for path in paths {
            let access = match workloads.remove(path) {
                None => {
                    sandboxes.remove(path);
                    continue;
                }
                Some(Workload { is_pending: true, .. }) => Access::Pending,
                Some(Workload { egress: None, .. }) => Access::Open,
                Some(workload) => Access::Restricted(Arc::new(SandboxPolicy {
                    path: path.clone(),
                    workload,
                    sets: Arc::clone(&self.sets),
                    turn: AsyncMutex::default(),
                })),
            };
            let is_limited = limits_names(&access);
            let before = sandboxes.entry(path.clone()).or_default().send_replace(access);
            changed.extend((limits_names(&before) != is_limited).then(|| path.clone()));
        }
        changed
    }

    /// Subscribes to the rules that say which external names a sandbox may resolve. An unknown sandbox yields
    /// `Access::Pending`, which means that its rules are not known yet.
    pub(super) fn subscribe(&self, path: &str) -> watch::Receiver<Access> {
        lock(&self.sandboxes)
            .get(path)
            .map_or_else(|| watch::channel(Access::Pending).1, watch::Sender::subscribe)
    }

    /// Whether a sandbox is denied any external names.
    pub(super) fn limits_names(&self, path: &str) -> bool {
        lock(&self.sandboxes).get(path).is_some_and(|access| limits_names(&access.borrow()))
    }
}

fn limits_names(access: &Access) -> bool {
    match access {
        Access::Open => false,
        Access::Pending => true,
        // Test the DNS root (the empty name), which is allowed only if a rule allows every name.
        Access::Restricted(policy) => !policy.may_resolve(""),
    }
}

impl Policy for SandboxPolicy {
    fn may_resolve(&self, name: &str) -> bool {
        self.workload.may_resolve(name)
    }

    fn admit<'a>(
        &'a self,
        name: &'a str,
        addresses: &'a [IpAddr],
        ttl_s: u32,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            for (set, addresses) in self.by_set(name, addresses) {
                self.add(set, addresses, Duration::from_secs(ttl_s.into())).await?;
            }
            Ok(())
        })
    }
}

impl SandboxPolicy {
    /// Groups the addresses that `name` resolved to by the nftables set that they must be added to. Every egress rule
    /// whose domain matches `name` gets them.
    fn by_set(&self, name: &str, addresses: &[IpAddr]) -> BTreeMap<String, Vec<IpAddr>> {
        let mut sets: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for rule in self.workload.egress.iter().flat_map(|rules| &rules.valid) {
            if let Target::Domain(domain) = &rule.peer
                && domain.matches(name)
            {
                for address in addresses {
                    let set = domain_set(&self.path, domain, Family::of(*address));
                    sets.entry(set).or_default().push(*address);
                }
            }
        }
        sets
    }

    /// Adds addresses to a set, and retries until the caller's deadline while the set is missing or changing.
    async fn add(&self, set: String, addresses: Vec<IpAddr>, ttl: Duration) -> io::Result<()> {
        use io::ErrorKind::{AlreadyExists, Interrupted, NotFound};
        let _turn = self.turn.lock().await;
        loop {
            let mut sets = Arc::clone(&self.sets).lock_owned().await;
            let (name, addresses) = (set.clone(), addresses.clone());
            let added = spawn_blocking(move || sets.admit(&name, &addresses, ttl)).await?;
            let Err(error) = added else { return Ok(()) };
            if !spawn_blocking(|| supports(Capability::Domains)).await? {
                // This kernel doesn't support the nftables sets for domain rules, so stop retrying. Report success,
                // because a different rule may still allow these addresses.
                return Ok(());
            }
            tracing::debug!(set, %error, "failed to allow the addresses of a domain");
            if !matches!(error.kind(), NotFound | AlreadyExists | Interrupted) {
                return Err(error);
            }
            sleep(SET_RETRY_DELAY).await;
        }
    }
}
