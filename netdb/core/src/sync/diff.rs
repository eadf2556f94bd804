//! Lists the differences between two nodes, for diagnostics. Queries both nodes for network hashes, then for
//! writer summaries, and then for ever smaller sequence ranges until the differing rows are found.
//!
//! The cost is proportional to the size of the difference. Responses are untrusted, so every loop is bounded.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use netdb_gossip_core::identity::Name;

use crate::{
    clock::Clock,
    entry::Writer,
    wire::{
        Want,
        inspect::{
            Answer, HeldRow, MAX_LISTED, MAX_PLACES, MAX_RANGES, NetworkSum, Question, Rows,
            WriterSum,
        },
    },
};

/// Maximum number of differing rows reported per network.
pub const MAX_ROWS: usize = 1000;
/// Maximum number of query rounds to find the differing rows of one network.
const MAX_ROUNDS: usize = 500;
/// Maximum number of pages of one list.
const MAX_PAGES: usize = 64;
/// Number of subranges into which a differing range is split.
const SPLIT_FACTOR: u64 = 16;

/// One of the two nodes being compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The first node of the comparison.
    Left,
    /// The second node of the comparison.
    Right,
}

/// Why a comparison failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiffError<E> {
    /// A side did not respond.
    Unanswered(E),
    /// A side is not attached to the network.
    NotAttached(Side, Name),
    /// A node's response does not match the query.
    Nonsense(Side),
}

/// Sends queries to the two nodes being compared.
pub trait Ask {
    /// The error when a node does not respond.
    type Error;

    /// Sends a query to one node.
    fn ask(
        &self,
        side: Side,
        question: Question,
    ) -> impl Future<Output = Result<Answer, Self::Error>> + Send;
}

/// The scope of a comparison.
#[derive(Clone, Debug)]
pub struct Scope {
    /// Only this network, if given.
    pub only: Option<Name>,
    /// Writes with a later timestamp than this may still be in transit.
    pub settled_before: u64,
}

/// The result of comparing two nodes.
#[derive(Clone, Debug, Default)]
pub struct Diff {
    /// Networks to which both are attached.
    pub networks: Vec<NetworkDiff>,
    /// Networks to which only one of the nodes is attached.
    pub apart: Vec<(Name, Side)>,
}

/// The result for one network.
#[derive(Clone, Debug)]
pub struct NetworkDiff {
    /// Summary of the left copy.
    pub left: NetworkSum,
    /// Summary of the right copy.
    pub right: NetworkSum,
    /// The overall verdict.
    pub verdict: Verdict,
    /// Writers whose progress or rows differ.
    pub writers: Vec<WriterDiff>,
    /// The rows that differ, at most [`MAX_ROWS`].
    pub rows: Vec<RowDiff>,
    /// Whether more rows may differ than are listed in `rows`.
    pub more: bool,
}

/// Whether copies differ, and whether that matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// No difference.
    Equal,
    /// All differing writes are recent, and may still be in transit.
    OnItsWay,
    /// A write that had time to arrive is missing.
    Different,
}

/// The progress of one writer in two copies; `None` where it is unknown or forgotten.
#[derive(Clone, Copy, Debug)]
pub struct WriterDiff {
    /// The writer's summary on the left node.
    pub left: Option<WriterSum>,
    /// The writer's summary on the right node.
    pub right: Option<WriterSum>,
    /// Whether both nodes received the same writes from this writer. Stored rows are compared separately.
    pub verdict: Verdict,
}

impl WriterDiff {
    /// The writer being compared.
    pub fn writer(&self) -> Option<Writer> {
        self.left.or(self.right).map(|sum| sum.writer)
    }
}

/// A row that differs between the two nodes.
#[derive(Clone, Debug)]
pub struct RowDiff {
    /// The row's state on the left node.
    pub left: Standing,
    /// The row's state on the right node.
    pub right: Standing,
    /// The later of the row's timestamps on the two nodes.
    pub at: u64,
    /// Whether the write is recent, and may still be in transit.
    pub on_its_way: bool,
}

impl RowDiff {
    /// The row, as held by one of the sides.
    pub fn row(&self) -> Option<&HeldRow> {
        match (&self.left, &self.right) {
            (Standing::Held(row) | Standing::Deleted(row), _)
            | (_, Standing::Held(row) | Standing::Deleted(row)) => Some(row),
            _ => None,
        }
    }
}

