//! Builds the commands of each firewall's tool.

use alloc::{borrow::ToOwned, format, string::String, vec, vec::Vec};

use crate::{
    ADMIN_TABLE, Allow, Arguments, Firewall, FirewallChange, Fix, IptablesRule, Opening, Step,
    UfwRule, place,
};

const PERMANENT: &str = "firewall-cmd --permanent";

/// Builds the changes of a fix. All names in the fix must be plain words, which need no quoting.
pub(crate) fn build(Fix { firewall, allow }: &Fix) -> Option<Vec<FirewallChange>> {
    Some(match firewall {
        Firewall::Firewalld { zone } => {
            firewalld(zone.as_deref(), allow)?.into_iter().map(FirewallChange::Other).collect()
        }
        Firewall::Ufw => ufw(allow)?.into_iter().map(FirewallChange::Ufw).collect(),
        Firewall::Iptables { v4, is_legacy, table, chain } => {
            let (chain, before) = place(chain);
            let (version, legacy) =
                (if *v4 { "" } else { "6" }, if *is_legacy { "-legacy" } else { "" });
            let table = if table == "filter" { String::new() } else { format!("-t {table}") };
            let tool = format!("ip{version}tables{legacy} {table}");
            let rule = |spec| IptablesRule { tool: tool.clone(), chain: chain.to_owned(), spec };
            let change = |rule: IptablesRule| match before {
                Some(number) => FirewallChange::Other(Step::Run(rule.insert(number))),
                None => FirewallChange::Append(rule),
            };
            iptables(allow)?.into_iter().map(rule).map(change).collect()
        }
        Firewall::Nft { table, .. } if table != ADMIN_TABLE => return None,
        Firewall::Nft { family, table, chain } => {
            let (chain, before) = place(chain);
            let (verb, place) = (before.map_or("add", |_| "insert"), selector(before, "position"));
            let add =
                |rule| run(&format!("nft {verb} rule {family} {table} {chain} {place} {rule}"));
            nft(allow)?.into_iter().map(add).map(FirewallChange::Other).collect()
        }
    })
}

fn ufw(allow: &Allow) -> Option<Vec<UfwRule>> {
    let route =
        |way: &str, name: &str| UfwRule { is_route: true, traffic: format!("{way} on {name}") };
    Some(match allow {
        Allow::Port { opening, is_outgoing, interface } => {
            let on = selector(interface.as_deref(), if *is_outgoing { "out on" } else { "in on" });
            let on = if on.is_empty() && *is_outgoing { "out" } else { &on };
            let what = match (parts(*opening), interface) {
                ((protocol, Some(port)), None) => format!("{port}/{protocol}"),
                ((protocol, Some(port)), Some(_)) => format!("proto {protocol} to any port {port}"),
                ((protocol, None), _) => format!("proto {protocol} from any"),
            };
            vec![UfwRule { is_route: false, traffic: format!("{on} {what}") }]
        }
        Allow::Forwarding { prefixes, interfaces } => patterns(prefixes, '+', interfaces)
            .flat_map(|name| ["in", "out"].map(|way| route(way, &name)))
            .collect(),
        // One rule for packets from the bridge is enough, because ufw accepts replies by default.
        Allow::Egress { bridge } => vec![route("in", bridge)],
        Allow::Relay { .. } => return None,
    })
}

fn iptables(allow: &Allow) -> Option<Vec<String>> {
    Some(match allow {
        Allow::Port { opening, is_outgoing, interface } => {
            let (protocol, port) = parts(*opening);
            let on = selector(interface.as_deref(), if *is_outgoing { "-o" } else { "-i" });
            vec![format!("{on} -p {protocol} {} -j ACCEPT", selector(port, "--dport"))]
        }
        Allow::Forwarding { prefixes, interfaces } => patterns(prefixes, '+', interfaces)
            .flat_map(|name| ["-i", "-o"].map(|way| format!("{way} {name} -j ACCEPT")))
            .collect(),
        Allow::Egress { bridge } => vec![
            format!("-i {bridge} -j ACCEPT"),
            format!("-o {bridge} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"),
        ],
        Allow::Relay { .. } => return None,
    })
}

