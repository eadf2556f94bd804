//! Tests single decisions. The simulator's scenario `lifecycle` tests them together, with replication.

use alloc::{string::String, vec};

use netnode_api::{
    compose::{OnHost, PROJECT_LABEL, Participation},
    networks::{Network, NetworkConflict, Resource},
};

use super::*;
use crate::{
    cluster::{Claim, tests::network},
    docker::{COMPOSE_PROJECT, MANAGED_LABEL},
    stored::{Link, Role, StoredNetwork},
};

/// Host `a`, whose cluster has the network `web` with the ID `n`.
#[derive(Default)]
struct Host {
    cluster: Cluster,
    created_here: BTreeSet<ClusterId>,
    stored: StoredNetworks,
    creating: BTreeSet<DockerId>,
    in_docker: Vec<EngineNetwork>,
    former_bridges: BTreeSet<String>,
    containers: Vec<Container>,
    now_us: u64,
}

fn web() -> Spec {
    Spec { name: "web".into(), ..Spec::default() }
}

fn claim(host: &str, spec: Spec) -> Claim {
    Claim { network: "n".into(), host: host.into(), spec }
}

impl Host {
    fn with(label: &str) -> Self {
        let networks = vec![network("n", "web", label)];
        let cluster = Cluster { own: "a".into(), is_synced: true, networks, ..Cluster::default() };
        Self { cluster, now_us: u64::MAX, ..Self::default() }
    }

    fn add(&mut self, id: &str, role: Role) {
        let link = Link::Linked("web".into(), "n".into());
        let known = StoredNetwork { link, role, is_listed: true, ..StoredNetwork::default() };
        self.stored.networks.insert(id.into(), known);
        self.in_docker.push(EngineNetwork { id: id.into(), spec: web(), ..Default::default() });
    }

    fn steps(&self) -> Vec<Step> {
        steps(&Snapshot {
            cluster: &self.cluster,
            created_here: &self.created_here,
            stored: &self.stored,
            creating: &self.creating,
            in_docker: &self.in_docker,
            former_bridges: &self.former_bridges,
            containers: Some(&self.containers),
            driver: "netnode",
            now_us: self.now_us,
        })
    }

    fn mirrored(&self) -> Option<Spec> {
        self.steps().into_iter().find_map(|it| match it {
            Step::Mirror(_, spec) => Some(spec),
            _ => None,
        })
    }
}

#[test]
fn an_old_network_whose_claim_has_not_arrived_is_removed_only_by_its_creator() {
    let mut host = Host::with(MANAGED_LABEL);
    assert_eq!(host.steps(), []);
    host.created_here.insert("n".into());
    assert_eq!(host.steps(), [Step::RemoveFromCluster("n".into())]);
    host.now_us = 1;
    assert_eq!(host.steps(), []);
}

#[test]
fn a_network_that_this_host_is_about_to_claim_is_not_removed() {
    let mut host = Host::with(MANAGED_LABEL);
    host.created_here.insert("n".into());
    host.add("d", Role::Own);
    assert_eq!(host.steps(), [Step::Claim("n".into(), web())]);
}

#[test]
fn a_claim_is_released_even_if_netnode_was_killed_after_docker_removed_the_network() {
    let mut host = Host::with(MANAGED_LABEL);
    host.cluster.claims = vec![claim("a", web()), claim("b", web())];
    host.stored.removed.insert("n".into());
    assert_eq!(host.steps(), [Step::Unclaim("n".into(), "a".into())]);
    host.cluster.claims.clear();
    assert_eq!(host.steps(), [Step::RemoveFromCluster("n".into())]);
    host.cluster.on_podman.insert(("n".into(), "b".into()));
    assert_eq!(host.steps(), []);
}

#[test]
fn a_claim_stays_if_the_state_lists_a_network_as_both_linked_and_removed() {
    let mut host = Host::with(MANAGED_LABEL);
    host.cluster.claims.push(claim("a", web()));
    host.add("d", Role::Own);
    host.stored.removed.insert("n".into());
    host.stored.observe(&host.cluster, &host.in_docker);
    assert_eq!(host.steps(), []);
}

