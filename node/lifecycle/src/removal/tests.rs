//! Tests the order of the checks, and the sources that the simulator doesn't model.

use alloc::{string::ToString, vec};

use RemovalIntent::{Replaced, Requested, Unused};
use netnode_api::compose::PROJECT_LABEL;

use super::*;
use crate::{
    cluster::{CLAIMS_TABLE, tests::network},
    docker::MANAGED_LABEL,
};

const REMOVE: Verdict = Verdict::Remove { despite: Vec::new() };

fn synced(network: &Network) -> Cluster {
    Cluster {
        own: "a".into(),
        is_synced: true,
        networks: vec![network.clone()],
        ..Cluster::default()
    }
}

/// The evidence of host `a`, whose only peer is `b`.
fn evidence(cluster: &Cluster, contact: Contact) -> Evidence<'_> {
    Evidence {
        network: &cluster.networks[0],
        cluster,
        hosts: [("b".into(), contact)].into(),
        endpoint_owners: BTreeSet::new(),
        traces: Traces::default(),
        has_devices: false,
        services: Vec::new(),
    }
}

fn request(intent: RemovalIntent) -> RemoveNetwork {
    RemoveNetwork { intent, ..RemoveNetwork::default() }
}

fn only_b<T: FromIterator<HostId>>() -> T {
    ["b".into()].into_iter().collect()
}

#[test]
fn every_running_host_is_asked_and_its_response_or_a_later_row_keeps_the_network() {
    let cluster = synced(&network("n1", "web", MANAGED_LABEL));
    let in_use = Verdict::Refuse(Refusal::Endpoints(only_b()));
    for intent in [Requested, Unused, Replaced] {
        let forced = RemoveNetwork { force: true, ..request(intent) };
        assert_eq!(decide(&evidence(&cluster, Contact::Unasked), forced), Verdict::Ask(only_b()));
        assert_eq!(decide(&evidence(&cluster, Contact::InUse), forced), in_use);
        let idle = evidence(&cluster, Contact::Idle);
        assert_eq!(decide(&idle, request(intent)), REMOVE);
        assert_eq!(decide(&Evidence { endpoint_owners: only_b(), ..idle }, forced), in_use);
    }
}

#[test]
fn a_host_that_returns_is_asked_and_a_host_that_fails_after_its_response_is_absent() {
    assert_eq!(Contact::of(false, None), Contact::Absent);
    assert_eq!(Contact::of(true, None), Contact::Unasked);
    assert_eq!(Contact::of(true, Some(Contact::Absent)), Contact::Absent);
    assert_eq!(Contact::of(false, Some(Contact::Idle)), Contact::Absent);
    assert_eq!(Contact::of(false, Some(Contact::InUse)), Contact::InUse);
}

#[test]
fn the_traces_that_keep_a_network_for_an_absent_host_depend_on_the_intent() {
    let cluster = synced(&network("n1", "web", MANAGED_LABEL));
    let forgotten = Traces { range_owners: only_b(), ..Traces::default() };
    let idle = Traces { remembered: only_b(), ..forgotten.clone() };
    let attached = Traces { attached: only_b(), ..idle.clone() };
    for (traces, refused) in [
        (Traces::default(), &[][..]),
        (Traces { outside_docker: only_b(), ..Traces::default() }, &[Requested, Unused, Replaced]),
        (Traces { host_only: only_b(), ..attached.clone() }, &[Unused]),
        (Traces { host_only: only_b(), ..forgotten.clone() }, &[Unused]),
        (attached, &[Requested, Unused, Replaced]),
        (idle, &[Unused]),
        (forgotten, &[Requested, Unused]),
    ] {
        let known = Evidence { traces, ..evidence(&cluster, Contact::Absent) };
        for intent in [Requested, Unused, Replaced] {
            let forced = RemoveNetwork { force: true, ..request(intent) };
            let expected = if refused.contains(&intent) {
                [
                    Verdict::Refuse(Refusal::AbsentHosts(only_b())),
                    Verdict::Remove { despite: only_b() },
                ]
            } else {
                [REMOVE, REMOVE]
            };
            let verdicts = [decide(&known, request(intent)), decide(&known, forced)];
            assert_eq!(verdicts, expected, "{intent:?} {:?}", known.traces);
        }
    }
}

