//! Keeps names, VNIs and subnets unique across the cluster. Before creating an object, a node claims the name
//! from the name's coordinator, which grants it to the first claimant.
//!
//! Duplicates remain possible: the two sides of a partition choose different coordinators, and creation
//! proceeds if the coordinator does not respond. Such conflicts are resolved when the rows are merged.

use std::{
    collections::BTreeMap,
    marker::PhantomData,
    sync::Arc,
    time::{Duration, Instant},
};

use netdb::{MemberState, Name, NetDb, ServeError, Stopped};
use netnode_plan::tables::conflicts::lower_case;
use tokio::sync::watch;

use crate::{
    cluster::{
        locks::coordinator::{self, Selection},
        rpc::Reply,
    },
    runtime::{tasks, timers::Retry},
};

/// The coordinator for a name is the live node with the highest rendezvous hash, and no other node is tried. Older
/// releases rely on this rule.
const COORDINATOR_SELECTION: Selection =
    Selection { eligible: &[MemberState::Alive], max_candidates: 1 };
/// Opcode that claims a name for an ID.
const OP_CLAIM: u8 = 1;
/// Opcode that drops a claim because the object was not created or was removed.
const OP_FORGET: u8 = 2;
/// How long to wait for replication to catch up when the coordinator and the local table disagree on which object has a
/// name.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before claiming a name again when the coordinator and the local table disagree on which object has it.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a coordinator keeps a name reserved if the row of the object that claimed it never arrives.
const CLAIM_LIFETIME: Duration = Duration::from_secs(10);
/// Maximum number of pending claims. Additional claims are granted without being recorded.
const MAX_CLAIMS: usize = 4096;

/// The random ID of a named object.
type Id = [u8; 16];
/// Looks up the ID that holds a name in a snapshot of the replicated rows.
type FindHolder<T, N> = fn(&T, &N) -> Option<Id>;

/// A value that must be unique in the cluster, such as a name, VNI or subnet.
pub(crate) trait Unique: Ord + Sized + Send + Sync + 'static {
    /// Encodes the value for a request.
    fn to_text(&self) -> String;

    fn from_text(text: &str) -> Option<Self>;

    /// The key that selects the coordinator. Mutually exclusive values must have the same key.
    fn coordinator_key(&self) -> String {
        self.to_text()
    }

    fn excludes(&self, other: &Self) -> bool {
        self == other
    }
}

impl Unique for Name {
    fn to_text(&self) -> String {
        self.as_str().to_owned()
    }

    fn from_text(text: &str) -> Option<Self> {
        Self::new(text).ok()
    }
}

/// A handle for claiming the names of one kind of object.
#[derive(Clone, Debug)]
pub(crate) struct NameClaims<N = Name> {
    client: coordinator::Client,
    marker: PhantomData<N>,
}

