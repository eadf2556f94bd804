//! Renders one frame of `top` as text.

use netnode_api::node::MemberState;

use super::sample::{Frame, Sample};
use crate::{
    commands::sync_state_cell,
    failure::Failure,
    layout::{Cell, Column, print_fitted},
    terminal::{Terminal, Tone},
    text,
};

/// Renders the frame to fit the terminal's width.
pub(super) fn lines(
    frame: &Frame,
    now: &Sample,
    terminal: Terminal,
) -> Result<Vec<String>, Failure> {
    let color = terminal.color;
    let mut lines = vec![truncate(&heading(now, terminal), terminal)];
    let members: Vec<String> = frame
        .members
        .iter()
        .map(|(state, count)| tone(*state).paint(&format!("{count} {}", state.as_str()), color))
        .collect();
    lines.push(format!("{:<8} {}", terminal.wording("members", "hosts"), members.join(", ")));
    for warning in &now.status.warnings {
        lines.push(Tone::Bad.paint(&truncate(&text::escaped(warning), terminal), color));
    }
    lines.extend(rate_lines(frame, terminal));
    lines.push(String::new());
    append_table(&mut lines, terminal, &PEER_COLUMNS, frame.slowest.iter().map(peer))?;
    lines.push(String::new());
    append_table(&mut lines, terminal, &NETWORK_COLUMNS, frame.networks.iter().map(network))?;
    lines.push(String::new());
    let waiting = frame.queues.iter().filter(|queue| queue.depth > 0);
    let waiting: Vec<String> =
        waiting.map(|queue| format!("{} {}", queue.depth, queue.name)).collect();
    let waiting = if waiting.is_empty() { "nothing".to_owned() } else { waiting.join(", ") };
    lines.push(truncate(
        &format!("{:<8} {waiting}", terminal.wording("waiting", "queued")),
        terminal,
    ));
    Ok(lines)
}

fn truncate(line: &str, terminal: Terminal) -> String {
    terminal.width.map_or_else(|| line.to_owned(), |width| text::fit(line, width, text::Cut::End))
}

fn heading(now: &Sample, terminal: Terminal) -> String {
    let status = &now.status;
    let health = match status.local_health {
        0 => "well".to_owned(),
        late => format!("late ({late} of 8)"),
    };
    let cluster = text::short_id(&status.cluster);
    let (name, up) = (text::escaped(&status.name), text::duration(status.uptime_ms));
    if terminal.width.is_some() {
        let slow = if status.local_health > 0 { ", probes timing out" } else { "" };
        return format!("host     {name} in cluster {cluster}, up {up}{slow}");
    }
    format!("node     {name} of cluster {cluster}, up {up}, {health}")
}

fn rate_lines(frame: &Frame, terminal: Terminal) -> [String; 3] {
    let rates = &frame.rates;
    [
        format!(
            "in       {} packets/s, {}/s; {} dropped/s",
            format_rate(rates.packets_in),
            format_byte_rate(rates.bytes_in),
            format_rate(rates.packets_dropped)
        ),
        format!(
            "out      {} packets/s, {}/s",
            format_rate(rates.packets_out),
            format_byte_rate(rates.bytes_out)
        ),
        format!(
            "writes   {}/s {}, {}/s received, {} commits/s, {} events/s",
            format_rate(rates.writes_here),
            terminal.wording("here", "local"),
            format_rate(rates.writes_received),
            format_rate(rates.commits),
            format_rate(rates.watch_events)
        ),
    ]
}

/// Formats a rate, with one decimal place below 10.
fn format_rate(rate: f64) -> String {
    if rate < 10.0 { format!("{rate:.1}") } else { format!("{rate:.0}") }
}

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a rate of bytes is not negative, and far below what a usize holds"
)]
fn format_byte_rate(rate: f64) -> String {
    text::size(rate as u64)
}

/// The colour of a host's state. Every state other than `Alive` is highlighted as bad.
fn tone(state: MemberState) -> Tone {
    if state == MemberState::Alive { Tone::Good } else { Tone::Bad }
}

const PEER_COLUMNS: [Column; 6] = [
    Column::new("SLOWEST PEER", 12).titled("SLOWEST HOSTS"),
    Column::new("STATE", 7),
    Column::new("RTT", 8).right(),
    Column::new("IN FLIGHT", 4).right(),
    Column::new("LATE", 4).titled("OVERDUE").right(),
    Column::new("BYTES WAITING", 5).titled("PENDING BYTES").right(),
];

fn peer(peer: &super::sample::Peer) -> Vec<Cell> {
    let name = peer.name.as_deref().unwrap_or_else(|| text::short_id(&peer.id));
    vec![
        Cell::new(text::escaped(name)),
        Cell::new(peer.state.as_str()).tone(tone(peer.state)),
        Cell::new(peer.rtt_us.map_or_else(|| "-".to_owned(), text::millis)),
        Cell::new(peer.in_flight.to_string()),
        Cell::new(peer.late.to_string()),
        Cell::new(text::size(peer.bytes as u64)),
    ]
}

const NETWORK_COLUMNS: [Column; 7] = [
    Column::new("NETWORK", 10),
    Column::new("STATE", 7),
    Column::new("ROWS", 4).right(),
    Column::new("SIZE", 4).right(),
    Column::new("TOMBSTONES", 4).right(),
    Column::new("ASIDE", 4).right(),
    Column::new("PEERS", 5).right(),
];

fn network(network: &netnode_api::node::Scope) -> Vec<Cell> {
    vec![
        Cell::new(&*network.name),
        sync_state_cell(network.synced, network.aside),
        Cell::new(network.entries.to_string()),
        Cell::new(text::size(network.bytes as u64)),
        Cell::new(network.tombstones.to_string()),
        Cell::new(network.aside.to_string()),
        Cell::new(network.peers.to_string()),
    ]
}

fn append_table(
    lines: &mut Vec<String>,
    terminal: Terminal,
    columns: &[Column],
    rows: impl Iterator<Item = Vec<Cell>>,
) -> Result<(), Failure> {
    let mut bytes = Vec::new();
    print_fitted(&mut bytes, columns, terminal, rows)?;
    lines.extend(String::from_utf8_lossy(&bytes).lines().map(ToOwned::to_owned));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::top::sample::tests::sample;

    #[test]
    fn top_frame_shows_all_sections_within_80_columns() {
        let now = sample(&[("packets_sent", 100)], 5);
        let frame = Frame::between(&sample(&[], 0), &now);
        let terminal = Terminal { width: Some(80), ..Terminal::default() };
        let lines = lines(&frame, &now, terminal).unwrap();
        for line in &lines {
            assert!(text::width(line) <= 80, "{line}");
        }
        let text = lines.join("\n");
        for part in
            ["host     me in", "2 alive, 2 failed", "look at this", "dead", "queued   3 calls"]
        {
            assert!(text.contains(part), "no {part} in\n{text}");
        }
    }
}
