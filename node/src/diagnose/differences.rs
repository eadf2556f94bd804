//! Finds the restrictions of this host that would apply to a Docker bridge, and don't apply to a cluster network: the
//! user's firewall and routing rules, and Docker's defaults. It only reports, and its callers refuse what is new.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use ipnet::IpNet;
use netnode_api::compose::{BRIDGE_NAME_OPTION, CheckNetwork, DockerDefaults};
use netnode_kernel::host_rules;
use netnode_plan::host::host_rules::HostRule;
use nix::net::if_::if_nametoindex;

use super::Context;
use crate::{runtime::tasks, settings::Accepted};

/// Something by which a rule can recognise a bridge.
enum Name {
    Subnet(IpNet),
    Link(String),
}

/// The result of comparing networks with this host's restrictions.
#[derive(Default)]
pub(crate) struct Restrictions {
    /// Describes each restriction that a network would escape, with the remedies.
    pub(crate) lost: Vec<String>,
    /// Explains that `lost` may be incomplete, because the host's rules couldn't be read.
    pub(crate) unchecked: Option<String>,
}

/// Finds the restrictions that one of `networks` would escape.
pub(crate) async fn lost_restrictions(
    context: &Context,
    networks: &[CheckNetwork],
) -> Restrictions {
    let accepted = context.config_file.accepted();
    let names = networks.iter().flat_map(|network| {
        let names = pinned_names(context, network, &accepted);
        names.into_iter().map(|name| (network.name.clone(), name))
    });
    let names: Vec<_> = names.collect();
    let mut all = Restrictions::default();
    if !names.is_empty() {
        all = tasks::blocking(move || unmatched_rules(&names, host_rules())).await;
    }
    if let Some(docker) = &context.docker
        && networks.iter().any(|it| it.options.is_some())
    {
        let restrictions = netnode_docker::restrictive_defaults(docker).await;
        all.lost.extend(lost_defaults(&restrictions, networks, &accepted));
    }
    all
}

/// The subnets and the interface name that the user has chosen. An internal network has no traffic that a rule could see.
fn pinned_names(context: &Context, network: &CheckNetwork, accepted: &Accepted) -> Vec<Name> {
    if network.internal {
        return Vec::new();
    }
    let subnets =
        network.subnets.iter().filter_map(|it| it.parse::<IpNet>().ok()).map(|it| it.trunc());
    let subnets = subnets.filter(|it| {
        !it.addr().is_unspecified()
            && !context.networks.is_automatic(it)
            && !accepted.has(&it.to_string())
    });
    let link = network.options.as_ref().and_then(|it| it.get(BRIDGE_NAME_OPTION));
    let link = link.filter(|it| !accepted.has(it)).cloned();
    subnets.map(Name::Subnet).chain(link.map(Name::Link)).collect()
}

fn unmatched_rules(names: &[(String, Name)], rules: io::Result<Vec<HostRule>>) -> Restrictions {
    let unchecked = rules.as_ref().err().map(|error| {
        let networks: BTreeSet<_> = names.iter().map(|(network, _)| network).collect();
        format!(
            "failed to read this host's firewall and routing rules: {error}; netnode can't tell whether a rule has \
             stopped matching the containers of network {}. Check for rules that name its subnet or bridge",
            super::list(networks)
        )
    });
    let rules = rules.unwrap_or_default();
    let describe = |(network, name): &(String, Name)| {
        let (kind, name, rule): (_, _, Option<&HostRule>) = match name {
            Name::Subnet(it) => {
                ("subnet", it.to_string(), rules.iter().find(|rule| rule.names_subnet(*it)))
            }
            Name::Link(it) => {
                let exists = if_nametoindex(it.as_str()).is_ok();
                ("interface", it.clone(), rules.iter().find(|rule| rule.names_link(it, exists)))
            }
        };
        Some(format!(
            "{} on this host applies to the {kind} {name} of network {network}, but can't match its containers, because \
             their traffic leaves through a gateway bridge that all networks share. Replace the rule with the label \
             netnode.egress or netnode.allow. To do without the rule, {}",
            rule?.location,
            acceptance(&name)
        ))
    };
    Restrictions { lost: names.iter().filter_map(describe).collect(), unchecked }
}

fn lost_defaults(
    restrictions: &BTreeMap<String, String>,
    networks: &[CheckNetwork],
    accepted: &Accepted,
) -> Vec<String> {
    let describe = |(option, value): (&String, &String)| {
        let short = option.rsplit('.').next().filter(|it| !accepted.has(it))?;
        let escapes = |it: &&CheckNetwork| DockerDefaults::is_escaped(option, it);
        let mut names = networks.iter().filter(escapes).map(|it| &it.name).peekable();
        names.peek()?;
        Some(format!(
            "this host's Docker has the default {option}={value} for new networks, which netnode can't apply to network \
             {}. Set the option on the network to override the default, or {}. The labels netnode.allow and \
             netnode.egress can restrict the containers instead",
            super::list(names),
            acceptance(short)
        ))
    };
    restrictions.iter().filter_map(describe).collect()
}

fn acceptance(name: &str) -> String {
    format!("add {name} to `accept_differences` in netnode.toml and reload netnode")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_rules_are_reported_with_the_networks_that_could_not_be_checked() {
        let names = [("mail".to_owned(), Name::Link("br-mail".into()))];
        let found = unmatched_rules(&names, Err(io::Error::other("no access")));
        let what = found.unchecked.unwrap();
        assert!(what.contains("no access") && what.contains("network mail"), "{what}");
        assert!(found.lost.is_empty());
        assert_eq!(unmatched_rules(&names, Ok(Vec::new())).unchecked, None);
    }
}
