//! Tests of the decisions about holders. All take the view of host `a`.

use alloc::{format, string::String, vec, vec::Vec};

use netnode_api::compose::{
    Choice, InstanceKind,
    InstanceOrigin::{EarlierRelease, Start, Starting, Upgrade},
    OnHost, Placement, Projects,
};

use super::{containers::MAX_REMOVED_CONTAINERS, *};

const NOW: i64 = 7;

fn db(rank: i64, is_lasting: bool) -> Instance {
    Instance {
        project: "shop".into(),
        service: "db".into(),
        networks: ["n".into()].into(),
        network_names: ["shop_default".into()].into(),
        rank,
        origin: Start,
        is_lasting,
        ..Instance::default()
    }
}

fn on<T>(host: &str, record: T) -> OnHost<T> {
    let (host_id, is_self) = (host.into(), host == "a");
    OnHost { host_id, host: host.into(), is_self, is_expired: false, is_lost: false, record }
}

fn projects(rows: &[(&str, Instance)]) -> Projects {
    let rows = rows.iter().map(|(host, row)| on(host, row.clone()));
    let (instances, label_uses) = rows.partition(|it| it.record.kind == InstanceKind::Data);
    Projects { instances, label_uses, ..Projects::default() }
}

fn taking_part(mut all: Projects, host: &str) -> Projects {
    let (networks, services) = (["n".into()].into(), [("db".into(), String::new())].into());
    let row = Participation { project: "shop".into(), networks, services, ..Default::default() };
    all.participants.push(on(host, row));
    all
}

fn host(containers: &[(Activity, Instance)]) -> Host {
    let container = |(activity, instance): &(_, Instance)| DataContainer {
        instance: instance.clone(),
        activity: *activity,
    };
    Host {
        id: "a".into(),
        containers: containers.iter().map(container).collect(),
        ..Host::default()
    }
}

/// Applies writes, and returns this host's row.
fn apply(all: &mut Projects, writes: Vec<Write>) -> Option<Instance> {
    for write in writes {
        match write {
            Write::Participation(_, row) => {
                all.participants.iter_mut().find(|it| it.is_self).unwrap().record = row;
            }
            Write::Instance(_, ref row) | Write::EraseInstance(_, ref row) => {
                all.instances.retain(|it| !it.is_self || it.record.key() != row.key());
                let is_stored = matches!(write, Write::Instance(..));
                all.instances.extend(is_stored.then(|| on("a", row.clone())));
            }
            Write::Decision(..) | Write::EraseDecision(..) => {}
        }
    }
    all.own_instance(&db(0, true)).map(|it| it.record.clone())
}

fn review(all: &mut Projects, host: &Host) -> Option<Instance> {
    let row = apply(all, record(all, host, NOW));
    assert_eq!(record(all, host, NOW + 1), [], "a second review writes nothing");
    row
}

fn run(all: &mut Projects, given: Command) -> Result<Option<Instance>, Refusal> {
    let target =
        Target { project: "shop", service: "db", host_project: "shop-a", ..Target::default() };
    command(all, &"a".into(), (given, target), NOW).map(|writes| apply(all, writes))
}

fn is_refused(all: &Projects, local: &Instance) -> bool {
    admit(all, local, NOW).is_err()
}

#[test]
fn a_second_container_is_refused_also_on_a_network_that_was_created_again() {
    let all = projects(&[("b", db(1, true))]);
    let elsewhere = |name: &str| Instance {
        networks: ["new".into()].into(),
        network_names: [name.into()].into(),
        ..db(0, true)
    };
    assert!(is_refused(&all, &db(0, true)) && is_refused(&all, &elsewhere("shop_default")));
    assert!(!is_refused(&all, &elsewhere("other")));
    assert!(!is_refused(&all, &Instance { project: "blog".into(), ..db(0, true) }));
    let holding = projects(&[("a", db(1, true)), ("b", db(2, true))]);
    assert!(
        !is_refused(&holding, &db(0, true)) && !is_refused(&holding, &elsewhere("shop_default"))
    );
}

#[test]
fn a_copy_from_before_the_upgrade_can_be_recreated_until_a_host_is_promoted() {
    for (origin, first, stays) in
        [(EarlierRelease, 1, true), (Upgrade, 1, true), (Upgrade, -1, false), (Start, 1, false)]
    {
        let of = |rank| Instance { origin, ..db(rank, false) };
        let mut all = projects(&[("b", of(first)), ("a", of(2))]);
        assert_eq!(is_refused(&all, &db(0, false)), !stays, "{origin:?} {first}");
        assert_eq!(review(&mut all, &host(&[])).is_some(), stays, "{origin:?} {first}");
        assert_eq!(is_refused(&all, &db(0, false)), !stays, "{origin:?} {first}");
    }
}

