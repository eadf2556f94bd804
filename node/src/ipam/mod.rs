//! Allocates addresses, subnets and VNIs without a quorum.
//!
//! This is the I/O shell of [`netnode_plan::numbers::allocator`], which makes all decisions. The allocator
//! treats each subnet or pool as a *space* of numbers, and divides the space into ranges that nodes own.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `task` | the task that runs the allocator |
//! | `effects` | row writes and requests to other nodes, in the background |
//! | `census` | usage statistics collected from all nodes |
//! | `transfer` | reclaiming ranges, and handing them over before leaving |
//! | `lost` | nodes that are permanently down |
//! | `replace` | taking over the old ranges of a reinstalled host |
//! | `space_name` | display names of spaces |

mod census;
mod effects;
mod lost;
pub(crate) mod replace;
mod space_name;
mod task;
mod transfer;

use std::{collections::BTreeSet, fmt, time::Duration};

use netdb::{ClusterId, NetDb, NodeId, Stopped};
pub(crate) use netnode_plan::numbers::allocator::{Role, Source, Takeover};
use netnode_plan::numbers::{
    ring::{Config, Refusal, Requested, Ring, Space},
    spaces::SpaceId,
};
pub(crate) use space_name::SpaceName;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::timeout,
};

pub(crate) use census::Census;
use lost::LostNodes;
use task::{AllocatorStatus, Command, Task};

use crate::runtime::{tasks, watchdog::Heartbeat};
pub(crate) use transfer::{Handover, ReclaimError};

use crate::cluster::StartError;

/// Capacity of the command queue. Senders wait when it is full.
const MAX_COMMANDS: usize = 64;
/// How long to wait for a new allocation space to be persisted.
const CREATE_SPACE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an allocation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AllocateError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The subnet or pool is not open on this node.
    #[error("this host has not received the pool from the cluster yet")]
    UnknownSpace,
    /// The subnet or pool was closed while the request was pending.
    #[error("the network was removed during the request")]
    Removed,
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// A handle to the allocator task, which stops when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Ipam {
    db: NetDb,
    commands: mpsc::Sender<Command>,
    /// Nodes that are permanently down.
    lost: watch::Receiver<LostNodes>,
    status: watch::Receiver<AllocatorStatus>,
}

impl Ipam {
    /// Spawns the allocator task.
    pub(crate) async fn start(db: &NetDb, config: Config) -> Result<Self, StartError> {
        let (commands, queue) = mpsc::channel(MAX_COMMANDS);
        let lost = lost::follow(db).await?;
        let (status_sender, status) = watch::channel(AllocatorStatus::default());
        let task = Task::open(db.clone(), config, queue, lost.clone(), status_sender).await?;
        tasks::essential("the allocator", task.run(Heartbeat::register("the allocator")));
        let ipam = Self { db: db.clone(), commands, lost, status };
        census::serve(&ipam).await?;
        Ok(ipam)
    }

    /// Waits until this node can allocate, which is once it is in sync, or three seconds after startup.
    pub(crate) async fn wait_allocating(&self) {
        // An error means that the node has stopped, which the next request reports.
        let _ = self.status.clone().wait_for(|status| status.is_allocating).await;
    }

    /// Whether this node is in sync with enough of the cluster to change the ownership of ranges.
    pub(crate) fn is_trusted(&self) -> bool {
        self.status.borrow().is_trusted
    }

    /// Waits until this node is in sync with the cluster and uses at least one address (or other number) from a range
    /// that another node owns.
    pub(crate) async fn wait_borrowing(&self) -> Result<(), Stopped> {
        let mut status = self.status.clone();
        status.wait_for(|is| is.is_trusted && is.borrows).await.map(drop).map_err(|_| Stopped)
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.db.cluster()
    }

    /// Opens an allocation space (a subnet or pool) on this node. `name` identifies the space in messages.
    pub(crate) async fn open(
        &self,
        id: SpaceId,
        name: &impl fmt::Display,
        space: Space,
        role: Role,
    ) -> Result<(), Stopped> {
        let name = name.to_string();
        self.send(move |task| _ = task.allocator.open(task.now(), id, name, space, role)).await
    }