/// The state of a row on one side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// A live row.
    Held(HeldRow),
    /// A tombstone.
    Deleted(HeldRow),
    /// The row is missing: this node received the other node's write, but has since removed it.
    Gone,
    /// The row is missing, because this node has not received the other node's write.
    NotReceived,
}

/// Compares two nodes.
///
/// # Errors
/// See [`DiffError`].
pub async fn compare<A: Ask + Sync>(asked: &A, scope: &Scope) -> Result<Diff, DiffError<A::Error>> {
    let left = fetch_networks(asked, Side::Left, scope).await?;
    let mut right = fetch_networks(asked, Side::Right, scope).await?;
    if let Some(only) = &scope.only {
        for (side, found) in [(Side::Left, &left), (Side::Right, &right)] {
            if !found.contains_key(only) {
                return Err(DiffError::NotAttached(side, only.clone()));
            }
        }
    }
    let mut diff = Diff::default();
    for (name, left) in left {
        match right.remove(&name) {
            None => diff.apart.push((name, Side::Left)),
            Some(right) => match diff_network(asked, scope, left, right).await {
                // One node detached during the comparison.
                Err(DiffError::NotAttached(gone, name)) if scope.only.is_none() => {
                    let still = if gone == Side::Left { Side::Right } else { Side::Left };
                    diff.apart.push((name, still));
                }
                compared => diff.networks.push(compared?),
            },
        }
    }
    diff.apart.extend(right.into_keys().map(|name| (name, Side::Right)));
    Ok(diff)
}

async fn fetch_networks<A: Ask + Sync>(
    asked: &A,
    side: Side,
    scope: &Scope,
) -> Result<BTreeMap<Name, NetworkSum>, DiffError<A::Error>> {
    let mut all = BTreeMap::new();
    for _ in 0..MAX_PAGES {
        let after = all.last_key_value().map(|(name, _): (&Name, _)| name.clone());
        let (only, cutoff) = (scope.only.clone(), scope.settled_before);
        let question = Question::Networks { only, cutoff, after };
        match asked.ask(side, question).await.map_err(DiffError::Unanswered)? {
            Answer::Networks { networks, more } if networks.len() <= MAX_LISTED => {
                all.extend(networks.into_iter().map(|sum| (sum.network.clone(), sum)));
                if !more {
                    return Ok(all);
                }
            }
            _ => break,
        }
    }
    Err(DiffError::Nonsense(side))
}

async fn diff_network<A: Ask + Sync>(
    asked: &A,
    scope: &Scope,
    left: NetworkSum,
    right: NetworkSum,
) -> Result<NetworkDiff, DiffError<A::Error>> {
    let comparison = Comparison { asked, scope, name: left.network.clone() };
    let settled =
        (left.settled_held, left.settled_received) == (right.settled_held, right.settled_received);
    let same = settled && (left.held, left.received) == (right.held, right.received);
    let (writers, rows) = (Vec::new(), Vec::new());
    let verdict = Verdict::Equal;
    let mut diff = NetworkDiff { left, right, verdict, writers, rows, more: false };
    if same {
        return Ok(diff);
    }
    diff.writers = comparison.diff_writers().await?;
    let (places, more) = comparison.find_differing_rows(&diff.writers).await?;
    diff.more = more;
    diff.rows = comparison.diff_rows(&diff.writers, places).await?;
    let row = |row: &RowDiff| {
        if row.on_its_way { Verdict::OnItsWay } else { Verdict::Different }
    };
    let row_verdicts = diff.rows.iter().map(row);
    let found = row_verdicts.chain(diff.writers.iter().map(|writer| writer.verdict)).max();
    diff.verdict = found.unwrap_or(Verdict::Equal);
    // Row listings omit values. If a writer's rows hash differently on the two nodes but no listed row differs, the
    // difference must be in the values.
    let has_other_rows = |writer: &WriterDiff| writer.verdict == Verdict::Equal;
    let is_in_values = diff.rows.is_empty() && diff.writers.iter().any(has_other_rows);
    diff.more |= is_in_values && diff.left.settled_held != diff.right.settled_held;
    if diff.more && !settled {
        diff.verdict = Verdict::Different;
    }
    Ok(diff)
}