#[test]
fn a_holder_can_be_recreated_beside_a_container_from_before_the_upgrade() {
    let mut all =
        projects(&[("a", db(1, false)), ("b", Instance { origin: Upgrade, ..db(2, false) })]);
    assert!(review(&mut all, &host(&[])).is_some());
    assert!(!is_refused(&all, &db(0, false)));
}

#[test]
fn removed_containers_from_before_the_upgrade_keep_each_others_rows_only_for_an_update() {
    let removed =
        |rank| Instance { origin: Upgrade, is_removed: true, removed_us: NOW, ..db(rank, false) };
    for other_rank in [1, 3] {
        let all = projects(&[("a", removed(2)), ("b", removed(other_rank))]);
        let is_erased = |after_us| {
            matches!(record(&all, &host(&[]), NOW + after_us)[..], [Write::EraseInstance(..)])
        };
        assert!(!is_erased(RECREATION_TIMEOUT_US - 1) && is_erased(RECREATION_TIMEOUT_US));
    }
}

#[test]
fn a_container_holds_nothing_if_it_is_known_never_to_have_run() {
    let mut all = projects(&[]);
    let starting = admit(&all, &db(0, true), NOW).unwrap().unwrap();
    apply(&mut all, vec![Write::Instance("a".into(), starting)]);
    let created = host(&[(Activity::New, db(0, true))]);
    let admitted = Host { starting: [db(0, true).key()].into(), ..created.clone() };
    assert_eq!(review(&mut all, &admitted).unwrap().origin, Starting);
    assert_eq!(review(&mut all.clone(), &created), None);
    let unseen = review(&mut all.clone(), &host(&[])).unwrap();
    assert!(unseen.is_lasting && unseen.origin == Start, "{unseen:?}");
    assert_eq!(review(&mut all, &host(&[(Activity::Running, db(0, true))])), Some(db(NOW, true)));
}

#[test]
fn a_holder_keeps_its_row_until_its_data_is_gone_and_no_other_host_has_a_copy() {
    for (case, own, other_rank, is_released, stays) in [
        ("named volume", db(5, true), None, false, true),
        ("a copy appears later", db(5, true), Some(9), false, true),
        ("anonymous volume", db(5, false), None, false, false),
        ("down -v", db(5, true), None, true, false),
        ("down -v with a copy", Instance { has_copy: true, ..db(5, true) }, Some(9), true, true),
        ("promoted", db(-5, false), Some(9), false, true),
        ("another host was promoted", db(5, true), Some(-9), false, false),
    ] {
        let mut rows = vec![("a", own.clone())];
        rows.extend(other_rank.map(|rank| ("b", db(rank, true))));
        let released = is_released.then(|| own.key()).into_iter().collect();
        let row = review(&mut projects(&rows), &Host { released, ..host(&[]) });
        assert_eq!(
            row.map(|it| (it.is_removed, it.rank)),
            stays.then_some((true, own.rank)),
            "{case}"
        );
    }
}

#[test]
fn the_upgrade_records_a_stopped_container_and_completes_the_row_of_an_older_release() {
    for (origin, is_recorded) in [(Upgrade, true), (Start, false)] {
        let stopped = host(&[(Activity::Stopped, Instance { origin, ..db(0, true) })]);
        assert_eq!(review(&mut projects(&[]), &stopped).is_some(), is_recorded);
        assert_eq!(review(&mut projects(&[("a", db(5, false))]), &stopped), Some(db(5, true)));
    }
}

#[test]
fn data_keeps_its_names_on_a_replaced_network_unless_another_host_has_them_there() {
    let old = ("a", Instance { networks: ["removed".into()].into(), ..db(1, true) });
    let row = |rows: &[_]| review(&mut taking_part(projects(rows), "a"), &host(&[]));
    assert_eq!(row(core::slice::from_ref(&old)).unwrap().networks, db(1, true).networks);
    assert_eq!(row(&[old, ("b", db(5, true))]), None);
}

#[test]
fn without_a_container_the_holder_follows_a_new_network_of_its_project() {
    let mut all = taking_part(projects(&[("a", db(1, true))]), "a");
    all.participants[0].record.networks.insert("new".into());
    let row = review(&mut all, &host(&[])).unwrap();
    assert_eq!((&row.networks, row.rank), (&all.participants[0].record.networks, 1));
}

