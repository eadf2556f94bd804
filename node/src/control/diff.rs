//! API handler for `netdbctl diff`, which compares the tables of two members.

use std::sync::Arc;

use axum::{Json, extract::State};
use netdb::{
    DiffError, Lifetime, Name, NodeId,
    diagnostics::{HeldRow, NetworkSum, WriterSum},
};
use netnode_api::{
    Payload,
    diff::{
        Apart, Diff, DiffQuery, NetworkCopy, NetworkDiff, Progress, RowDiff, Standing, Verdict,
        WriterDiff,
    },
    error::{Code, Problem},
};

use super::{
    Control, convert,
    names::Names,
    problem::{ApiError, Params},
};

pub(super) async fn diff(
    State(control): State<Arc<Control>>,
    Params(query): Params<DiffQuery>,
) -> Result<Json<Diff>, ApiError> {
    let names = Names::load(&control.db).await?;
    let (left, right) = (names.find(&query.left)?, names.find(&query.right)?);
    let network = match &query.network {
        Some(name) => Some(control.resolve_scope_name(name).await?),
        None => None,
    };
    let found = control.db.diff(left, right, network.as_ref()).await;
    let found = found.map_err(|error| diff_problem(&names, &error))?;
    let now_us = control.db.cluster_time().await?.0;
    let shown = Converter { names: &names, now_us };
    let networks: Vec<NetworkDiff> = found.networks.iter().map(|n| shown.network(n)).collect();
    let apart = |(name, side): &(Name, netdb::diagnostics::Side)| {
        let attached = if *side == netdb::diagnostics::Side::Left { left } else { right };
        Apart { network: name.to_string(), attached: names.who(attached) }
    };
    Ok(Json(Diff {
        left: names.who(left),
        right: names.who(right),
        verdict: networks.iter().map(|n| n.verdict).max().unwrap_or(Verdict::Equal),
        networks,
        apart: found.apart.iter().map(apart).collect(),
    }))
}

fn diff_problem(names: &Names, error: &DiffError) -> Problem {
    let name = |node: &NodeId| names.name_or_id(*node);
    match error {
        DiffError::Unknown(node) => {
            Problem::new(Code::NotFound, format!("no host has the ID {node}"))
                .with_hint("run `netdbctl hosts` to list the hosts")
        }
        DiffError::Same(node) => {
            let message = format!(
                "cannot compare host {} with itself; specify two different hosts",
                name(node)
            );
            Problem::new(Code::Invalid, message)
        }
        DiffError::Down { node, state } => {
            let state = convert::member_state(*state).as_str();
            Problem::new(
                Code::Unreachable,
                format!("cannot query host {}: its state is {state}", name(node)),
            )
            .with_hint("run `netdbctl hosts` to see which hosts are alive")
        }
        DiffError::Unreachable(node) => {
            let message = format!("cannot connect to host {} over TCP", name(node));
            Problem::new(Code::Unreachable, message).with_hint(
                "check that firewalls between the hosts allow both TCP and UDP on the gossip port",
            )
        }
        DiffError::Silent(node) => {
            let message = format!("host {} did not respond in time", name(node));
            Problem::new(Code::Unreachable, message)
                .with_hint("netnode on that host may be overloaded, paused, or too old to support this command")
        }
        DiffError::NotAttached { node, network } => {
            let message = format!("host {} is not attached to scope {network}", name(node));
            Problem::new(Code::NotAttached, message).with_hint(format!(
                "run `netdbctl scope peers {network}` to list the attached hosts"
            ))
        }
        DiffError::Nonsense(node) => {
            let message = format!("host {} sent an unexpected response", name(node));
            Problem::new(Code::Unreachable, message)
                .with_hint("check that the hosts run the same version of netnode")
        }
        DiffError::Busy => Problem::new(Code::Full, error).with_hint("try again in a moment"),
        DiffError::TooLong => Problem::new(Code::Unreachable, error),
        DiffError::Stopped(_) => Problem::new(Code::Stopping, "netnode is stopping"),
    }
}

/// Converts the differences between two members' tables to the API types that `netdbctl diff` prints.
struct Converter<'a> {
    names: &'a Names,
    now_us: u64,
}

impl Converter<'_> {
    fn network(&self, found: &netdb::diagnostics::NetworkDiff) -> NetworkDiff {
        NetworkDiff {
            network: found.left.network.to_string(),
            verdict: verdict_to_api(found.verdict),
            left: replica_summary(&found.left),
            right: replica_summary(&found.right),
            writers: found.writers.iter().filter_map(|writer| self.writer(writer)).collect(),
            rows: found.rows.iter().filter_map(|row| self.row(row)).collect(),
            more: found.more,
        }
    }

    fn writer(&self, found: &netdb::diagnostics::WriterDiff) -> Option<WriterDiff> {
        let writer = found.writer()?;
        let progress = |sum: WriterSum| Progress { contiguous: sum.contiguous, rows: sum.rows };
        Some(WriterDiff {
            writer: self.names.who(writer.node),
            lifetime: convert::lifetime_to_api(writer.lifetime),
            generation: writer.generation.0,
            attachment: writer.attachment,
            verdict: verdict_to_api(found.verdict),
            left: found.left.map(progress),
            right: found.right.map(progress),
        })
    }

    fn row(&self, found: &netdb::diagnostics::RowDiff) -> Option<RowDiff> {
        let row: &HeldRow = found.row()?;
        let owner = (row.lifetime == Lifetime::Owner).then(|| self.names.who(row.owner));
        Some(RowDiff {
            table: row.table.to_string(),
            lifetime: convert::lifetime_to_api(row.lifetime),
            key: Payload::from(&*row.key),
            owner,
            left: row_status(&found.left),
            right: row_status(&found.right),
            age_ms: self.now_us.saturating_sub(found.at) / 1000,
            on_its_way: found.on_its_way,
        })
    }
}

fn verdict_to_api(verdict: netdb::diagnostics::Verdict) -> Verdict {
    match verdict {
        netdb::diagnostics::Verdict::Equal => Verdict::Equal,
        netdb::diagnostics::Verdict::OnItsWay => Verdict::OnItsWay,
        netdb::diagnostics::Verdict::Different => Verdict::Different,
    }
}

fn replica_summary(sum: &NetworkSum) -> NetworkCopy {
    NetworkCopy {
        synced: sum.synced,
        rows: sum.rows,
        held: format!("{:016x}", sum.held),
        received: format!("{:016x}", sum.received),
    }
}

fn row_status(row_status: &netdb::diagnostics::Standing) -> Standing {
    match row_status {
        netdb::diagnostics::Standing::Held(row) => {
            Standing::Held { dot: convert::dot_to_api(row.dot) }
        }
        netdb::diagnostics::Standing::Deleted(row) => {
            Standing::Deleted { dot: convert::dot_to_api(row.dot) }
        }
        netdb::diagnostics::Standing::Gone => Standing::Gone,
        netdb::diagnostics::Standing::NotReceived => Standing::NotReceived,
    }
}