/// The result of asking the two nodes through `A`.
type Fetched<T, A> = Result<T, DiffError<<A as Ask>::Error>>;

/// The comparison of one network.
struct Comparison<'a, A> {
    asked: &'a A,
    scope: &'a Scope,
    name: Name,
}

impl<A: Ask + Sync> Comparison<'_, A> {
    async fn ask(&self, side: Side, question: Question) -> Fetched<Answer, A> {
        match self.asked.ask(side, question).await.map_err(DiffError::Unanswered)? {
            Answer::NotAttached => Err(DiffError::NotAttached(side, self.name.clone())),
            answer => Ok(answer),
        }
    }

    /// The writers in which the two sides differ.
    async fn diff_writers(&self) -> Fetched<Vec<WriterDiff>, A> {
        let left = self.fetch_writers(Side::Left).await?;
        let right = self.fetch_writers(Side::Right).await?;
        let all: BTreeSet<Writer> = left.keys().chain(right.keys()).copied().collect();
        let differing = |writer: Writer| {
            let (left, right) = (left.get(&writer).copied(), right.get(&writer).copied());
            let verdict = writer_verdict(left.as_ref(), right.as_ref());
            let held = |sum: Option<WriterSum>| sum.map_or((0, 0), |sum| (sum.rows, sum.hash));
            let differs = verdict > Verdict::Equal || held(left) != held(right);
            differs.then_some(WriterDiff { left, right, verdict })
        };
        Ok(all.into_iter().filter_map(differing).collect())
    }

    async fn fetch_writers(&self, side: Side) -> Fetched<BTreeMap<Writer, WriterSum>, A> {
        let mut all = BTreeMap::new();
        for _ in 0..MAX_PAGES {
            let after = all.last_key_value().map(|(writer, _): (&Writer, _)| *writer);
            let (network, cutoff) = (self.name.clone(), self.scope.settled_before);
            match self.ask(side, Question::Writers { network, cutoff, after }).await? {
                Answer::Writers { writers, more } if writers.len() <= MAX_LISTED => {
                    all.extend(writers.into_iter().map(|sum| (sum.writer, sum)));
                    if !more {
                        return Ok(all);
                    }
                }
                _ => break,
            }
        }
        Err(DiffError::Nonsense(side))
    }

    /// The key hashes of the differing rows, and whether there may be more.
    async fn find_differing_rows(&self, writers: &[WriterDiff]) -> Fetched<(Vec<u64>, bool), A> {
        let last = |sum: Option<WriterSum>| sum.map_or(0, |sum| sum.last);
        let whole = writers
            .iter()
            .filter_map(|diff| Some((diff.writer()?, 0, last(diff.left).max(last(diff.right)))));
        let mut open: BTreeSet<(Writer, u64, u64)> = whole.filter(|range| range.2 > 0).collect();
        let mut places = BTreeSet::new();
        for _ in 0..MAX_ROUNDS {
            if open.is_empty() || places.len() >= MAX_ROWS {
                break;
            }
            let mut ranges = Vec::new();
            while ranges.len() < MAX_RANGES
                && let Some((writer, after, through)) = open.pop_first()
            {
                ranges.push(Want { writer, after, through });
            }
            let left = self.fetch_ranges(Side::Left, &ranges).await?;
            let right = self.fetch_ranges(Side::Right, &ranges).await?;
            for ((left, right), range) in left.iter().zip(&right).zip(ranges) {
                match (left, right) {
                    (Rows::List(left), Rows::List(right)) => {
                        let only = |rows: &[HeldRow], others: &[HeldRow]| -> Vec<u64> {
                            let alone = rows.iter().filter(|row| !others.contains(row));
                            alone.map(|row| row.row().place()).collect()
                        };
                        places.extend(only(left, right));
                        places.extend(only(right, left));
                    }
                    (Rows::Sum(..), Rows::Sum(..)) if left == right => {}
                    _ => open.extend(split_range(range)),
                }
            }
        }
        let more = !open.is_empty() || places.len() > MAX_ROWS;
        Ok((places.into_iter().take(MAX_ROWS).collect(), more))
    }

    async fn fetch_ranges(&self, side: Side, ranges: &[Want]) -> Fetched<Vec<Rows>, A> {
        let question = Question::Held { network: self.name.clone(), ranges: ranges.to_vec() };
        match self.ask(side, question).await? {
            Answer::Held(rows) if rows.len() == ranges.len() => Ok(rows),
            _ => Err(DiffError::Nonsense(side)),
        }
    }

    /// Fetches the rows with these key hashes from both nodes, omitting rows that have converged in the meantime.
    async fn diff_rows(
        &self,
        writers: &[WriterDiff],
        places: Vec<u64>,
    ) -> Fetched<Vec<RowDiff>, A> {
        let mut rows = Vec::new();
        for places in places.chunks(MAX_PLACES) {
            let left = self.fetch_rows(Side::Left, places).await?;
            let right = self.fetch_rows(Side::Right, places).await?;
            for (left, right) in left.iter().zip(&right) {
                rows.extend(row(self.scope, writers, left.as_ref(), right.as_ref()));
            }
        }
        rows.sort_by(|a, b| sort_key(a).cmp(&sort_key(b)));
        Ok(rows)
    }

    async fn fetch_rows(&self, side: Side, places: &[u64]) -> Fetched<Vec<Option<HeldRow>>, A> {
        let question = Question::Standing { network: self.name.clone(), places: places.to_vec() };
        match self.ask(side, question).await? {
            Answer::Standing(rows) if rows.len() == places.len() => Ok(rows),
            _ => Err(DiffError::Nonsense(side)),
        }
    }
}