    /// Creates an allocation space (the numbers of a subnet or pool), and waits until its initial owner is saved to
    /// disk. Even after a crash, a record then never refers to a space that no node owns.
    pub(crate) async fn create_space(
        &self,
        id: SpaceId,
        name: &impl fmt::Display,
        space: Space,
    ) -> Result<(), Stopped> {
        let (name, (created, on_disk)) = (name.to_string(), oneshot::channel());
        self.send(move |task| {
            // If the space is already open, dropping `created` ends the wait.
            if task.allocator.open(task.now(), id, name, space, Role::Creator) {
                task.pending_creations.insert(id, created);
            }
        })
        .await?;
        // Ignore the result. The channel closes without a message if the space was closed in the meantime, or was
        // already open.
        let _ = timeout(CREATE_SPACE_TIMEOUT, on_disk).await;
        Ok(())
    }

    /// Closes an allocation space on this node. With `erase`, also deletes the rows of its ranges.
    pub(crate) async fn close(&self, id: SpaceId, erase: bool) -> Result<(), Stopped> {
        self.send(move |task| {
            task.pending_creations.remove(&id);
            task.allocator.close(id, erase);
        })
        .await
    }

    /// Allocates an address, subnet or VNI, and returns its number in the space. It stays reserved for the
    /// caller until a replicated row marks it as in use.
    pub(crate) async fn allocate(
        &self,
        id: SpaceId,
        wanted: Requested,
    ) -> Result<u128, AllocateError> {
        self.allocate_with(id, move |_| wanted).await
    }

    /// Allocates `previous` if it is free on this node, and otherwise any number.
    pub(crate) async fn allocate_preferring(
        &self,
        id: SpaceId,
        previous: u128,
    ) -> Result<u128, AllocateError> {
        self.allocate_with(id, move |ring| ring.request_for_previous(previous)).await
    }

    /// Allocates a number that this node has pinned, or any number if an endpoint already has it.
    pub(crate) async fn allocate_pin(&self, id: SpaceId, pin: u128) -> Result<u128, AllocateError> {
        let (reply, response) = oneshot::channel();
        self.send(move |task| {
            // Release the number if the caller was cancelled.
            if reply.send(task.allocator.claim_pin(task.now(), id, pin)) == Err(true) {
                task.allocator.release(task.now(), id, pin);
            }
        })
        .await?;
        if response.await.map_err(|_| Stopped)? {
            Ok(pin)
        } else {
            self.allocate(id, Requested::Any).await
        }
    }

    async fn allocate_with(
        &self,
        id: SpaceId,
        wanted: impl FnOnce(&Ring) -> Requested + Send + 'static,
    ) -> Result<u128, AllocateError> {
        let (reply, response) = oneshot::channel();
        self.send(move |task| {
            let wanted = task.allocator.ring(id).map_or(Requested::Any, wanted);
            if let Err(reply) = task.allocator.take(task.now(), id, wanted, reply) {
                // The caller may have been cancelled.
                let _ = reply.send(Err(AllocateError::UnknownSpace));
            }
        })
        .await?;
        // If the reply channel closes, either the node has stopped, or the subnet or pool was closed while the request
        // was pending.
        let gone =
            |_| if self.commands.is_closed() { Stopped.into() } else { AllocateError::Removed };
        response.await.map_err(gone)?
    }

    /// Whether [`Self::allocate`] may have to wait, because the host that owns the requested range is restarting or is
    /// suspected to have failed.
    pub(crate) async fn awaits_holder(
        &self,
        id: SpaceId,
        wanted: Requested,
    ) -> Result<bool, Stopped> {
        self.ask(move |task| task.allocator.ring(id).is_some_and(|ring| ring.awaits_holder(wanted)))
            .await
    }