impl<N: Unique> NameClaims<N> {
    /// Spawns the task that grants name claims when this node is their coordinator. `local` is a snapshot of the
    /// replicated rows, and `holder` finds the object that has a given name in that snapshot.
    pub(crate) async fn serve<T: Send + Sync + 'static>(
        db: &NetDb,
        topic: &'static str,
        mut local: watch::Receiver<Arc<T>>,
        holder: FindHolder<T, N>,
    ) -> Result<Self, ServeError> {
        let mut claims = Claims { holder, claims: BTreeMap::new() };
        let mut requests = db.serve(topic).await?;
        tasks::exit_on_panic("the name coordinator", async move {
            loop {
                tokio::select! {
                    request = requests.next() => {
                        let Some(request) = request else { return };
                        let rows = local.borrow().clone();
                        claims.handle(&rows, request.body()).send(request).await;
                    }
                    Ok(()) = local.changed() => {
                        let rows = local.borrow_and_update().clone();
                        claims.drop_confirmed(&rows);
                    }
                }
            }
        });
        Ok(Self {
            client: coordinator::Client::new(db, topic, COORDINATOR_SELECTION),
            marker: PhantomData,
        })
    }

    /// Claims a name for `id`, and returns the ID that holds the name.
    ///
    /// `local` looks up the holder in the local rows. If the coordinator disagrees, a write or deletion is
    /// still in transit, so the claim is retried.
    pub(crate) async fn claim(
        &self,
        name: &N,
        id: Id,
        local: impl Fn() -> Option<Id>,
    ) -> Result<Id, Stopped> {
        let (mut retry, mut holder) = (Retry::every(RETRY_DELAY).within(CONVERGENCE_TIMEOUT), id);
        while retry.next().await {
            let granted = self.ask(OP_CLAIM, name, id).await?;
            holder = match (granted, local()) {
                // The coordinator is unreachable. Any duplicate is resolved when the rows are merged.
                (None, local) => return Ok(local.unwrap_or(id)),
                (Some(granted), None) if granted == id => return Ok(id),
                (Some(granted), Some(_)) if granted != id => return Ok(granted),
                (Some(granted), local) => local.unwrap_or(granted),
            };
        }
        self.forget(name, id).await?;
        Ok(holder)
    }

    /// Drops a claim, because its object was not created or was removed.
    pub(crate) async fn forget(&self, name: &N, id: Id) -> Result<(), Stopped> {
        self.ask(OP_FORGET, name, id).await.map(|_| ())
    }

    /// Sends a request to the name's coordinator. Returns `None` if there is no valid response.
    async fn ask(&self, opcode: u8, name: &N, id: Id) -> Result<Option<Id>, Stopped> {
        let body = coordinator::encode(opcode, id, name.to_text().as_bytes());
        let response = self.client.ask(name.coordinator_key().as_bytes(), &body).await?;
        Ok(response.and_then(|(_, holder)| holder.try_into().ok()))
    }
}

impl NameClaims {
    /// Claims a name in two spellings: in lower case, because DNS ignores case, and exactly as written, because older
    /// releases claim only that spelling.
    pub(crate) async fn claim_name(
        &self,
        name: &Name,
        id: Id,
        local: impl Fn() -> Option<Id>,
    ) -> Result<Id, Stopped> {
        let (holder, lower) = (self.claim(name, id, &local).await?, lower_case(name));
        if holder != id || lower == *name {
            return Ok(holder);
        }
        let holder = self.claim(&lower, id, &local).await?;
        if holder != id {
            self.forget(name, id).await?;
        }
        Ok(holder)
    }

    /// Undoes [`Self::claim_name`].
    pub(crate) async fn forget_name(&self, name: &Name, id: Id) -> Result<(), Stopped> {
        let lower = lower_case(name);
        if lower != *name {
            self.forget(&lower, id).await?;
        }
        self.forget(name, id).await
    }
}

/// The state that this node keeps as a coordinator.
#[derive(Debug)]
struct Claims<T, N> {
    holder: FindHolder<T, N>,
    /// Granted claims whose rows have not arrived yet.
    claims: BTreeMap<N, (Id, Instant)>,
}

impl<T, N: Unique> Claims<T, N> {
    fn handle(&mut self, rows: &T, body: &[u8]) -> Reply {
        let holder = match parse(body) {
            Some((OP_CLAIM, id, name)) => self.claim(rows, name, id, Instant::now()),
            Some((OP_FORGET, id, name)) => {
                self.forget(&name, id);
                id
            }
            _ => return Reply::Ignore,
        };
        Reply::Now(holder.to_vec())
    }

    /// Grants the name to `id` if it is free, and returns the holder.
    fn claim(&mut self, rows: &T, name: N, id: Id, now: Instant) -> Id {
        if let Some(holder) = (self.holder)(rows, &name) {
            return holder;
        }
        self.claims.retain(|_, (_, at)| now.duration_since(*at) < CLAIM_LIFETIME);
        if let Some((_, (first, _))) = self.claims.iter().find(|(other, _)| other.excludes(&name)) {
            return *first;
        }
        if self.claims.len() >= MAX_CLAIMS {
            return id;
        }
        self.claims.entry(name).or_insert((id, now)).0
    }

