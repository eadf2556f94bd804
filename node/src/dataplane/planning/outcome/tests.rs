//! Tests that reconciler failures are attributed to the right endpoint.

use netdb::Name;
use netnode_plan::{
    host::links::Mark,
    records::{Mac, MacvlanMode},
};

use super::*;

const MINE: (NetworkId, EndpointId) = (NetworkId([1; 16]), EndpointId([1; 16]));
const OTHER: (NetworkId, EndpointId) = (NetworkId([2; 16]), EndpointId([2; 16]));

fn name(text: &str) -> LinkName {
    LinkName::new(text).unwrap()
}

fn local((network, _): (NetworkId, EndpointId), sandbox: &str) -> Local {
    Local {
        default_route: true,
        ..Local::new(
            network,
            Name::new("api").unwrap(),
            sandbox.into(),
            name("eth0"),
            vec!["10.0.0.2/20".parse().unwrap()],
            Mac([2, 0, 0, 0, 0, 1]),
        )
    }
}

/// Returns the states of two macvlan endpoints in separate sandboxes, after creating the second link failed
/// with `error`.
fn states_after(error: Errno) -> [State; 2] {
    let kind = Kind::Macvlan { parent: name("eth9"), mode: MacvlanMode::Bridge };
    let both = [(MINE, "/run/mine"), (OTHER, "/run/other")];
    let mut wanted = Desired::default();
    for ((network, id), sandbox) in both {
        let link = Link::new(Mark::endpoint(network, id), kind.clone(), 1500);
        wanted.add_link(Netns::Sandbox(sandbox.into()), name("eth0"), link);
    }
    let at = Netns::Sandbox("/run/other".into());
    let link = Box::new(wanted.links[&at][&name("eth0")].clone());
    let add = Action::AddLink { at: at.clone(), name: name("eth0"), link };
    let up = Action::Change { at, name: name("eth0"), change: LinkChange::Up };
    let fail = |action: &Action| Failure { action: action.clone(), error: error.into() };
    let failures = vec![fail(&add), fail(&up)];
    let report = Report { pending: vec![add, up], failures, ..Report::default() };
    assert!(report.is_at_its_end() && !report.is_settled());
    both.map(|(of, sandbox)| state_of(&wanted, &report, of.1, &local(of, sandbox)))
}

#[test]
fn failed_endpoint_does_not_block_other_endpoints_from_being_ready() {
    let [mine, other] = states_after(Errno::ENODEV);
    assert_eq!(mine, State::Ready);
    let message = "the network's parent interface eth9 does not exist on this host";
    assert_eq!(other, State::Error(message.into()));
}

#[test]
fn kernel_errors_are_translated_into_readable_messages() {
    let [_, State::Error(message)] = states_after(Errno::EOPNOTSUPP) else { panic!("no error") };
    assert!(
        message.starts_with("this host's kernel does not support macvlan (CONFIG_MACVLAN)"),
        "{message}"
    );
    let [_, State::Error(message)] = states_after(Errno::EBUSY) else { panic!("no error") };
    assert!(message.contains("eth9 belongs to a bridge"), "{message}");
    let [_, State::Pending(message)] = states_after(Errno::ERESTART) else { panic!("not pending") };
    assert!(message.contains("another program keeps changing the ruleset"), "{message}");
    let [_, State::Error(message)] = states_after(Errno::EXFULL) else { panic!("no error") };
    assert!(message.starts_with("the bridge is full: Linux allows 1,023 ports"), "{message}");
    let [_, State::Pending(message)] = states_after(Errno::EINVAL) else { panic!("not pending") };
    assert_eq!(
        message,
        "failed to create interface eth0 in /run/other: Invalid argument (os error 22)"
    );
}

#[test]
fn vxlan_port_in_use_is_reported() {
    let kind = Kind::Vxlan { vni: 7, port: 4789, local: [192, 0, 2, 1].into(), low_ports: false };
    let (at, vxlan) = (Netns::Network(MINE.0), name("vxlan0"));
    let link = Link::new(Mark::network(MINE.0), kind, 1450);
    let mut wanted = Desired::default();
    wanted.add_link(at.clone(), vxlan.clone(), link);
    let up = Action::Change { at, name: vxlan, change: LinkChange::Up };
    let failures = vec![Failure { action: up.clone(), error: Errno::EADDRINUSE.into() }];
    let report = Report { pending: vec![up], failures, ..Report::default() };
    let state = state_of(&wanted, &report, MINE.1, &local(MINE, "/run/mine"));
    let State::Pending(message) = state else { panic!("{state:?}") };
    assert!(message.starts_with("UDP port 4789 is already in use on this host"), "{message}");
}
