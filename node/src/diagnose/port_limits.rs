//! Explains on which addresses of this host a service's port is open, and how to change that. `service ls`, `service
//! inspect`, `doctor` and `why` share these texts.

use std::net::IpAddr;

use ipnet::IpNet;
use netnode_plan::{
    host::{
        planner::PortLimit,
        reach::{DefaultBind, covers},
    },
    records::{PublishMode, PublishedPort},
};

use crate::dataplane::planning::EndpointsSnapshot;

/// Says where the port is open on this host and why, as the predicate of a sentence about the port.
pub(crate) fn describe(limit: &PortLimit) -> String {
    if limit.is_inherited {
        return "is open on all addresses only because it was before the upgrade".to_owned();
    }
    format!("is {}", by_rules(limit))
}

/// The steps that change the port's addresses, as sentences without the final full stop.
pub(crate) fn remedy(limit: &PortLimit) -> String {
    let PortLimit { service, port, reach, is_inherited } = limit;
    let mode = if port.mode == PublishMode::Host { "@host" } else { "" };
    let [v4, v6] = [IpAddr::from([0; 4]), IpAddr::from([0; 16])]
        .map(|at| PublishedPort { bind: Some(at), ..*port });
    let address = format!(
        "give the port its own addresses on all hosts, as in `netnode.publish: bind={v4}{mode}, bind={v6}{mode}`"
    );
    let setting = format!(
        "add {service} to this host's setting `public_services`, and run `netdbctl reload`"
    );
    let steps = match (reach.bind, &reach.private_except) {
        (DefaultBind::Any, _) => setting,
        (_, None) => address,
        (_, Some(_)) => format!("{address}. For public addresses, also {setting}"),
    };
    if !is_inherited {
        return format!("To open it on more addresses, {steps}");
    }
    format!(
        "After `netdbctl service restrict {service} {}` on this host, it is {}. To keep it open, {steps}",
        port.published,
        by_rules(limit)
    )
}

/// Whether a limit matters now, because its port is inherited or it excludes one of this host's addresses.
pub(crate) fn is_in_effect(limit: &PortLimit, shown: &EndpointsSnapshot) -> bool {
    limit.is_inherited
        || shown.setup.addresses.iter().map(IpNet::addr).any(|at| excludes(limit, at))
}

/// Whether the limit closes the port on an address that the port selects.
pub(crate) fn excludes(limit: &PortLimit, address: IpAddr) -> bool {
    let is_selected = limit.port.bind.is_none_or(|bind| covers(bind, address));
    is_selected && !limit.is_inherited && !limit.reach.includes(address)
}

fn by_rules(PortLimit { reach, .. }: &PortLimit) -> String {
    const NO_CONTAINER: &str = "this host has no container of the service";
    match reach.bind {
        DefaultBind::Any => format!("open only on private addresses, because {NO_CONTAINER}"),
        DefaultBind::Unknown => {
            "open only on 127.0.0.1 until Docker has reported its default bind address".to_owned()
        }
        DefaultBind::Address(at) if at.is_unspecified() && reach.private_except.is_some() => {
            format!(
                "open only on private IPv6 addresses, because Docker's default bind address is {at}, and {NO_CONTAINER}"
            )
        }
        DefaultBind::Address(at) if reach.excludes_as_public(at) => {
            format!(
                "closed, because Docker's default bind address {at} is public, and {NO_CONTAINER}"
            )
        }
        DefaultBind::Address(at) => {
            format!("open only on {at}, which is Docker's default bind address")
        }
    }
}
