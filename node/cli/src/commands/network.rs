//! The `network` commands, which create, list, inspect, keep and remove networks.

mod keep;

use std::collections::BTreeMap;

use netnode_api::{
    client::Client,
    compose::CheckNetwork,
    endpoints::Endpoint,
    ipam::SpaceUsage,
    naming::HostNames,
    networks::{CreateNetwork, Network as ApiNetwork, NetworkDetail, Subnet},
    values::Driver,
};
use serde::Serialize;

use super::{
    endpoint, heading, hosts,
    ipam::{NODE_COLUMNS, node_rows, print_warnings},
    print_fields, print_json, print_list, remove_each,
};
use crate::{
    Io,
    args::network::{Create, Network},
    failure::Failure,
    layout::{Cell, Column, print_fitted},
    terminal::Tone,
    text,
};

const COLUMNS: [Column; 6] = [
    Column::new("ID", 8),
    Column::new("NAME", 8),
    Column::new("DRIVER", 7),
    Column::new("SCOPE", 7),
    Column::new("SUBNETS", 18),
    Column::new("STATE", 5),
];

const ENDPOINT_COLUMNS: [Column; 4] = [
    Column::new("NAME", 8),
    Column::new("ADDRESSES", 14),
    Column::new("INTERFACE", 5),
    Column::new("STATE", 5),
];

/// The output of `network inspect`.
#[derive(Serialize)]
struct Inspected<'a> {
    #[serde(flatten)]
    detail: &'a NetworkDetail,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    kept: bool,
}

pub(super) async fn run(command: Network, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Network::Create(options) => create(options, client, io).await,
        Network::Ls { format } => {
            let networks = client.networks().await?;
            print_list(io, format, &COLUMNS, &networks, cells)
        }
        Network::Inspect { network, json } => {
            let detail = client.network(&network).await?;
            let kept = keep::is_kept(client, &detail.network).await?;
            if json.json {
                return print_json(io, &Inspected { detail: &detail, kept });
            }
            inspect(io, &Inspected { detail: &detail, kept }, &hosts::names(client).await?)
        }
        Network::Keep { network, off, json } => {
            keep::run(client, io, &network, !off, json.json).await
        }
        Network::Rm { networks, force, json } => {
            let remove = async |name: &str| {
                if force {
                    client.force_remove_network(name).await
                } else {
                    client.remove_network(name).await
                }
            };
            remove_each(io, &networks, json.json, remove).await
        }
    }
}

async fn create(options: Create, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let json = options.json.json;
    let mut aux_addresses = BTreeMap::new();
    for (name, address) in options.aux_address {
        if let Some(first) = aux_addresses.insert(name.clone(), address.clone()) {
            let message = format!(
                "--aux-address {name} is specified twice ({first} and {address}); use a different name for each address"
            );
            return Err(Failure::Usage(message));
        }
    }
    let isolate = options.isolate.then(|| ("isolate".to_owned(), "true".to_owned()));
    let request = CreateNetwork {
        name: options.name,
        driver: options.driver,
        scope: options.scope,
        subnets: options.subnet,
        ip_ranges: options.ip_range,
        gateways: options.gateway,
        aux_addresses,
        options: options.opt.into_iter().chain(isolate).collect(),
        ipv6: options.ipv6,
        internal: options.internal,
        attachable: options.attachable,
        labels: options.label.into_iter().collect(),
        ..CreateNetwork::default()
    };
    check_rules(client, &request).await?;
    let network = client.create_network(&request).await?;
    if json {
        print_json(io, &network)?;
    } else {
        writeln!(io.out, "{}", network.id)?;
    }
    Ok(())
}

/// Refuses a subnet that one of this host's rules names. Only an overlay that isn't routed hides its addresses from them.
async fn check_rules(client: &Client, request: &CreateNetwork) -> Result<(), Failure> {
    let CreateNetwork { name, subnets, internal, options, .. } = request.clone();
    let is_routed = options.get("routed").is_some_and(|it| it != "false");
    if subnets.is_empty() || request.driver() != Some(Driver::Overlay) || is_routed {
        return Ok(());
    }
    let lost =
        client.check_network(&CheckNetwork { name, subnets, internal, options: None }).await?;
    if lost.is_empty() { Ok(()) } else { Err(Failure::Failed(lost.join("\n"))) }
}

fn cells(network: &ApiNetwork) -> Vec<Cell> {
    let subnets: Vec<&str> = network.subnets.iter().map(|subnet| &*subnet.subnet).collect();
    vec![
        Cell::new(text::short_id(&network.id)),
        Cell::new(&*network.name),
        Cell::new(&*network.driver),
        Cell::new(&*network.scope),
        Cell::new(subnets.join(" ")),
        state(network),
    ]
}