#[test]
fn the_user_must_wait_for_a_host_whose_docker_may_restart_a_container_at_boot() {
    let mut cluster = synced(&network("n1", "web", "other"));
    let traces = Traces { remembered: only_b(), range_owners: only_b(), ..Traces::default() };
    cluster.add_row(CLAIMS_TABLE, b"n1/b", b"{}", &only_b());
    let shut_down = Evidence { traces, ..evidence(&cluster, Contact::Absent) };
    assert_eq!(
        decide(&shut_down, request(Requested)),
        Verdict::Refuse(Refusal::AbsentHosts(only_b()))
    );
    assert_eq!(decide(&evidence(&cluster, Contact::Idle), request(Requested)), REMOVE);
}

#[test]
fn devices_and_services_keep_a_network_even_against_force() {
    let cluster = synced(&network("n1", "web", MANAGED_LABEL));
    let forced = RemoveNetwork { force: true, ..request(Requested) };
    let with_devices = Evidence { has_devices: true, ..evidence(&cluster, Contact::Idle) };
    assert_eq!(decide(&with_devices, forced), Verdict::Refuse(Refusal::Devices));
    assert_eq!(decide(&with_devices, request(Replaced)), Verdict::Refuse(Refusal::Devices));
    assert_eq!(decide(&with_devices, RemoveNetwork { keep_devices: true, ..forced }), REMOVE);
    let services = vec!["db".to_string()];
    let with_services =
        Evidence { services: services.clone(), ..evidence(&cluster, Contact::Idle) };
    assert_eq!(decide(&with_services, forced), Verdict::Refuse(Refusal::Services(services)));
}

#[test]
fn only_the_user_removes_a_network_that_is_needed_or_whose_users_are_unknown() {
    let managed = synced(&network("n1", "web", MANAGED_LABEL));
    let needed = |need| Refusal::Needed(need);
    for (cluster, refusal) in [
        (synced(&network("n1", "web", "other")), needed(Need::Manual)),
        (Cluster { kept: ["n1".into()].into(), ..managed.clone() }, needed(Need::Kept)),
        (
            Cluster { on_podman: [("n1".into(), "b".into())].into(), ..managed.clone() },
            needed(Need::Podman("b".into())),
        ),
        (Cluster { is_synced: false, ..managed }, Refusal::NotSynced),
    ] {
        for intent in [Unused, Replaced] {
            let verdict = decide(&evidence(&cluster, Contact::Unasked), request(intent));
            assert_eq!(verdict, Verdict::Refuse(refusal.clone()));
        }
        assert_eq!(decide(&evidence(&cluster, Contact::Idle), request(Requested)), REMOVE);
    }
    let of_project = synced(&network("n1", "web", PROJECT_LABEL));
    let idle = evidence(&of_project, Contact::Idle);
    assert_eq!(decide(&idle, request(Unused)), REMOVE);
    assert_eq!(decide(&idle, request(Replaced)), Verdict::Refuse(needed(Need::Manual)));
}

#[test]
fn a_reservation_or_a_local_network_waits_for_no_other_host() {
    let reservation = network("n1", "docker-subnet-1", MANAGED_LABEL);
    let local = Network { scope: "local".into(), ..network("n1", "web", "other") };
    for (network, intent) in [(reservation, Unused), (local, Requested)] {
        let cluster = Cluster { is_synced: false, ..synced(&network) };
        let traces = Traces { range_owners: only_b(), ..Traces::default() };
        for contact in [Contact::Unasked, Contact::Absent] {
            let known = Evidence { traces: traces.clone(), ..evidence(&cluster, contact) };
            assert_eq!(decide(&known, request(intent)), REMOVE);
            let used = Evidence { endpoint_owners: ["a".into()].into(), ..known };
            assert!(matches!(decide(&used, request(intent)), Verdict::Refuse(_)));
        }
    }
}