    /// Drops each temporary name reservation whose object has appeared in the replicated rows. From then on, the rows
    /// determine whether the name is free.
    fn drop_confirmed(&mut self, rows: &T) {
        self.claims.retain(|name, (id, _)| (self.holder)(rows, name) != Some(*id));
    }

    /// Drops the reservation of `name` for the object `id`. Waiting for the object's row is not enough, because the row
    /// may have been created and deleted without this node seeing it.
    fn forget(&mut self, name: &N, id: Id) {
        if self.claims.get(name).is_some_and(|(holder, _)| *holder == id) {
            self.claims.remove(name);
        }
    }
}

fn parse<N: Unique>(body: &[u8]) -> Option<(u8, Id, N)> {
    let (opcode, id, name) = coordinator::decode(body)?;
    Some((opcode, id, N::from_text(str::from_utf8(name).ok()?)?))
}

#[cfg(test)]
mod tests {
    use netdb::NodeId;
    use netnode_plan::rendezvous;

    use super::*;

    /// Maps each name to its holder.
    type Rows = BTreeMap<Name, Id>;

    fn no_claims() -> Claims<Rows, Name> {
        Claims { holder: |rows, name| rows.get(name).copied(), claims: BTreeMap::new() }
    }

    #[test]
    fn name_claims_go_only_to_the_live_node_with_the_highest_rendezvous_hash() {
        use MemberState::{Alive, Failed, Left, Restarting, Suspect};
        let nodes = (0..30).map(|n| NodeId([n; 16]));
        let members =
            nodes.clone().zip([Alive, Suspect, Restarting, Failed, Left].into_iter().cycle());
        for key in 0..50 {
            let winner = rendezvous::winner(&[key], nodes.clone().step_by(5)).unwrap();
            assert_eq!(COORDINATOR_SELECTION.candidates(&[key], members.clone()), [winner]);
        }
    }

    #[test]
    fn name_is_reserved_for_its_first_claimant_until_the_claim_is_released_or_expires() {
        let (old, of_old) = (Name::new("old").unwrap(), [9; 16]);
        let rows = Rows::from([(old.clone(), of_old)]);
        let mut claims = no_claims();
        let (web, now) = (Name::new("web").unwrap(), Instant::now());
        let (one, two) = ([1; 16], [2; 16]);
        assert_eq!(claims.claim(&rows, old, one, now), of_old);
        assert_eq!(claims.claim(&rows, web.clone(), one, now), one);
        assert_eq!(claims.claim(&rows, web.clone(), two, now), one);
        claims.forget(&web, two);
        assert_eq!(claims.claim(&rows, web.clone(), two, now), one);
        claims.forget(&web, one);
        assert_eq!(claims.claim(&rows, web.clone(), two, now), two);
        assert_eq!(claims.claim(&rows, web, one, now + CLAIM_LIFETIME), one);
    }

    #[test]
    fn name_is_free_again_after_its_row_is_deleted() {
        let (web, now) = (Name::new("web").unwrap(), Instant::now());
        let (one, two, mut claims) = ([1; 16], [2; 16], no_claims());
        assert_eq!(claims.claim(&Rows::new(), web.clone(), one, now), one);
        claims.drop_confirmed(&Rows::new());
        assert_eq!(claims.claim(&Rows::new(), web.clone(), two, now), one, "its row is on its way");
        claims.drop_confirmed(&Rows::from([(web.clone(), one)]));
        claims.drop_confirmed(&Rows::new());
        assert_eq!(claims.claim(&Rows::new(), web, two, now), two);
    }

    #[test]
    fn claim_request_round_trips() {
        let body = [&[OP_CLAIM], [7; 16].as_slice(), b"web"].concat();
        let web = Name::new("web").unwrap();
        assert_eq!(coordinator::encode(OP_CLAIM, [7; 16], b"web"), body);
        assert_eq!(parse(&body), Some((OP_CLAIM, [7; 16], web)));
        assert_eq!(parse::<Name>(&[OP_CLAIM; 16]), None);
        assert_eq!(parse::<Name>(&[0xff; 20]), None);
    }
}
