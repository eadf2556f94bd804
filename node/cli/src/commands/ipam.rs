//! The `ipam` commands, which show the usage of addresses, subnets and VNIs, and reclaim them from failed
//! hosts.

mod reclaim;

use netnode_api::{
    client::Client,
    ipam::{SpaceUsage, Usage},
    node::Who,
};

use super::{host_name, join_host_names, print_json, print_list};
use crate::{
    Io,
    args::{Format, ipam::Ipam},
    failure::Failure,
    layout::{Cell, Column, print_table},
    terminal::Tone,
    text,
};

const POOL_COLUMNS: [Column; 8] = [
    Column::new("NETWORK", 8),
    Column::new("SPACE", 16),
    Column::new("SIZE", 4).right(),
    Column::new("IN USE", 6).right(),
    Column::new("FREE", 4).right(),
    Column::new("FULL", 4).titled("USE%").essential().right(),
    Column::new("RANGES", 6).right(),
    Column::new("NODES", 5).right(),
];

pub(super) const NODE_COLUMNS: [Column; 7] = [
    Column::new("NETWORK", 8),
    Column::new("SPACE", 16),
    Column::new("NODE", 8),
    Column::new("IN USE", 6).right(),
    Column::new("HOLDS", 5).titled("OWNED").right(),
    Column::new("FREE", 4).right(),
    Column::new("RANGES", 6).right(),
];

pub(super) async fn run(command: Ipam, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Ipam::Usage { network, nodes, format } => {
            let usage = client.ipam_usage(network.as_deref()).await?;
            if format.json {
                return print_json(io, &usage);
            }
            show(io, &usage, nodes, format)
        }
        Ipam::Reclaim(args) => reclaim::reclaim(client, io, args).await,
    }
}

fn show(io: &mut Io<'_>, usage: &Usage, nodes: bool, format: Format) -> Result<(), Failure> {
    if nodes {
        print_table(
            io.out,
            &NODE_COLUMNS,
            io.terminal,
            format.wide,
            node_rows(&usage.spaces, format.wide),
        )?;
    } else {
        print_list(io, format, &POOL_COLUMNS, &usage.spaces, |space| cells(space, format.wide))?;
    }
    print_warnings(io, &usage.spaces, &usage.silent)
}

/// Prints warnings to standard error, which keeps the table parsable.
pub(super) fn print_warnings(
    io: &mut Io<'_>,
    spaces: &[SpaceUsage],
    silent: &[Who],
) -> Result<(), Failure> {
    let label = Tone::Bad.paint("warning:", io.terminal.err_color);
    for warning in spaces.iter().filter_map(|space| space.warning.as_ref()) {
        writeln!(io.err, "{label} {}", text::escaped(warning))?;
    }
    if !silent.is_empty() {
        let silent = join_host_names(silent);
        writeln!(io.err, "{label} no response from {silent}; usage figures may be incomplete")?;
    }
    Ok(())
}

/// Returns one table row per pool and node.
pub(super) fn node_rows(spaces: &[SpaceUsage], wide: bool) -> impl Iterator<Item = Vec<Cell>> {
    let lines = spaces.iter().flat_map(|space| space.nodes.iter().map(move |node| (space, node)));
    lines.map(move |(space, node)| {
        let count = |number: &str| Cell::new(count(number, wide));
        vec![
            Cell::new(space.network.as_deref().unwrap_or("-")),
            Cell::new(&*space.space),
            Cell::new(host_name(&node.node)),
            count(&node.used),
            count(&node.holds),
            count(node.free.as_deref().unwrap_or("?")),
            Cell::new(node.ranges.to_string()),
        ]
    })
}

fn cells(space: &SpaceUsage, wide: bool) -> Vec<Cell> {
    let count = |number: &str| Cell::new(count(number, wide));
    vec![
        Cell::new(space.network.as_deref().unwrap_or("-")),
        Cell::new(&*space.space),
        count(&space.size),
        count(&space.used),
        count(&space.free),
        Cell::new(format!("{}%", space.percent)).tone(tone(space.percent)),
        Cell::new(space.ranges.to_string()),
        Cell::new(space.nodes.len().to_string()),
    ]
}

fn count(number: &str, wide: bool) -> String {
    if wide { number.to_owned() } else { text::count(number) }
}

fn tone(percent: u8) -> Tone {
    match percent {
        90.. => Tone::Bad,
        75.. => Tone::Warning,
        _ => Tone::Good,
    }
}

#[cfg(test)]
mod tests {
    use netnode_api::ipam::{NodeUsage, SpaceKind};

    use super::*;
    use crate::terminal::Terminal;

    fn printed(usage: &Usage, nodes: bool, width: Option<usize>) -> (String, String) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let terminal = Terminal { width, ..Terminal::default() };
        let mut io = Io { out: &mut out, err: &mut err, input: &mut std::io::empty(), terminal };
        show(&mut io, usage, nodes, Format::default()).unwrap();
        (String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
    }

    fn usage() -> Usage {
        let who = |name: &str| Who { id: "ab".repeat(16), name: Some(name.to_owned()) };
        let node = NodeUsage {
            node: who("host-1"),
            used: "3".to_owned(),
            holds: "18446744073709551615".to_owned(),
            free: None,
            ranges: 1,
        };
        let space = SpaceUsage {
            kind: SpaceKind::Subnet,
            space: "fd12:3456:789a:1::/64".to_owned(),
            network: Some("web".to_owned()),
            network_id: Some("cd".repeat(16)),
            size: "18446744073709551615".to_owned(),
            used: "3".to_owned(),
            free: "0".to_owned(),
            percent: 75,
            ranges: 1,
            warning: Some("subnet fd12:3456:789a:1::/64 of network web is 75 % full".to_owned()),
            nodes: vec![node],
        };
        Usage { spaces: vec![space], silent: vec![who("host-1")] }
    }

    #[test]
    fn usage_tables_fit_80_columns_and_warnings_go_to_stderr() {
        for nodes in [false, true] {
            let (out, err) = printed(&usage(), nodes, Some(80));
            assert!(out.lines().all(|line| text::width(line) <= 80), "{out}");
            assert!(out.contains("web") && out.contains("fd12:3456:789a:1::/64"), "{out}");
            assert!(out.contains("1.8e19") && out.contains("host-1") == nodes, "{out}");
            assert!(err.contains("web is 75 % full") && err.contains("no response from host-1"));
        }
    }
}
