//! Endpoints of sandboxes that have ended: withdrawn at once, as if they had been detached.
//!
//! A sandbox is a network namespace. Another namespace at the same path later is another sandbox, and left alone.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::Path,
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;
use netdb::{Lifetime, Name, Stopped};
use netnode_plan::{
    host::{
        links::{HOST, Mark},
        planner::{Local, Locals},
    },
    records::{EndpointId, NetworkId, PEER_KEY, PEERS},
};
use tokio::{
    sync::{Mutex, broadcast},
    task,
    time::{sleep, timeout},
};

use super::{DetachError, Endpoints, StartError, own_rows::Unpublished, resolv_conf::put_back};
use crate::{
    kernel::{Ends, Namespace, Sandboxes},
    planning::{Removed, store::Store},
};

/// Period of looks whether sandboxes are still there, without a notice.
const PERIOD: Duration = Duration::from_secs(1);
/// Least pause between two looks: on some hosts mounts and processes come and go all the time.
const PAUSE: Duration = Duration::from_millis(50);
/// Ended endpoints that are remembered, so that detaching them afterwards is no error.
const MAX_ENDED: usize = 1024;

/// Open handles on the sandboxes of this host, and recently ended endpoints. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct SandboxHandles {
    pub(super) sandboxes: Sandboxes,
    /// Held while ended sandboxes are withdrawn. Counts the withdrawals.
    ending: Arc<Mutex<u64>>,
    /// Recently ended endpoints, the oldest first.
    ended: Arc<Mutex<VecDeque<(NetworkId, Name)>>>,
    /// Tells of each as it ends. A listener that is [`MAX_ENDED`] behind misses the oldest.
    told: broadcast::Sender<(NetworkId, Name)>,
    pub(super) unpublished: Unpublished,
}

impl SandboxHandles {
    /// Opens the sandboxes from before the start that are still there.
    pub(super) async fn again(locals: Arc<Locals>) -> Result<Self, StartError> {
        let sandboxes = Sandboxes::new()?;
        let held = sandboxes.clone();
        task::spawn_blocking(move || hold_again(&held, &locals)).await.map_err(|_| Stopped)?;
        let (ending, ended, unpublished) = Default::default();
        Ok(Self { sandboxes, ending, ended, told: broadcast::Sender::new(MAX_ENDED), unpublished })
    }
}

impl Endpoints {
    /// Sandboxes that were in use when netnode last ran, and their paths. Their resolver files are restored: nobody
    /// answers there any more.
    pub(crate) async fn left_behind(
        state_dir: &Path,
    ) -> Result<(Sandboxes, BTreeSet<String>), StartError> {
        let (locals, _) = Store::new(state_dir, Duration::ZERO).load()?;
        for file in locals.values().filter_map(|local| local.resolv_conf.as_ref()) {
            if let Err(error) = put_back(file).await {
                tracing::warn!("failed to restore the original resolv.conf file: {error}");
            }
        }
        let paths = locals.values().map(|local| local.netns.clone()).collect();
        Ok((SandboxHandles::again(Arc::new(locals)).await?.sandboxes, paths))
    }

    /// The networks and names of the endpoints that go with their sandboxes from now on.
    pub(crate) fn ends(&self) -> broadcast::Receiver<(NetworkId, Name)> {
        self.held.told.subscribe()
    }

    /// Withdraws endpoints of ended sandboxes, until the node stops.
    pub(super) async fn follow_sandboxes(self) {
        let mut ends = Ends::new(&self.held.sandboxes);
        while !self.commands.is_closed() {
            self.let_go_of_ended().await;
            let Ok(told) = &mut ends else {
                sleep(PERIOD).await;
                continue;
            };
            match timeout(PERIOD, told.next()).await {
                Ok(Ok(())) => sleep(PAUSE).await,
                Ok(Err(error)) => ends = Err(error),
                Err(_) => {}
            }
        }
    }

    /// Withdraws the endpoints of all sandboxes that have ended, and releases the sandboxes that are not needed any more.
    pub(super) async fn let_go_of_ended(&self) {
        if self.held.sandboxes.is_empty() && self.locals().is_empty() {
            return;
        }
        // Without the lock: this looks at every sandbox, and an attach would wait for it.
        let Ok(there) = self.sandboxes_there(None).await else { return };
        self.withdraw_ended(|local| !there.contains(&local.netns)).await;
        let mut kept = None;
        self.held.sandboxes.release(|sandbox| {
            let kept: &mut BTreeSet<String> = kept.get_or_insert_with(|| {
                let shown = self.shown.borrow().clone();
                // Remaining links can only be removed while the namespace is held.
                let left = shown.left.iter().filter(|left| there.contains(*left));
                left.chain(shown.locals.values().map(|local| &local.netns)).cloned().collect()
            });
            kept.contains(sandbox)
        });
    }