fn nft(allow: &Allow) -> Option<Vec<String>> {
    Some(match allow {
        Allow::Port { opening, is_outgoing, interface } => {
            let on =
                selector(interface.as_deref(), if *is_outgoing { "oifname" } else { "iifname" });
            vec![match parts(*opening) {
                (protocol, Some(port)) => format!("{on} {protocol} dport {port} accept"),
                (protocol, None) => format!("{on} meta l4proto {protocol} accept"),
            }]
        }
        Allow::Forwarding { prefixes, interfaces } => patterns(prefixes, '*', interfaces)
            .flat_map(|name| ["iifname", "oifname"].map(|way| format!("{way} \"{name}\" accept")))
            .collect(),
        Allow::Egress { bridge } => {
            vec![
                format!("iifname {bridge} accept"),
                format!("oifname {bridge} ct state established,related accept"),
            ]
        }
        Allow::Relay { .. } => return None,
    })
}

fn firewalld(zone: Option<&str>, allow: &Allow) -> Option<Vec<Step>> {
    Some(match allow {
        // netnode offers no firewalld fix for these cases. firewalld filters outgoing packets only if the administrator
        // has written a policy for that, and Docker manages the zone of its own bridges.
        Allow::Port { is_outgoing: true, .. } | Allow::Egress { .. } => return None,
        Allow::Port { opening, .. } => {
            let zone = zone.map_or_default(|zone| format!("--zone={zone}"));
            let what = match parts(*opening) {
                (protocol, Some(port)) => format!("port={port}/{protocol}"),
                (protocol, None) => format!("protocol={protocol}"),
            };
            ["firewall-cmd", PERMANENT]
                .map(|tool| run(&format!("{tool} {zone} --add-{what}")))
                .into()
        }
        // firewalld forwards packets only between zones, so put netnode's bridges in a zone of their own. Copy the
        // default zone's services and ports into it, so that containers can still reach the same host ports.
        Allow::Forwarding { prefixes, interfaces } => {
            let set = || Arguments::split(&format!("{PERMANENT} --zone=netnode"));
            let add = patterns(prefixes, '+', interfaces)
                .fold(set(), |all, it| all.with(&format!("--add-interface={it}")));
            let copy = |kind| {
                let list = Arguments::split(&format!("{PERMANENT} --list-{kind}s"));
                Step::ForEach(list, set().with(&format!("--add-{kind}")))
            };
            let zone = vec![
                firewalld_create("zone", "netnode"),
                Step::Run(add),
                copy("service"),
                copy("port"),
            ];
            // With the last priority, the administrator's own policies take precedence.
            let settings = ["--set-priority=32767", "--set-target=ACCEPT"];
            [zone, firewalld_policy("netnode-out", "netnode", &settings)].concat()
        }
        Allow::Relay { network, prefix_len } => {
            let range = format!("address={network}/{prefix_len}");
            let rule = format!(
                "--add-rich-rule=rule family=ipv4 source {range} destination {range} accept"
            );
            firewalld_policy("netnode-relay", "ANY", &[&rule])
        }
    })
}

fn firewalld_policy(name: &str, from: &str, settings: &[&str]) -> Vec<Step> {
    // firewall-cmd takes one kind of change at a time.
    let zones = [&format!("--add-ingress-zone={from}"), "--add-egress-zone=ANY"];
    let change =
        |it: &&str| Step::Run(Arguments::split(&format!("{PERMANENT} --policy={name}")).with(it));
    let changes: Vec<_> = zones.iter().chain(settings).map(change).collect();
    [&[firewalld_create("policy", name)][..], &changes, &[run("firewall-cmd --reload")]].concat()
}

/// Creates a zone or policy if it does not exist.
fn firewalld_create(kind: &str, name: &str) -> Step {
    let [find, create] = ["path", "new"]
        .map(|verb| Arguments::split(&format!("{PERMANENT} --{verb}-{kind}={name}")));
    Step::Unless(find, create)
}

fn run(line: &str) -> Step {
    Step::Run(Arguments::split(line))
}

fn parts(opening: Opening) -> (&'static str, Option<u16>) {
    match opening {
        Opening::Udp(port) => ("udp", Some(port)),
        Opening::Tcp(port) => ("tcp", Some(port)),
        Opening::Esp => ("esp", None),
    }
}

/// Formats an optional part of a firewall rule as `KEYWORD VALUE`, or returns an empty string if `value` is `None`.
fn selector(value: Option<impl core::fmt::Display>, keyword: &str) -> String {
    value.map_or_default(|value| format!("{keyword} {value}"))
}

fn patterns(prefixes: &[String], wildcard: char, names: &[String]) -> impl Iterator<Item = String> {
    prefixes.iter().map(move |prefix| format!("{prefix}{wildcard}")).chain(names.iter().cloned())
}
