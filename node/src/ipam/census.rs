//! Measures the cluster-wide usage of allocation spaces. Each live node reports its own share, because only
//! the nodes attached to a network see its endpoints.

use std::collections::BTreeMap;

use netdb::{MemberState, NetDb, NodeId, ServeError, Stopped};
use netnode_plan::numbers::{
    ring::{Report, Ring},
    spaces::SpaceId,
    usage::{self, MAX_ASKED, Totals},
};

use super::Ipam;
use crate::{
    cluster::rpc::{self, Reply},
    runtime::tasks,
};

const TOPIC: &str = "usage";
/// Maximum number of nodes queried concurrently.
const MAX_CONCURRENT_NODES: usize = 64;

/// The cluster-wide usage of a set of allocation spaces.
#[derive(Clone, Debug, Default)]
pub(crate) struct Census {
    /// The totals for each space that is open on this node.
    pub(crate) spaces: BTreeMap<SpaceId, Totals>,
    /// The nodes that did not respond. Their usage is taken from the local tables.
    pub(crate) silent: Vec<NodeId>,
}

/// Spawns the task that serves usage requests from other nodes.
pub(super) async fn serve(ipam: &Ipam) -> Result<(), ServeError> {
    let requests = ipam.db.serve(TOPIC).await?;
    tasks::restartable("the address usage server", (ipam.clone(), requests), |(ipam, requests)| {
        let ipam = &*ipam;
        let handle = move |_, ids| async move {
            Ok(Reply::Now(usage::answer(&ipam.map_rings(ids, Ring::report).await?)))
        };
        Box::pin(rpc::serve(requests, |body| usage::asked(body).ok(), handle))
    });
    Ok(())
}

impl Ipam {
    /// Collects the usage of the allocation spaces `ids` from all live nodes. Other members are listed as
    /// unresponsive, unless they have left.
    pub(crate) async fn census(&self, ids: &[SpaceId]) -> Result<Census, Stopped> {
        let members = self.db.members().await?;
        let (mut alive, mut silent) = (Vec::new(), Vec::new());
        for info in members {
            match info.state {
                MemberState::Alive => alive.push(info.member.id),
                MemberState::Left => {}
                _ => silent.push(info.member.id),
            }
        }
        let mut census = Census { silent, ..Census::default() };
        for ids in ids.chunks(MAX_ASKED) {
            let known = self.map_rings(ids.to_vec(), Ring::usage).await?;
            let responses = collect_reports(&self.db, &alive, ids).await;
            census.silent.extend(alive.extract_if(.., |node| !responses.contains_key(node)));
            for (index, (id, known)) in ids.iter().zip(known).enumerate() {
                let Some(known) = known else { continue };
                let report = |of: &Vec<Option<Report>>| of.get(index).copied().flatten();
                let reports =
                    responses.iter().filter_map(|(node, of)| Some((*node, report(of)?))).collect();
                census.spaces.insert(*id, Totals::new(&known, &reports));
            }
        }
        Ok(census)
    }

    /// Calls `read` with the allocator state (the ring) of each space in `ids`. The result is `None` for a
    /// space that is not open.
    pub(crate) async fn map_rings<T: Send + 'static>(
        &self,
        ids: Vec<SpaceId>,
        read: impl Fn(&Ring) -> T + Send + 'static,
    ) -> Result<Vec<Option<T>>, Stopped> {
        self.ask(move |task| ids.iter().map(|id| task.allocator.ring(*id).map(&read)).collect())
            .await
    }
}

/// Returns the reports of the nodes that respond.
async fn collect_reports(
    db: &NetDb,
    nodes: &[NodeId],
    ids: &[SpaceId],
) -> BTreeMap<NodeId, Vec<Option<Report>>> {
    let question = usage::question(ids);
    let ask = async |node| usage::answered(&db.ask(node, TOPIC, question.clone()).await.ok()?).ok();
    let responses = rpc::ask_all(nodes.iter().copied(), MAX_CONCURRENT_NODES, ask).await;
    responses.into_iter().filter_map(|(node, reports)| Some((node, reports?))).collect()
}