/// The verdict on the received writes of one writer.
fn writer_verdict(left: Option<&WriterSum>, right: Option<&WriterSum>) -> Verdict {
    match (left, right) {
        // Compare the current sequence numbers first. The sequence numbers as of the cutoff are accurate only on a node
        // that received the later writes promptly.
        (Some(left), Some(right)) if left.contiguous == right.contiguous => Verdict::Equal,
        (Some(left), Some(right)) if left.settled == right.settled => Verdict::OnItsWay,
        (Some(_), Some(_)) => Verdict::Different,
        // A writer that has no rows left is not a difference, because one node may forget it before the other.
        _ => Verdict::Equal,
    }
}

/// Splits a range of sequence numbers into smaller ranges. Returns nothing if the range contains only one number.
fn split_range(Want { writer, after, through }: Want) -> impl Iterator<Item = (Writer, u64, u64)> {
    let width = through.saturating_sub(after);
    let step = width.div_ceil(SPLIT_FACTOR).max(1);
    let parts = if width > 1 { SPLIT_FACTOR } else { 0 };
    (0..parts).filter_map(move |part| {
        let from = after.checked_add(part.checked_mul(step)?)?;
        (from < through).then(|| (writer, from, from.saturating_add(step).min(through)))
    })
}

/// The sort order of the reported rows.
fn sort_key(diff: &RowDiff) -> Option<(&Name, &[u8])> {
    diff.row().map(|row| (&row.table, &*row.key))
}

fn row(
    scope: &Scope,
    writers: &[WriterDiff],
    left: Option<&HeldRow>,
    right: Option<&HeldRow>,
) -> Option<RowDiff> {
    let is_live = |row: &HeldRow| !row.deleted;
    if left == right || !(left.is_some_and(is_live) || right.is_some_and(is_live)) {
        return None;
    }
    let at = left.into_iter().chain(right).map(|row| row.at).max()?;
    let received = |dot: &crate::entry::Dot, by: fn(&WriterDiff) -> Option<WriterSum>| {
        let of = writers.iter().find(|diff| diff.writer() == Some(dot.writer));
        // `writers` lists only the writers that differ. If a writer is not listed, both nodes have received all of its
        // writes.
        of.is_none_or(|diff| by(diff).is_some_and(|sum| dot.sequence <= sum.contiguous))
    };
    let nothing = |other: Option<&HeldRow>, by: fn(&WriterDiff) -> Option<WriterSum>| match other {
        Some(row) if received(&row.dot, by) => Standing::Gone,
        _ => Standing::NotReceived,
    };
    let side = |own: Option<&HeldRow>, other: Option<&HeldRow>, by| match own {
        Some(row) if row.deleted => Standing::Deleted(row.clone()),
        Some(row) => Standing::Held(row.clone()),
        None => nothing(other, by),
    };
    Some(RowDiff {
        left: side(left, right, |diff| diff.left),
        right: side(right, left, |diff| diff.right),
        at,
        on_its_way: Clock::is_recent(scope.settled_before, at),
    })
}
