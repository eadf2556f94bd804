//! Reports the ports of services that a local process also uses, or that are open on fewer or more addresses than usual.

use netnode_api::doctor::{Cause, Finding};
use netnode_plan::{
    host::{planner::PortLimit, publish::Published},
    records::{PublishedPort, ServiceRecord},
};

use super::{Inputs, fault, warning};
use crate::{
    dataplane::planning::ports::used_ports,
    diagnose::{Context, list, port_limits},
    endpoints::Endpoints,
};

/// Returns a warning for each port that both a service and a local process use.
pub(super) fn contested_ports(context: &Context) -> Vec<Finding> {
    let (shown, services) = (context.endpoints.watch().borrow().clone(), context.services.all());
    let notes = shown.process_ports.iter().map(|port| {
        let effect = if shown.withheld_ports.contains(port) {
            "Clients don't reach the service here, even while that process is stopped"
        } else {
            "Clients reach the service only while that process is not listening"
        };
        let has_port = |it: &PublishedPort| Published::from(*it).single(port.front.port).as_ref() == Some(port);
        let mut all = services.with_ports().map(|(_, listed)| &listed.record);
        let service = all.find(|it| it.ports.iter().any(has_port)).map_or("SERVICE", |it| it.name.as_str());
        let what = format!(
            "a service publishes {port}, but a process on this host was already using that port. {effect}. Move the \
             process or the service to another port. If you have removed the process permanently, run `netdbctl service \
             claim {service} {}`",
            port.front.port
        );
        warning(Cause::Port, what)
    });
    // Port ranges are not reserved with sockets, so a process can still listen inside a range.
    let open = shown.mesh.open.iter().map(|port| Published::from(*port));
    let open = open.chain(shown.hosted.values().flatten().cloned());
    let shadowed = open.filter(|port| port.front.is_range()).filter_map(|range| {
        let used = used_ports(&range).find(|used| !shown.process_ports.contains(used))?.front.port;
        let what = format!(
            "a process on this host listens on port {used}, but its traffic goes to a service that publishes \
             {range}. Move the process or the service to a different port"
        );
        Some(warning(Cause::Port, what))
    });
    notes.chain(shadowed).collect()
}

/// Returns a note for each port that the upgrade has kept open. The ports that are closed on some of this host's
/// addresses share one note for each reason.
pub(super) fn limited_ports(endpoints: &Endpoints) -> Vec<Finding> {
    let shown = endpoints.watch().borrow().clone();
    let limits: Vec<_> =
        shown.mesh.limits.iter().filter(|it| port_limits::is_in_effect(it, &shown)).collect();
    let name = |it: &PortLimit| format!("{} of service {}", it.port, it.service);
    let (mut notes, mut reported) = (Vec::new(), Vec::new());
    for limit in &limits {
        let (state, remedy) = (port_limits::describe(limit), port_limits::remedy(limit));
        let mut what = format!("on this host, port {} {state}. {remedy}", name(limit));
        if !limit.is_inherited {
            if reported.contains(&&limit.reach) {
                continue;
            }
            reported.push(&limit.reach);
            let others =
                limits.iter().filter(|it| !it.is_inherited && it.reach == limit.reach).skip(1);
            let others: Vec<_> = others.map(|it| name(it)).collect();
            if !others.is_empty() {
                what = format!("{what}. The same applies to {}", list(others));
            }
        }
        notes.push(warning(Cause::Port, what));
    }
    notes
}

/// Reports the services whose `publish_on` is meant to name a host, and doesn't.
pub(super) fn misnamed_hosts(inputs: &Inputs<'_>) -> Vec<Finding> {
    let Inputs { context, members, info, .. } = inputs;
    let (shown, services) = (context.endpoints.watch().borrow().clone(), context.services.all());
    let is_member = |name: &str| {
        members.iter().any(|it| it.name.as_ref().is_some_and(|it| it.as_str() == name))
    };
    let mistake = |entry: &str| match entry.split_once('=').map(|it| (it.0.trim(), it.1.trim())) {
        Some(("host", name)) if !is_member(name) => {
            Some(format!("no host is named {name}. Correct the name"))
        }
        None if entry == info.node.name.as_str() => {
            Some(format!("{entry} is read as a label, which this host lacks. Write `host={entry}`"))
        }
        _ => None,
    };
    let describe = |record: &ServiceRecord| {
        let is_elsewhere = record.ports.iter().any(|it| shown.mesh.elsewhere.contains(it));
        let hosts = record.publish_on.as_ref().filter(|_| is_elsewhere)?;
        let why = hosts.split(',').map(str::trim).find_map(mistake)?;
        Some(fault(
            Cause::Port,
            format!("service {} is to be published on `{hosts}`, but {why}", record.name),
        ))
    };
    services.with_ports().filter_map(|(_, listed)| describe(&listed.record)).collect()
}