    /// Returns the values of the numbers that are unused and in this node's ranges.
    pub(crate) async fn select_vacant<T: Ord + Send + 'static>(
        &self,
        numbers: Vec<((SpaceId, u128), T)>,
    ) -> Result<BTreeSet<T>, Stopped> {
        self.ask(move |task| {
            let is_vacant = |(id, n)| task.allocator.ring(id).is_some_and(|it| it.is_vacant(n));
            numbers.into_iter().filter(|it| is_vacant(it.0)).map(|it| it.1).collect()
        })
        .await
    }

    /// Marks numbers as in use on this node, after a restart or when an endpoint has moved here.
    pub(crate) async fn mark_in_use(&self, id: SpaceId, numbers: Vec<u128>) -> Result<(), Stopped> {
        self.send(move |task| task.allocator.keep(task.now(), id, numbers)).await
    }

    /// Restores the releases from before a restart, the oldest first, so that unused addresses are allocated first.
    pub(crate) async fn restore_released(
        &self,
        numbers: Vec<(SpaceId, u128)>,
    ) -> Result<(), Stopped> {
        self.send(move |task| task.allocator.restore_released(task.now(), numbers)).await
    }

    /// Keeps an explicitly requested number, such as a static address, reserved for this node even after it is
    /// released.
    pub(crate) async fn keep_fixed(&self, id: SpaceId, number: u128) -> Result<(), Stopped> {
        self.send(move |task| task.allocator.keep_fixed(task.now(), id, number)).await
    }

    /// Releases an allocation, which is quarantined before it is reused.
    pub(crate) async fn release(&self, id: SpaceId, number: u128) -> Result<(), Stopped> {
        self.send(move |task| task.allocator.release(task.now(), id, number)).await
    }

    /// Tells the allocator which node uses each of the given numbers (addresses, subnets or VNIs). `by` says where the
    /// information comes from, such as the endpoints or the services, and `None` means that the number is unused there.
    /// The cost depends only on the length of `changes`.
    pub(crate) async fn change_users(
        &self,
        id: SpaceId,
        by: Source,
        changes: Vec<(u128, Option<NodeId>)>,
    ) -> Result<(), Stopped> {
        self.send(move |task| task.allocator.change_users(task.now(), id, by, changes)).await
    }

    /// Runs a closure on the allocator task and returns its result.
    async fn ask<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut Task) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let (reply, response) = oneshot::channel();
        // The caller may have been cancelled.
        self.send(move |task| drop(reply.send(query(task)))).await?;
        response.await.map_err(|_| Stopped)
    }

    async fn send(&self, command: impl FnOnce(&mut Task) + Send + 'static) -> Result<(), Stopped> {
        self.commands.send(Box::new(command)).await.map_err(|_| Stopped)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use netdb::Name;
    use netnode_plan::{numbers::spaces::addresses, records::NetworkId};

    use super::*;

    async fn start(folder: &tempfile::TempDir) -> (NetDb, Ipam) {
        let node = netdb::Config::local(folder.path().join("state"), Name::new("one").unwrap());
        NetDb::init(&node).await.unwrap();
        let db = NetDb::open(node).await.unwrap();
        let ipam = Ipam::start(&db, Config::default()).await.unwrap();
        (db, ipam)
    }

    fn subnet(of: u8) -> (SpaceId, Space) {
        let subnet = netnode_plan::records::Subnet::of("10.9.0.0/29".parse().unwrap());
        (SpaceId::Subnet(NetworkId([of; 16]), 0), addresses(&subnet).unwrap())
    }

    #[tokio::test]
    async fn pending_allocation_fails_when_its_subnet_or_pool_is_closed() {
        let folder = tempfile::tempdir().unwrap();
        let (db, ipam) = start(&folder).await;
        let (id, space) = subnet(1);
        // No node owns any range of this VNI pool, because the pool was opened but never created. An allocation
        // therefore stays pending.
        ipam.open(id, &"the VNIs", space, Role::Member).await.unwrap();
        let (taken, closed) =
            tokio::join!(ipam.allocate(id, Requested::Exact(2)), ipam.close(id, false));
        assert_eq!((taken, closed), (Err(AllocateError::Removed), Ok(())));
        db.stop(netdb::Farewell::ShuttingDown).await.unwrap();
    }

    #[tokio::test]
    async fn an_allocated_number_stays_in_use_while_either_an_endpoint_or_a_service_holds_it() {
        let folder = tempfile::tempdir().unwrap();
        let (db, ipam) = start(&folder).await;
        let (id, space) = subnet(1);
        ipam.open(id, &"numbers", space, Role::Owner).await.unwrap();
        let user = |n| Some(NodeId([n; 16]));
        let users = vec![(1, user(1)), (2, user(2)), (3, user(3))];
        ipam.change_users(id, Source::Endpoints, users).await.unwrap();
        ipam.change_users(id, Source::Services, vec![(2, user(7))]).await.unwrap();
        let changes = vec![(1, None), (2, None), (3, user(4)), (4, user(4)), (5, None)];
        ipam.change_users(id, Source::Endpoints, changes).await.unwrap();
        let usage = ipam.map_rings(vec![id], Ring::usage).await.unwrap();
        let users = usage[0].as_ref().map(|usage| usage.users.clone());
        assert_eq!(users, Some(BTreeMap::from([(NodeId([4; 16]), 2), (NodeId([7; 16]), 1)])));
        // Numbers 2 to 4 are in use, and number 1 is quarantined after its release, so the allocator returns 5.
        assert_eq!(ipam.allocate(id, Requested::Any).await, Ok(5));
        db.stop(netdb::Farewell::ShuttingDown).await.unwrap();
    }
}