#[test]
fn a_claim_stays_if_docker_has_the_network_again_after_a_restore() {
    let mut host = Host::with(MANAGED_LABEL);
    host.cluster.claims.push(claim("a", web()));
    host.stored.removed.insert("n".into());
    host.in_docker.push(EngineNetwork {
        driver: "netnode".into(),
        spec: web(),
        ..Default::default()
    });
    assert_eq!(host.steps(), []);
}

#[test]
fn the_network_of_a_departed_host_is_removed_before_its_claim() {
    let mut host = Host::with(MANAGED_LABEL);
    host.cluster.departed_claims.push(claim("b", web()));
    assert_eq!(host.steps(), [Step::RemoveFromCluster("n".into())]);
    host.cluster.networks.clear();
    assert_eq!(host.steps(), [Step::Unclaim("n".into(), "b".into())]);
}

#[test]
fn a_project_network_is_removed_when_this_host_learns_of_the_last_undo() {
    let mut host = Host::with(PROJECT_LABEL);
    assert_eq!(host.steps(), [], "the first host's row may not have arrived");
    host.stored.removed.insert("n".into());
    assert_eq!(host.steps(), [Step::RemoveFromCluster("n".into())]);
    let record = Participation { networks: ["n".into()].into(), ..Participation::default() };
    host.cluster.projects.participants.push(OnHost { record, ..OnHost::default() });
    assert_eq!(host.steps(), []);
}

#[test]
fn a_host_that_has_not_synchronised_removes_no_network_from_the_cluster() {
    let mut host = Host::with(PROJECT_LABEL);
    host.stored.removed.insert("n".into());
    for (is_synced, removals) in [(false, 0), (true, 1)] {
        host.cluster.is_synced = is_synced;
        let Cluster { projects, networks, .. } = &host.cluster;
        let undo = Undo::new("yes", projects, networks, is_synced);
        assert_eq!((undo.from_docker.len(), undo.from_cluster.len()), (1, removals));
        assert_eq!(release(&host.cluster, &host.stored, &"n".into()).len(), removals);
    }
}

#[test]
fn no_mirror_is_added_while_compose_may_be_replacing_a_bridge() {
    let mut host = Host::with(MANAGED_LABEL);
    let labels = [(COMPOSE_PROJECT.into(), "shop".into())].into();
    host.cluster.claims.push(claim("b", Spec { labels, ..web() }));
    host.containers = vec![Container { project: Some("shop".into()), ..Container::default() }];
    assert!(host.mirrored().is_some(), "a finished job alone prevents nothing");
    host.former_bridges.insert("web".into());
    for (project, is_running, is_added) in
        [("shop", false, false), ("shop", true, true), ("blog", false, true)]
    {
        let project = Some(project.into());
        host.containers = vec![Container { project, is_running, ..Container::default() }];
        assert_eq!(host.mirrored().is_some(), is_added);
    }
}

#[test]
fn a_creation_that_docker_never_finished_does_not_block_mirrors_for_ever() {
    let mut host = Host::with("");
    host.stored.networks.insert("d".into(), StoredNetwork::default());
    assert_eq!(host.steps(), [Step::ForgetUnfinished("d".into())]);
    host.creating.insert("d".into());
    assert_eq!(host.steps(), []);
}

#[test]
fn a_late_mirror_does_not_recreate_a_removed_network() {
    let mut host = Host::with(MANAGED_LABEL);
    host.add("d", Role::Mirror);
    host.stored.networks.values_mut().for_each(|it| it.link = Link::default());
    assert_eq!(host.steps(), [Step::Register("d".into())]);
    host.cluster.networks.clear();
    assert_eq!(host.steps(), [Step::RemoveFromDocker("d".into())]);
}

#[test]
fn one_hosts_conflicting_network_options_are_not_copied_to_docker_on_other_hosts() {
    let mut host = Host::with("");
    host.cluster.claims.push(claim("b", Spec { internal: true, ..web() }));
    assert!(!host.mirrored().unwrap().internal);
}

#[test]
fn a_network_is_not_mirrored_if_docker_has_its_name_or_the_user_has_removed_it() {
    let (mut taken, mut removed, mut ingress) = (Host::with(""), Host::with(""), Host::with(""));
    taken.in_docker.push(EngineNetwork { spec: web(), ..EngineNetwork::default() });
    removed.stored.removed.insert("n".into());
    ingress.cluster.networks[0].name = "ingress".into();
    assert_eq!([taken.steps(), removed.steps(), ingress.steps()], [[], [], []]);
}

