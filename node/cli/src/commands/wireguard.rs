//! The `wireguard` commands, which show WireGuard's status and turn it on or off.

use std::time::Duration;

use netnode_api::{
    client::Client,
    node::Who,
    wireguard::{Stage, SwitchWireGuard, Way, WireGuard, WireGuardHost},
};
use tokio::time::{Instant, sleep};

use super::print_json;
use crate::{
    Io,
    args::wireguard::{Switch, WireGuard as Command},
    failure::Failure,
    layout::{Cell, Column, print_fitted},
    terminal::Tone,
    text,
};

/// The time allowed for all hosts to turn WireGuard on or off.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const HOST_COLUMNS: [Column; 7] = [
    Column::new("NAME", 8),
    Column::new("STAGE", 5),
    Column::new("WAY", 6),
    Column::new("ENDPOINT", 8),
    Column::new("PORT", 5).right(),
    Column::new("SITE", 6).titled("REACHABILITY"),
    Column::new("ADDRESS", 15).titled("TUNNEL ADDRESS"),
];

pub(super) async fn run(command: Command, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let (mut state, json) = match command {
        Command::Status { json } => (client.wireguard().await?, json.json),
        Command::On(options) => (switch(client, io, true, &options).await?, options.json.json),
        Command::Off(options) => (switch(client, io, false, &options).await?, options.json.json),
    };
    if json {
        return print_json(io, &state);
    }
    writeln!(io.out, "{}", text::escaped(&summary(&state)))?;
    if !state.on && state.hosts.iter().all(|host| host.stage == Stage::Off) {
        return Ok(());
    }
    state.hosts.sort_by(|one, other| one.node.name.cmp(&other.node.name));
    print_fitted(io.out, &HOST_COLUMNS, io.terminal, state.hosts.iter().map(cells))?;
    if !state.open_ports.is_empty() {
        let ports = text::escaped(&state.open_ports.join(", "));
        writeln!(
            io.err,
            "Other hosts can reach {ports} on this host through the tunnel (`wireguard_open_ports`)."
        )?;
    }
    Ok(())
}

async fn switch(
    client: &Client,
    io: &mut Io<'_>,
    on: bool,
    options: &Switch,
) -> Result<WireGuard, Failure> {
    let mut state = client.switch_wireguard(SwitchWireGuard { on, force: options.force }).await?;
    for host in state.hosts.iter().filter(|host| !on && !host.is_up && host.stage != Stage::Off) {
        let host = text::escaped(name(&host.node));
        writeln!(
            io.err,
            "Host {host} is down. If it has a firewall, run `netdbctl doctor --fix` there when it returns."
        )?;
    }
    let until = Instant::now() + SWITCH_TIMEOUT;
    if !options.no_wait && !pending_hosts(&state).is_empty() {
        writeln!(
            io.err,
            "Waiting for all hosts to switch. If you press Ctrl-C, the switch continues in the background."
        )?;
    }
    while !options.no_wait && !pending_hosts(&state).is_empty() {
        if Instant::now() > until {
            let help = "run `netdbctl doctor` on the affected hosts. Container traffic is not \
                interrupted, and the switch resumes once the problem is fixed";
            return Err(Failure::Failed(format!("timed out: {}; {help}", summary(&state))));
        }
        sleep(POLL_INTERVAL).await;
        state = client.wireguard().await?;
    }
    Ok(state)
}

/// The running hosts that have not finished switching.
fn pending_hosts(state: &WireGuard) -> Vec<&str> {
    // Hosts keep their outside addresses until every host has returned.
    let awaits_absent = state.hosts.iter().any(|host| !host.is_up && host.is_unencrypted);
    let is_done = |host: &WireGuardHost| match host.stage {
        Stage::Off => !state.on,
        Stage::Ready => false,
        Stage::Both => state.on && awaits_absent && !host.is_unencrypted,
        Stage::On => state.on,
    };
    let hosts = state.hosts.iter().filter(|host| host.is_up && !is_done(host));
    hosts.map(|host| name(&host.node)).collect()
}

fn summary(state: &WireGuard) -> String {
    let goal = if state.on { "on" } else { "off" };
    let waits_for: Vec<&str> = state.waits_for.iter().map(name).collect();
    let pending_hosts = if waits_for.is_empty() { pending_hosts(state) } else { waits_for };
    match (&state.obstacle, state.mtu) {
        (Some(obstacle), _) => {
            format!("WireGuard is {goal}, but there is a problem on this host: {obstacle}")
        }
        _ if !pending_hosts.is_empty() => {
            format!("WireGuard is being switched {goal} (waiting for {})", pending_hosts.join(", "))
        }
        (None, Some(mtu)) => {
            let place = if state.is_userspace { ", where it runs in userspace" } else { "" };
            format!("WireGuard is {goal}, with an MTU of {mtu} on this host{place}")
        }
        (None, None) => format!("WireGuard is {goal}"),
    }
}

fn cells(host: &WireGuardHost) -> Vec<Cell> {
    let endpoint = match &host.way {
        Some(Way::Direct { endpoint }) => endpoint.as_ref(),
        _ => host.observed.first(),
    };
    let site = match (host.is_public, host.observed.is_empty()) {
        (true, _) => "public",
        (false, false) => "behind NAT",
        (false, true) => "-",
    };
    vec![
        Cell::new(text::escaped(name(&host.node))),
        Cell::new(format!("{}{}", host.stage.as_str(), if host.is_up { "" } else { " (down)" })),
        path_cell(host.way.as_ref()),
        Cell::new(endpoint.map_or("-", String::as_str)),
        Cell::new(host.port.map_or_else(|| "-".to_owned(), |port| port.to_string())),
        Cell::new(site),
        Cell::new(host.address.as_deref().unwrap_or("-")),
    ]
}

/// A cell that shows whether the path to a host is direct or relayed.
pub(super) fn path_cell(way: Option<&Way>) -> Cell {
    match way {
        Some(Way::Direct { .. }) => Cell::new("direct").tone(Tone::Good),
        Some(Way::Relayed { by }) => {
            let relay = text::escaped(name(by));
            Cell::new(format!("by {relay}")).on_terminal(&format!("via {relay}"))
        }
        Some(Way::None) => Cell::new("none").tone(Tone::Bad),
        None => Cell::new("-"),
    }
}

fn name(who: &Who) -> &str {
    who.name.as_deref().unwrap_or_else(|| text::short_id(&who.id))
}
