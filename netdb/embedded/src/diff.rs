//! Implements [`NetDb::diff`], which compares the tables of two members by querying both over authenticated
//! streams.
//!
//! Each query has a timeout, and so does the comparison as a whole.

use std::time::Duration;

use netdb_core::{
    node::MemberState,
    sync::diff::{self, Ask, Diff, Scope, Side},
    wire::inspect::{Answer, Question},
};
use netdb_gossip_core::identity::{Name, NodeId};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{db::NetDb, driver::QueryError, reply::Stopped};

/// Timeout for one query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit of a whole comparison.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(20);

/// The delay before a query is retried after the member has responded that it is busy.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why two members could not be compared.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiffError {
    /// No such member.
    #[error("host {0} is not in this cluster")]
    Unknown(NodeId),
    /// Both IDs are the same node.
    #[error("host {0} can't be compared with itself; specify two different hosts")]
    Same(NodeId),
    /// The member is not running.
    #[error("host {node} is {}", match state {
        MemberState::Restarting => "restarting",
        MemberState::Left => "no longer in the cluster",
        _ => "down",
    })]
    Down {
        /// The member that is not running.
        node: NodeId,
        /// The member's current state.
        state: MemberState,
    },
    /// No stream to the member could be opened.
    #[error("host {0} is unreachable over TCP; check its firewall")]
    Unreachable(NodeId),
    /// The member is alive but does not respond.
    #[error(
        "host {0} did not respond within {QUERY_TIMEOUT:?}; it may be overloaded, or run a release that \
         does not support comparisons"
    )]
    Silent(NodeId),
    /// The member is not attached to the network.
    #[error("host {node} is not attached to network {network}")]
    NotAttached {
        /// The member.
        node: NodeId,
        /// The network.
        network: Name,
    },
    /// The response does not match the query.
    #[error("host {0} sent an unexpected response; check that it runs a compatible version")]
    Nonsense(NodeId),
    /// This node has too many outstanding queries.
    #[error("too many comparisons are running on this host; try again in a moment")]
    Busy,
    /// The comparison did not finish in time.
    #[error("the comparison timed out after {TOTAL_TIMEOUT:?}; compare one network at a time")]
    TooLong,
    /// This node was stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The two members being compared, and the local node that queries them.
struct Members<'d> {
    db: &'d NetDb,
    left: NodeId,
    right: NodeId,
}

impl Members<'_> {
    fn node(&self, side: Side) -> NodeId {
        if side == Side::Left { self.left } else { self.right }
    }
}

impl Ask for Members<'_> {
    type Error = DiffError;

    async fn ask(&self, side: Side, question: Question) -> Result<Answer, DiffError> {
        let to = self.node(side);
        let deadline = Instant::now() + QUERY_TIMEOUT;
        loop {
            let asked = question.clone();
            let answer = self.db.call_with_reply(move |driver, reply| driver.ask(to, asked, reply));
            let answer = timeout_at(deadline, answer).await;
            match answer.map_err(|_| DiffError::Silent(to))?? {
                Ok(Answer::Busy) if Instant::now() + BUSY_RETRY_DELAY < deadline => {
                    sleep(BUSY_RETRY_DELAY).await;
                }
                Ok(Answer::Busy) => return Err(DiffError::Silent(to)),
                Ok(answer) => return Ok(answer),
                Err(QueryError::Unreachable) => return Err(DiffError::Unreachable(to)),
                Err(QueryError::Full) => return Err(DiffError::Busy),
            }
        }
    }
}

impl NetDb {
    /// Compares two members: one network to which both are attached, or all of them. Either may be this
    /// node. Writes of the last second are still in transit and don't count as differences.
    #[doc(hidden)]
    pub async fn diff(
        &self,
        left: NodeId,
        right: NodeId,
        network: Option<&Name>,
    ) -> Result<Diff, DiffError> {
        if left == right {
            return Err(DiffError::Same(left));
        }
        self.ensure_running(&[left, right]).await?;
        let settled_before = self.call(|driver| driver.node.settled_before(driver.now())).await?;
        let asked = Members { db: self, left, right };
        let scope = Scope { only: network.cloned(), settled_before };
        let compared = timeout(TOTAL_TIMEOUT, diff::compare(&asked, &scope)).await;
        let error = match compared.map_err(|_| DiffError::TooLong)? {
            Ok(diff) => return Ok(diff),
            Err(diff::DiffError::Unanswered(error)) => error,
            Err(diff::DiffError::Nonsense(side)) => DiffError::Nonsense(asked.node(side)),
            Err(diff::DiffError::NotAttached(side, network)) => {
                DiffError::NotAttached { node: asked.node(side), network }
            }
        };
        if let DiffError::Unreachable(node) | DiffError::Silent(node) = error {
            // If the member has failed in the meantime, report that instead, because it explains the error better.
            self.ensure_running(&[node]).await?;
        }
        Err(error)
    }

    /// Fails unless all of `nodes` are running members.
    async fn ensure_running(&self, nodes: &[NodeId]) -> Result<(), DiffError> {
        let members = self.members().await?;
        for node in nodes.iter().copied().filter(|node| *node != self.id()) {
            let info = members.iter().find(|info| info.member.id == node);
            match info.ok_or(DiffError::Unknown(node))?.state {
                MemberState::Alive | MemberState::Suspect => {}
                state => return Err(DiffError::Down { node, state }),
            }
        }
        Ok(())
    }
}
