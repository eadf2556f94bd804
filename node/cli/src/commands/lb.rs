//! `lb show` prints the backends of each virtual address and their shares of the traffic.

use netnode_api::{
    client::Client,
    lb::{BackendShare, VirtualAddress},
};

use super::{endpoint::lookup::find_container, heading, host_name, host_state_cell, print_json};
use crate::{
    Io,
    args::lb::Lb,
    failure::Failure,
    layout::{Cell, Column, print_fitted},
    terminal::Tone,
};

const BACKEND_COLUMNS: [Column; 7] = [
    Column::new("TASK", 8),
    Column::new("ADDRESS", 12),
    Column::new("NODE", 6),
    Column::new("IS", 5),
    Column::new("WEIGHT", 4).right(),
    Column::new("SHARE", 6).essential().right(),
    Column::new("WHY NOT", 12).titled("EXCLUDED BECAUSE").essential(),
];

pub(super) async fn run(
    command: Lb,
    network: Option<&str>,
    client: &Client,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let Lb::Show { service, endpoint, json } = command;
    let endpoint = match (endpoint, network) {
        (Some(name), _) => Some(find_container(client, &name, network).await?),
        (None, None) => None,
        (None, Some(_)) => {
            return Err(Failure::Usage("--network can only be used with --as ENDPOINT".to_owned()));
        }
    };
    let service = match service {
        Some(text) => Some(super::service::resolve(client, text).await?),
        None => None,
    };
    let shown = client.lb(endpoint.as_deref(), service.as_deref()).await?;
    if json.json {
        return print_json(io, &shown);
    }
    shown.iter().try_for_each(|address| show(io, address))
}

fn show(io: &mut Io<'_>, of: &VirtualAddress) -> Result<(), Failure> {
    let network = of.network.as_deref().unwrap_or("a removed network");
    let how = if !of.balanced {
        ": no container on this host is attached to that network"
    } else if of.backends.is_empty() {
        ": the service has no backends, so connections are refused"
    } else if of.backends.iter().all(|backend| backend.why.is_some()) {
        ": no backend is ready, so new connections are refused"
    } else {
        ""
    };
    heading(io, &format!("{} at {} on {network}{how}", of.service, of.vip))?;
    if of.backends.is_empty() {
        return Ok(());
    }
    Ok(print_fitted(io.out, &BACKEND_COLUMNS, io.terminal, of.backends.iter().map(cells))?)
}

fn cells(backend: &BackendShare) -> Vec<Cell> {
    vec![
        Cell::new(&*backend.task),
        Cell::new(backend.address.as_deref().unwrap_or("-")),
        Cell::new(host_name(&backend.node)),
        host_state_cell(backend.node_state),
        Cell::new(backend.weight.to_string()),
        Cell::new(format!("{:.1} %", backend.share_percent)),
        Cell::new(backend.why.as_deref().unwrap_or_default()).tone(Tone::Warning),
    ]
}
