//! Claims of names: the creation of everything with the same name goes through one node, the name's keeper, which
//! rendezvous hashing chooses among the live nodes. VNIs and subnets are claimed like names.
//!
//! The two sides of a partition choose different keepers, and a keeper that doesn't answer delays nobody for long:
//! duplicates that result are settled by the rows.

use std::{
    collections::BTreeMap,
    marker::PhantomData,
    sync::Arc,
    time::{Duration, Instant},
};

use netdb::{MemberState, Name, NetDb, ServeError, Stopped};
use netnode_plan::tables::claims::lower_case;
use tokio::{sync::watch, time::sleep};

use crate::{
    coordinator::{self, Selection},
    rpc::Reply,
};

/// Only the highest-ranked live node is asked. Older releases rely on this rule.
const SELECTION: Selection = Selection { eligible: &[MemberState::Alive], max_candidates: 1 };
/// Claims a name for an id.
const CLAIM: u8 = 1;
/// Drops a claim: the object was not created, or was removed.
const FORGET: u8 = 2;
/// How long to wait for a keeper, and for rows on their way.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before a keeper is asked again that had other rows than this node.
const RETRY: Duration = Duration::from_millis(20);
/// How long a keeper remembers a claim whose row does not arrive.
const CLAIM_LIFETIME: Duration = Duration::from_secs(10);
/// The most claims that a keeper remembers; duplicates beyond that are settled by the rows.
const MAX_CLAIMS: usize = 4096;

/// The random id of an object with a name.
type Id = [u8; 16];
/// Finds the id that has a name according to the rows, which all nodes share.
type Holder<T, N> = fn(&T, &N) -> Option<Id>;

/// A name, or something else that only one object can have.
pub(crate) trait Unique: Ord + Sized + Send + Sync + 'static {
    /// Its form in a request.
    fn to_text(&self) -> String;

    fn from_text(text: &str) -> Option<Self>;

    /// The text that chooses the keeper: the same for all that exclude each other.
    fn keeper_key(&self) -> String {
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

/// Claims of the names of one kind of object.
#[derive(Clone, Debug)]
pub(crate) struct NameClaims<N = Name> {
    client: coordinator::Client,
    of: PhantomData<N>,
}

impl<N: Unique> NameClaims<N> {
    /// Answers claims of other nodes from now on. `holder` finds the id that has a name in `shown`, which is derived
    /// from the rows.
    pub(crate) async fn serve<T: Send + Sync + 'static>(
        db: &NetDb,
        topic: &'static str,
        mut shown: watch::Receiver<Arc<T>>,
        holder: Holder<T, N>,
    ) -> Result<Self, ServeError> {
        let mut claims = Claims { holder, claims: BTreeMap::new() };
        let mut requests = db.serve(topic).await?;
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    request = requests.next() => {
                        let Some(request) = request else { return };
                        let rows = shown.borrow().clone();
                        claims.handle(&rows, request.body()).send(request).await;
                    }
                    Ok(()) = shown.changed() => {
                        let rows = shown.borrow_and_update().clone();
                        claims.settle(&rows);
                    }
                }
            }
        });
        Ok(Self { client: coordinator::Client::new(db, topic, SELECTION), of: PhantomData })
    }

    /// Claims a name for `id`. Returns the id that has it: `id`, or another one. `shown` finds that id in this node's
    /// own rows. If these and the keeper disagree, a row or its removal is on its way to one of them.
    pub(crate) async fn claim(
        &self,
        name: &N,
        id: Id,
        shown: impl Fn() -> Option<Id>,
    ) -> Result<Id, Stopped> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let kept = self.ask(CLAIM, name, id).await?;
            let holder = match (kept, shown()) {
                // No keeper answers: if both sides of a partition create the name, the rows settle it.
                (None, shown) => return Ok(shown.unwrap_or(id)),
                (Some(kept), None) if kept == id => return Ok(id),
                (Some(kept), Some(_)) if kept != id => return Ok(kept),
                (Some(kept), shown) => shown.unwrap_or(kept),
            };
            if Instant::now() >= deadline {
                self.forget(name, id).await?;
                return Ok(holder);
            }
            sleep(RETRY).await;
        }
    }

    /// Drops a claim, because its object was not created or was removed.
    pub(crate) async fn forget(&self, name: &N, id: Id) -> Result<(), Stopped> {
        self.ask(FORGET, name, id).await.map(|_| ())
    }

    /// Asks the keeper of a name; `None` if it doesn't answer.
    async fn ask(&self, what: u8, name: &N, id: Id) -> Result<Option<Id>, Stopped> {
        let body = coordinator::encode(what, id, name.to_text().as_bytes());
        let response = self.client.ask(name.keeper_key().as_bytes(), &body).await?;
        Ok(response.and_then(|(_, holder)| holder.try_into().ok()))
    }
}