    /// Looks at the sandboxes of these endpoints, and withdraws all endpoints of those that have ended. When this returns,
    /// their names, ports and addresses are free. Returns the number of withdrawals so far, by whichever task.
    pub(super) async fn withdraw_ended(&self, is_suspect: impl Fn(&Local) -> bool) -> u64 {
        // An attach waits here for a withdrawal that began before it.
        let mut count = self.held.ending.lock().await;
        // Read before the look: endpoints that are attached meanwhile must not be judged by it.
        let locals = self.locals();
        let suspects = locals.values().filter(|local| local.netns != HOST && is_suspect(local));
        let suspects: BTreeSet<String> = suspects.map(|local| local.netns.clone()).collect();
        if suspects.is_empty() {
            return *count;
        }
        let Ok(there) = self.sandboxes_there(Some(suspects.clone())).await else { return *count };
        let gone = &suspects - &there;
        let ended = locals.filtered(|_, local| gone.contains(&local.netns));
        if ended.is_empty() {
            return *count;
        }
        if let Err(error) = self.let_go(&ended).await {
            tracing::warn!(
                "failed to remove endpoints whose network namespaces no longer exist: {error}"
            );
        }
        // Their paths may be wanted for new sandboxes.
        let locals = self.locals();
        let is_used = |path: &str| locals.values().any(|local| local.netns == path);
        self.held.sandboxes.release(|path| !gone.contains(path) || is_used(path));
        *count += 1;
        *count
    }

    /// The sandboxes that still exist, of `only` these or of all.
    pub(super) async fn sandboxes_there(
        &self,
        only: Option<BTreeSet<String>>,
    ) -> Result<BTreeSet<String>, Stopped> {
        let sandboxes = self.held.sandboxes.clone();
        let look =
            move || sandboxes.look(|path| only.as_ref().is_none_or(|only| only.contains(path)));
        let there = task::spawn_blocking(look).await.map_err(|_| Stopped)?;
        Ok(there.into_iter().chain([HOST.to_owned()]).collect())
    }

    async fn let_go(&self, ended: &Locals) -> Result<(), DetachError> {
        // A namespace without a path may still have processes: our links in it are removed first.
        let _held: Vec<_> =
            ended.values().map(|local| self.held.sandboxes.keep(&local.netns)).collect();
        let mut left = Vec::new();
        let withdrawn = self.withdraw_all(ended, &mut left).await;
        if *self.ready.borrow() {
            self.followed().await;
        }
        self.give_back(left).await?;
        let networks: BTreeSet<NetworkId> = ended.values().map(|local| local.network).collect();
        for network in networks.into_iter().filter(|on| !self.is_own(*on) && !self.is_used(*on)) {
            self.scopes.leave_later(network);
        }
        withdrawn
    }

    /// Deletes all rows first, so that other nodes stop sending there. Notes addresses that nothing has any more, also of
    /// those that went before an error.
    async fn withdraw_all(
        &self,
        ended: &Locals,
        all_left: &mut Vec<(NetworkId, IpNet)>,
    ) -> Result<(), DetachError> {
        let _changing = self.changing.write().await;
        for (id, local) in ended {
            if let Some(scope) = self.scopes.get(local.network).await? {
                // Rows that stay are found by the next comparison.
                let _ = self.unpublish(&scope, *id).await;
            }
        }
        for (id, local) in ended {
            self.put_file_back(*id).await;
            let Some(Removed { left, .. }) = self.forget_ended(*id).await? else { continue };
            all_left.extend(left);
            let (name, sandbox) = (&local.name, &local.netns);
            tracing::info!(%name, endpoint = %id, sandbox, "removed an endpoint because its network namespace no \
                 longer exists");
            let mut ended = self.held.ended.lock().await;
            if ended.len() == MAX_ENDED {
                ended.pop_front();
            }
            ended.push_back((local.network, name.clone()));
            // Nobody may listen.
            let _ = self.held.told.send((local.network, name.clone()));
        }
        let networks: BTreeSet<NetworkId> = ended.values().map(|local| local.network).collect();
        for network in networks.into_iter().filter(|network| !self.is_used(*network)) {
            if let Some(scope) = self.scopes.get(network).await? {
                let _ = scope.table(PEERS, Lifetime::Owner)?.delete(PEER_KEY).await;
            }
        }
        Ok(())
    }

    /// Whether an endpoint of this name has ended with its sandbox: detaching it then is no error.
    pub(super) async fn has_ended(&self, network: NetworkId, name: &Name) -> bool {
        // Waits for a withdrawal in progress.
        let _ending = self.held.ending.lock().await;
        let mut ended = self.held.ended.lock().await;
        let found = ended.iter().position(|(on, called)| *on == network && called == name);
        found.and_then(|place| ended.remove(place)).is_some()
    }
}

/// Their paths may lead to other namespaces by now, or nowhere.
fn hold_again(sandboxes: &Sandboxes, locals: &Locals) {
    let mut all: BTreeMap<&str, Vec<(EndpointId, &Local)>> = BTreeMap::new();
    for (id, local) in locals.iter().filter(|(_, local)| local.netns != HOST) {
        all.entry(&local.netns).or_default().push((*id, local));
    }
    for (path, plugged) in all {
        let Ok(there) = Namespace::open(path) else { continue };
        if !there.is_hosts() && is_same(&there, &plugged) {
            // A namespace that is held under another name is released here.
            let _ = sandboxes.hold(path, there);
        }
    }
}

/// Whether a namespace is the one from before the start: by its identity, or, where the kernel or an older netnode has
/// told none, by a link of ours in it.
fn is_same(there: &Namespace, plugged: &[(EndpointId, &Local)]) -> bool {
    let identity = there.identity();
    if identity.is_some() && plugged.iter().any(|(_, local)| local.namespace == identity) {
        return true;
    }
    let marked = there.marked_links().unwrap_or_default();
    let of = |(id, local): &(EndpointId, &Local)| Mark::endpoint(local.network, *id);
    plugged.iter().any(|one| marked.iter().any(|link| link.mark == of(one)))
}