fn state(network: &ApiNetwork) -> Cell {
    let Some(conflict) = network.conflicts.first() else {
        return Cell::new("ready").tone(Tone::Good);
    };
    let with = text::short_id(&conflict.with);
    Cell::new(format!("conflict: network {with} already uses {}", conflict.claim)).tone(Tone::Bad)
}

fn endpoint_cells(endpoint: &Endpoint, hosts: &HostNames) -> Vec<Cell> {
    vec![
        Cell::new(hosts.show_endpoint(endpoint)),
        Cell::new(endpoint.addresses.join(" ")),
        Cell::new(&*endpoint.interface),
        endpoint::state_cell(endpoint),
    ]
}

fn inspect(io: &mut Io<'_>, inspected: &Inspected<'_>, hosts: &HostNames) -> Result<(), Failure> {
    let (detail, network) = (inspected.detail, &inspected.detail.network);
    let yes = |what: bool| if what { "yes" } else { "no" };
    let mut facts = vec![
        ("id", network.id.clone()),
        ("name", network.name.clone()),
        ("driver", network.driver.clone()),
        ("scope", network.scope.clone()),
        ("created", text::timestamp(network.created_us)),
        ("internal", yes(network.internal).to_owned()),
        ("attachable", yes(network.attachable).to_owned()),
    ];
    facts.extend(inspected.kept.then(|| ("kept", "yes".to_owned())));
    let named = |(name, value): (&String, &String)| format!("{name}={value}");
    facts.extend(network.options.iter().map(|option| ("option", named(option))));
    facts.extend(network.labels.iter().map(|label| ("label", named(label))));
    for Subnet { subnet, gateway, ip_range, aux_addresses } in &network.subnets {
        facts.push(("subnet", subnet.clone()));
        let usage = detail.usage.iter().find(|usage| usage.space == *subnet);
        let full = |of: &SpaceUsage| format!("{} of {}, {} %", of.used, of.size, of.percent);
        facts.extend(usage.map(|usage| ("  in use", full(usage))));
        facts.extend(gateway.iter().map(|gateway| ("  gateway", gateway.clone())));
        facts.extend(ip_range.iter().map(|range| ("  ip-range", range.clone())));
        facts.extend(aux_addresses.iter().map(|aux| ("  aux", named(aux))));
    }
    for conflict in &network.conflicts {
        let state = format!("conflict: network {} already uses {}", conflict.with, conflict.claim);
        facts.push(("state", state));
    }
    facts.extend(
        detail.obstacle.iter().map(|why| ("state", format!("unavailable on this host: {why}"))),
    );
    if network.conflicts.is_empty() && detail.obstacle.is_none() {
        facts.push(("state", "ready".to_owned()));
    }
    print_fields(io, 12, &facts)?;
    if !detail.endpoints.is_empty() {
        heading(io, "endpoints on this host")?;
        print_fitted(
            io.out,
            &ENDPOINT_COLUMNS,
            io.terminal,
            detail.endpoints.iter().map(|it| endpoint_cells(it, hosts)),
        )?;
    }
    // Every node is assigned a share of the free addresses, so most nodes would be listed. Hide the nodes that have
    // allocated none; `ipam usage --nodes` lists them all.
    let mut usage = detail.usage.clone();
    for space in &mut usage {
        space.nodes.retain(|node| node.used != "0");
    }
    if usage.iter().any(|space| !space.nodes.is_empty()) {
        heading(io, "addresses in use per host")?;
        print_fitted(io.out, &NODE_COLUMNS, io.terminal, node_rows(&usage, false))?;
    }
    print_warnings(io, &detail.usage, &detail.silent)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::terminal::Terminal;

    fn inspected(detail: &NetworkDetail) -> String {
        let (mut out, mut err, mut input) = (Vec::new(), Vec::new(), std::io::empty());
        let terminal = Terminal::default();
        let mut io = Io { out: &mut out, err: &mut err, input: &mut input, terminal };
        inspect(&mut io, &Inspected { detail, kept: false }, &HostNames::default()).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn inspect_shows_the_state_of_the_network_and_its_endpoints() {
        let detail: NetworkDetail = serde_json::from_value(json!({
            "network": {
                "id": "ab", "name": "web", "driver": "overlay", "scope": "cluster", "subnets": [],
                "options": {}, "internal": false, "attachable": false, "labels": {},
                "created_us": 1, "conflicts": [],
            },
            "usage": [],
            "silent": [],
            "endpoints": [{
                "id": "cd", "name": "api-1", "aliases": [], "network": "ab", "netns": "/run/api",
                "interface": "eth0", "addresses": ["10.0.0.2/20"], "mac": "", "published": [],
                "default_route": true, "gw_priority": 0,
                "state": { "state": "pending", "why": "the kernel was not asked yet" },
            }],
        }))
        .unwrap();
        let shown = inspected(&detail);
        assert!(shown.contains("state        ready\n"), "{shown}");
        assert!(shown.contains("api-1\t10.0.0.2/20\teth0\tpending: the kernel"), "{shown}");
    }
}