impl NameClaims {
    /// Claims a name in all its spellings, since DNS ignores case: in lower case, and as it is written, which is all that
    /// earlier releases claim.
    pub(crate) async fn claim_name(
        &self,
        name: &Name,
        id: Id,
        shown: impl Fn() -> Option<Id>,
    ) -> Result<Id, Stopped> {
        let (holder, lower) = (self.claim(name, id, &shown).await?, lower_case(name));
        if holder != id || lower == *name {
            return Ok(holder);
        }
        let holder = self.claim(&lower, id, &shown).await?;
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

/// The claims that this node remembers as a keeper.
#[derive(Debug)]
struct Claims<T, N> {
    holder: Holder<T, N>,
    /// Claims whose rows are not here yet.
    claims: BTreeMap<N, (Id, Instant)>,
}

impl<T, N: Unique> Claims<T, N> {
    fn handle(&mut self, rows: &T, body: &[u8]) -> Reply {
        let holder = match parse(body) {
            Some((CLAIM, id, name)) => self.claim(rows, name, id, Instant::now()),
            Some((FORGET, id, name)) => {
                self.forget(&name, id);
                id
            }
            _ => return Reply::Ignore,
        };
        Reply::Now(holder.to_vec())
    }

    /// The id that has a name: the first one that claimed it.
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

    /// Drops claims whose rows have arrived: from now on the rows tell whether the name is free.
    fn settle(&mut self, rows: &T) {
        self.claims.retain(|name, (id, _)| (self.holder)(rows, name) != Some(*id));
    }

    /// Drops one claim: its row may have come and gone unseen.
    fn forget(&mut self, name: &N, id: Id) {
        if self.claims.get(name).is_some_and(|(holder, _)| *holder == id) {
            self.claims.remove(name);
        }
    }
}

fn parse<N: Unique>(body: &[u8]) -> Option<(u8, Id, N)> {
    let (what, id, name) = coordinator::decode(body)?;
    Some((what, id, N::from_text(str::from_utf8(name).ok()?)?))
}

#[cfg(test)]
mod tests {
    use netdb::NodeId;
    use netnode_plan::rendezvous;

    use super::*;

    /// The ids of names.
    type Rows = BTreeMap<Name, Id>;

    fn no_claims() -> Claims<Rows, Name> {
        Claims { holder: |rows, name| rows.get(name).copied(), claims: BTreeMap::new() }
    }

    #[test]
    fn only_the_highest_ranked_live_node_coordinates() {
        use MemberState::{Alive, Failed, Left, Restarting, Suspect};
        let nodes = (0..30).map(|n| NodeId([n; 16]));
        let members =
            nodes.clone().zip([Alive, Suspect, Restarting, Failed, Left].into_iter().cycle());
        for key in 0..50 {
            let winner = rendezvous::winner(&[key], nodes.clone().step_by(5)).unwrap();
            assert_eq!(SELECTION.candidates(&[key], members.clone()), [winner]);
        }
    }

    #[test]
    fn the_first_claim_stands_for_a_while() {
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
    fn a_name_is_free_when_its_row_is_gone() {
        let (web, now) = (Name::new("web").unwrap(), Instant::now());
        let (one, two, mut claims) = ([1; 16], [2; 16], no_claims());
        assert_eq!(claims.claim(&Rows::new(), web.clone(), one, now), one);
        claims.settle(&Rows::new());
        assert_eq!(claims.claim(&Rows::new(), web.clone(), two, now), one, "its row is on its way");
        claims.settle(&Rows::from([(web.clone(), one)]));
        claims.settle(&Rows::new());
        assert_eq!(claims.claim(&Rows::new(), web, two, now), two);
    }

    #[test]
    fn a_claim_survives_its_bytes() {
        let body = [&[CLAIM], [7; 16].as_slice(), b"web"].concat();
        let web = Name::new("web").unwrap();
        assert_eq!(coordinator::encode(CLAIM, [7; 16], b"web"), body);
        assert_eq!(parse(&body), Some((CLAIM, [7; 16], web)));
        assert_eq!(parse::<Name>(&[CLAIM; 16]), None);
        assert_eq!(parse::<Name>(&[0xff; 20]), None);
    }
}