#[test]
fn the_later_promotion_keeps_covering_a_network_with_the_same_name() {
    let both = |rank| Instance { networks: ["n".into(), "other".into()].into(), ..db(rank, true) };
    for (other_rank, count) in [(-1, 2), (-9, 1)] {
        let mut all = projects(&[("a", both(-5)), ("b", both(other_rank))]);
        let row = review(&mut all, &host(&[(Activity::Running, db(0, true))])).unwrap();
        assert_eq!(row.networks.len(), count, "{other_rank}");
    }
}

#[test]
fn the_row_lists_the_names_of_all_replicas() {
    let replicas = ["db-1", "db-2"].map(|name| {
        (Activity::Running, Instance { names: Some([name.into()].into()), ..db(0, true) })
    });
    let names = Some(["db-1", "db-2"].map(Into::into).into());
    assert_eq!(
        review(&mut projects(&[]), &host(&replicas)),
        Some(Instance { names, ..db(NOW, true) })
    );
}

#[test]
fn only_the_latest_removed_containers_outside_compose_keep_their_rows() {
    let job = |number| Instance {
        project: String::new(),
        service: format!("job-{number}"),
        is_removed: true,
        removed_us: number,
        ..db(1, true)
    };
    let rows: Vec<_> = (1..).take(MAX_REMOVED_CONTAINERS + 1).map(|it| ("a", job(it))).collect();
    assert_eq!(
        record(&projects(&rows), &host(&[]), NOW),
        [Write::EraseInstance("a".into(), job(1))]
    );
}

#[test]
fn both_commands_admit_a_container_that_does_not_exist_yet() {
    for (given, is_alone) in [(Command::Promote, true), (Command::AllowCopies, false)] {
        let mut all = projects(&[("b", db(1, true))]);
        run(&mut all, given).unwrap();
        assert!(review(&mut all, &host(&[(Activity::New, db(0, true))])).is_some());
        assert!(!is_refused(&all, &db(0, true)), "{given:?}");
        assert_eq!(all.copies().count(), usize::from(is_alone), "{given:?}");
    }
}

#[test]
fn a_command_overrides_the_choice_of_another_host_without_changing_its_row() {
    for given in [Command::AllowCopies, Command::Promote] {
        let mut all = taking_part(taking_part(projects(&[]), "b"), "a");
        all.participants[0].record.allowed_copies.insert("db".into());
        run(&mut all, given).unwrap();
        let expected = Choice { at_us: NOW, allows_copies: given == Command::AllowCopies };
        assert_eq!(all.choice(&db(0, true)), expected, "{given:?}");
        assert_eq!(all.own("shop").unwrap().choice("db"), expected, "{given:?}");
    }
}

#[test]
fn promote_takes_over_a_hosts_own_project_only_for_a_successor_with_its_name() {
    let of = |name: &str| Instance { host_project: Some(name.into()), ..db(1, true) };
    let promote = |rows: &[_]| run(&mut projects(rows), Command::Promote);
    assert!(matches!(promote(&[]), Err(Refusal::NotHeld(_))));
    assert!(matches!(promote(&[("b", of("shop-b"))]), Err(Refusal::OfOtherHost { .. })));
    let both = [("a", of("shop-a")), ("b", db(1, true))];
    assert!(matches!(promote(&both), Err(Refusal::OfOtherHost { .. })));
    let exposed = Instance { entrances: ["80".into()].into(), ..of("shop-b") };
    assert_eq!(promote(&[("b", exposed)]).unwrap().unwrap().cluster_project(), "shop-a");
    assert!(promote(&[("lost", of("shop-a"))]).unwrap().unwrap().is_promoted());
}

#[test]
fn a_service_is_needed_only_if_this_host_alone_holds_it_and_another_host_uses_its_network() {
    let needed =
        |rows: &[_], user| needed_elsewhere(&taking_part(projects(rows), user), |_| false).len();
    let own = ("a", db(2, true));
    assert_eq!(["b", "a"].map(|user| needed(core::slice::from_ref(&own), user)), [1, 0]);
    assert_eq!(needed(&[own, ("b", db(1, true))], "b"), 0);
}

#[test]
fn a_placement_excludes_only_related_projects_on_other_hosts() {
    let count = |hosts: &[&str], network: &str| {
        let (services, networks) = (["db".into()].into(), ["shop_default".into()].into());
        let row = Placement { project: "shop".into(), services, networks, ..Placement::default() };
        let placements = hosts.iter().map(|it| on(it, row.clone())).collect();
        let all = Projects { placements, ..Projects::default() };
        placed_elsewhere(&all, ("shop", "db"), &[network.into()].into()).len()
    };
    assert_eq!([count(&["b"], "shop_default"), count(&["b"], "proxy")], [1, 0]);
    assert_eq!([count(&["a", "b"], "shop_default"), count(&[], "shop_default")], [0, 0]);
}
