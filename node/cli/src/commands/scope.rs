//! The `scope` commands, which list gossip scopes and their peers, and attach or detach this node.

use std::time::Duration;

use netnode_api::{
    client::Client,
    node::{MemberState, Scope as Replica, Scopes as Lists},
};
use serde_json::json;

use super::{node::print_members, print_json, print_json_line, sync_state_cell};
use crate::{
    Io,
    args::{Format, Scope},
    failure::Failure,
    layout::{Cell, Column, Layout},
    terminal::Tone,
    text,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const COLUMNS: [Column; 7] = [
    Column::new("NETWORK", 10),
    Column::new("STATE", 7),
    Column::new("ROWS", 4).right(),
    Column::new("SIZE", 4).right(),
    Column::new("TOMBSTONES", 4).right(),
    Column::new("PEERS", 5).right(),
    Column::new("HASH", 8),
];

pub(super) async fn run(
    command: Option<Scope>,
    format: Format,
    client: &Client,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    match command {
        None => ls(client, io, format).await,
        Some(Scope::Ls { format }) => ls(client, io, format).await,
        Some(Scope::Peers { network, format }) => {
            let peers = client.peers(&network).await?;
            print_members(io, format, &peers)
        }
        Some(Scope::Attach { network, wait, json }) => {
            attach(client, io, &network, wait, json.json).await
        }
        Some(Scope::Detach { network, json }) => {
            client.detach(&network).await?;
            if json.json {
                return print_json(io, &json!({ "detached": network }));
            }
            Ok(writeln!(io.out, "detached from network {network}")?)
        }
    }
}

async fn ls(client: &Client, io: &mut Io<'_>, format: Format) -> Result<(), Failure> {
    let networks = client.scopes().await?;
    if format.json {
        return print_json(io, &networks);
    }
    let Lists { attached, elsewhere } = &networks;
    if format.jsonl {
        attached.iter().try_for_each(|network| print_json_line(io.out, network))?;
        return elsewhere.iter().try_for_each(|network| print_json_line(io.out, network));
    }
    let mut layout = Layout::new(&COLUMNS, io.terminal, format.wide);
    for network in attached {
        let cells = vec![
            Cell::new(&*network.name),
            sync_state_cell(network.synced, network.aside),
            Cell::new(network.entries.to_string()),
            Cell::new(text::size(network.bytes as u64)),
            Cell::new(network.tombstones.to_string()),
            Cell::new(network.peers.to_string()),
            Cell::new(&*network.hash),
        ];
        layout.row(io.out, cells)?;
    }
    for network in elsewhere {
        let unknown = || Cell::new("-").tone(Tone::Dimmed);
        let peers = Cell::new(network.nodes.to_string());
        let state = Cell::new("elsewhere").on_terminal("not attached").tone(Tone::Dimmed);
        let name = Cell::new(&*network.name);
        layout.row(io.out, vec![name, state, unknown(), unknown(), unknown(), peers, unknown()])?;
    }
    Ok(layout.finish(io.out)?)
}

async fn attach(
    client: &Client,
    io: &mut Io<'_>,
    network: &str,
    wait: bool,
    json: bool,
) -> Result<(), Failure> {
    let attached = client.attach(network).await?;
    if json && !wait {
        return print_json(io, &attached);
    }
    // The gossip scope of a container network is named after the network's ID, so its name may differ from the name
    // that the user typed.
    let scope = attached.name.as_str();
    if !json && scope == network {
        writeln!(io.out, "attached to network {network}")?;
    } else if !json {
        writeln!(io.out, "attached to network {network} (scope {scope})")?;
    }
    if !wait {
        return Ok(());
    }
    loop {
        let networks = client.scopes().await?;
        match networks.attached.iter().find(|other| other.name == scope) {
            Some(found) if found.synced => {
                check_absent_hosts(client, network, found).await?;
                if json {
                    return print_json(io, found);
                }
                return Ok(writeln!(io.out, "in sync: {} rows", found.entries)?);
            }
            Some(found) if found.aside > 0 => {
                let message = format!(
                    "network {network} cannot finish syncing because some rows have timestamps in \
                     the future; run `netdbctl doctor` to check the clocks"
                );
                return Err(Failure::Failed(message));
            }
            Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
            None => {
                let gone = format!(
                    "this host was detached from network {network} before it finished syncing"
                );
                return Err(Failure::NotFound(gone));
            }
        }
    }
}

/// Fails if a new replica is in sync only because it has no peer, while a host that may have the rows is down.
async fn check_absent_hosts(
    client: &Client,
    network: &str,
    replica: &Replica,
) -> Result<(), Failure> {
    if replica.peers + replica.entries + replica.tombstones > 0 {
        return Ok(());
    }
    let members = client.members().await?;
    let is_absent = |state| !matches!(state, MemberState::Alive | MemberState::Left);
    let Some(absent) = members.iter().find(|it| is_absent(it.state)) else { return Ok(()) };
    let host = text::escaped(absent.name.as_deref().unwrap_or(text::short_id(&absent.id)));
    Err(Failure::Failed(format!(
        "the rows of network {network} may be missing: no running host has them, and host {host} is down. This host stays \
         attached, and gets the rows when that host returns. If the network is new, you can use it now"
    )))
}

pub(super) async fn complete(
    client: &Client,
    io: &mut Io<'_>,
    network: &str,
    json: bool,
) -> Result<(), Failure> {
    client.mark_complete(network).await?;
    if json {
        return print_json(io, &json!({ "complete": network }));
    }
    Ok(writeln!(io.out, "marked this host's rows in network {network} as complete")?)
}
