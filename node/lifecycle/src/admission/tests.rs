//! Tests the admission of Docker networks whose name or subnet the cluster already has.

use alloc::vec;

use super::*;
use crate::{cluster::tests::network, docker::MANAGED_LABEL};

const NONE: &BTreeSet<ClusterId> = &BTreeSet::new();

fn unnamed(subnets: &[&str]) -> StoredNetwork {
    let subnets = subnets.iter().map(|it| (*it).to_owned()).collect();
    StoredNetwork::new(CreateNetwork { subnets, ..CreateNetwork::default() })
}

fn called(name: &str) -> Spec {
    Spec { name: name.into(), ..Spec::default() }
}

#[test]
fn a_subnet_is_shared_only_with_the_network_of_the_same_name() {
    let cluster = Cluster { networks: vec![network("n", "web", "")], ..Cluster::default() };
    let (known, with_devices) = (&unnamed(&["10.0.0.0/20"]), &BTreeSet::new());
    let (same, other) = (called("web"), called("db"));
    let with = |spec| decide(&cluster, Applicant { known, spec, with_devices, removed: NONE });
    assert_eq!(with(None), Ok(Admission::NeedsSpec));
    assert_eq!(with(Some(&same)), Ok(Admission::Join(&cluster.networks[0])));
    assert_eq!(with(Some(&other)), Err(Refusal::SubnetTaken("web".into())));
}

#[test]
fn among_networks_with_one_subnet_the_name_decides() {
    let networks = vec![network("n1", "blog", ""), network("n2", "shop", "")];
    let cluster = Cluster { networks, ..Cluster::default() };
    let (known, with_devices) = (&unnamed(&["10.0.0.0/20"]), &BTreeSet::new());
    let (holders, mut in_docker) = ([&cluster.networks[0], &cluster.networks[1]], vec![]);
    for network in holders {
        assert_eq!(check_unnamed(&holders, &in_docker), Ok(()));
        let spec = called(&network.name);
        let applicant = Applicant { known, spec: Some(&spec), with_devices, removed: NONE };
        assert_eq!(decide(&cluster, applicant), Ok(Admission::Join(network)));
        in_docker.push(EngineNetwork { spec, ..EngineNetwork::default() });
    }
    assert_eq!(check_unnamed(&holders, &in_docker), Err(Refusal::SubnetTaken("blog".into())));
}

#[test]
fn the_network_of_a_project_on_other_hosts_must_be_chosen_explicitly() {
    let networks = vec![network("n", "web", PROJECT_LABEL)];
    let (cluster, known) = (Cluster { networks, ..Cluster::default() }, &unnamed(&[]));
    let (by_chance, mut chosen, with_devices) = (called("web"), called("mine"), &BTreeSet::new());
    chosen.options.insert("netnode.network".into(), "web".into());
    let with =
        |spec| decide(&cluster, Applicant { known, spec: Some(spec), with_devices, removed: NONE });
    assert!(matches!(with(&by_chance), Err(Refusal::ForeignProject { .. })));
    assert!(matches!(with(&chosen), Ok(Admission::Request { .. })));
}

#[test]
fn a_network_with_other_settings_is_replaced_only_if_no_docker_uses_it() {
    let networks = vec![network("n", "web", MANAGED_LABEL)];
    let (mut cluster, mut known) = (Cluster { networks, ..Cluster::default() }, unnamed(&[]));
    known.settings.internal = true;
    let (spec, with_devices) = (called("web"), &["web".into()].into());
    let applicant = Applicant { known: &known, spec: Some(&spec), with_devices, removed: NONE };
    let Ok(Admission::Replace { new, .. }) = decide(&cluster, applicant) else { panic!() };
    assert_eq!(new.subnets, ["10.0.0.0/20"]);
    let unknown = Applicant { with_devices: &BTreeSet::new(), ..applicant };
    assert!(
        matches!(decide(&cluster, unknown), Ok(Admission::Request { .. })),
        "a claim may be late"
    );
    let after_down = Applicant { removed: &["n".into()].into(), ..unknown };
    assert!(matches!(decide(&cluster, after_down), Ok(Admission::Replace { .. })));
    cluster.on_podman.insert(("n".into(), "b".into()));
    assert!(matches!(decide(&cluster, applicant), Ok(Admission::Request { .. })));
}

#[test]
fn a_network_that_remains_for_an_unreachable_host_does_not_reserve_its_subnet() {
    let networks = vec![network("n", "web", MANAGED_LABEL)];
    let (mut cluster, known) =
        (Cluster { networks, ..Cluster::default() }, &unnamed(&["10.0.0.0/20"]));
    let (same, other) = (called("web"), called("shop"));
    let (with_devices, removed) = (&BTreeSet::new(), &["n".into()].into());
    let renamed = Applicant { known, spec: Some(&other), with_devices, removed };
    assert!(matches!(decide(&cluster, renamed), Ok(Admission::Request { .. })));
    let again = Applicant { spec: Some(&same), ..renamed };
    assert_eq!(decide(&cluster, again), Ok(Admission::Join(&cluster.networks[0])));

    let macvlan = CreateNetwork { driver: "macvlan".into(), ..known.settings.clone() };
    let count = |it: &Cluster| blocking_leftovers(it, removed, with_devices, &macvlan).len();
    assert_eq!(count(&cluster), 0);
    cluster.networks[0].driver = "macvlan".into();
    assert_eq!(count(&cluster), 1);
    let in_use = Network { id: "m".into(), name: "lan".into(), ..cluster.networks[0].clone() };
    cluster.networks.push(in_use);
    assert_eq!(count(&cluster), 0);
    cluster.networks.pop();
    cluster.on_podman.insert(("n".into(), "b".into()));
    assert_eq!(count(&cluster), 0);
    assert_eq!(decide(&cluster, renamed), Err(Refusal::SubnetTaken("web".into())));
}