#[test]
fn a_mirror_is_removed_if_the_user_created_a_network_with_the_same_name() {
    let mut host = Host::with("");
    host.cluster.claims.push(claim("a", web()));
    host.add("ours", Role::Mirror);
    host.add("users", Role::Own);
    assert_eq!(host.steps(), [Step::RemoveFromDocker("ours".into())]);
    host.containers.push(Container { networks: ["web".into()].into(), ..Container::default() });
    assert_eq!(host.steps(), []);
}

#[test]
fn a_network_that_lost_a_name_conflict_is_not_mirrored_to_docker() {
    for (kind, is_mirrored) in
        [(Resource::Name, false), (Resource::DnsName, true), (Resource::Vni, true)]
    {
        let mut host = Host::with("");
        let conflict = NetworkConflict { kind: Some(kind), claim: String::new(), with: "m".into() };
        host.cluster.networks =
            vec![Network { conflicts: vec![conflict], ..network("n", "web", "") }];
        assert_eq!(host.mirrored().is_some(), is_mirrored, "{kind:?}");
    }
}

/// A host whose Docker has pruned the kept network.
fn pruned(label: &str) -> Host {
    let mut host = Host::with(label);
    host.cluster.kept.insert("n".into());
    host.stored.removed.insert("n".into());
    host
}

#[test]
fn a_kept_network_returns_with_its_configuration_until_the_user_opts_out() {
    let mut host = pruned(MANAGED_LABEL);
    let spec = Spec { labels: [("team".into(), "shop".into())].into(), ..web() };
    host.cluster.claims.push(claim("a", spec.clone()));
    assert_eq!(release(&host.cluster, &host.stored, &"n".into()), []);
    assert!(matches!(&host.steps()[..], [Step::Mirror(_, it)] if it.labels == spec.labels));
    host.cluster.kept.clear();
    let unclaim = Step::Unclaim("n".into(), "a".into());
    assert_eq!(host.steps(), [unclaim, Step::RemoveFromCluster("n".into())]);
}

#[test]
fn a_kept_network_returns_while_the_other_hosts_are_off() {
    let mut host = pruned("");
    host.cluster.is_synced = false;
    assert!(host.mirrored().is_some());
}

#[test]
fn a_kept_network_outlasts_the_only_host_that_has_claimed_it() {
    let mut host = pruned(MANAGED_LABEL);
    host.created_here.insert("n".into());
    host.cluster.departed_claims.push(claim("b", web()));
    assert!(matches!(host.steps()[..], [Step::Unclaim(..), Step::Mirror(..)]));
    host.cluster.is_synced = false;
    assert_eq!(host.steps(), [], "the claim may not have arrived");
}

#[test]
fn an_unused_mirror_claims_a_kept_network_so_that_its_configuration_outlasts_its_creator() {
    for (label, expected) in [(MANAGED_LABEL, vec![Step::Claim("n".into(), web())]), ("", vec![])] {
        let mut host = Host::with(label);
        host.cluster.claims.push(claim("b", web()));
        host.add("d", Role::Mirror);
        assert_eq!(host.steps(), []);
        host.cluster.kept.insert("n".into());
        assert_eq!(host.steps(), expected);
    }
}

#[test]
fn the_mark_has_no_effect_on_a_removed_network_a_duplicate_or_a_project() {
    let (mut gone, mut duplicate) = (pruned(""), pruned(""));
    gone.cluster.networks.clear();
    let conflict =
        NetworkConflict { kind: Some(Resource::Name), claim: String::new(), with: "m".into() };
    duplicate.cluster.networks[0].conflicts.push(conflict);
    for mut host in [gone, duplicate, pruned(PROJECT_LABEL)] {
        host.cluster.claims = vec![claim("a", web()), claim("b", web())];
        assert_eq!(host.steps(), [Step::Unclaim("n".into(), "a".into())]);
    }
}

#[test]
fn a_kept_network_does_not_replace_a_bridge_with_its_name() {
    let mut host = pruned("");
    host.in_docker.push(EngineNetwork { spec: web(), ..EngineNetwork::default() });
    assert_eq!(host.steps(), []);
}
