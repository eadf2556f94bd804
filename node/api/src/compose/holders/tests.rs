//! Tests of the ranking of instances.

use super::*;
use crate::compose::{Decision, Participation};

fn is_copy(all: &Projects, local: &Instance) -> bool {
    all.names_of_copy(local).is_some()
}

fn db(network: &str, rank: i64) -> Instance {
    let networks = [network.to_owned()].into();
    Instance { project: "shop".into(), service: "db".into(), networks, rank, ..Instance::default() }
}

/// The view of host b.
fn projects(instances: &[(&str, Instance)]) -> Projects {
    let on = |(host, record): &(&str, Instance)| OnHost {
        host_id: (*host).into(),
        is_self: *host == "b",
        record: record.clone(),
        ..OnHost::default()
    };
    Projects { instances: instances.iter().map(on).collect(), ..Projects::default() }
}

#[test]
fn a_promotion_outlasts_the_row_that_a_restored_host_has_written_since() {
    let mut all = projects(&[("a", db("n", 1)), ("b", db("n", 9))]);
    assert!(is_copy(&all, &db("n", 0)));
    let record = Decision::from(&db("n", -5));
    all.restore_decisions(&[OnHost { host_id: "b".into(), record, ..OnHost::default() }]);
    assert!(all.copies().map(|(copy, _)| &copy.host_id).eq(["a"]));
}

#[test]
fn a_later_instance_is_a_copy_even_if_its_clock_is_behind() {
    assert!(!is_copy(&projects(&[]), &db("n", 0)));
    let before = projects(&[("a", db("n", 100))]);
    assert!(is_copy(&before, &db("n", 0)));
    let own = db("n", before.continued(&db("n", 0), 5).record.rank);
    let after = projects(&[("b", own.clone()), ("a", db("n", 100))]);
    assert!(is_copy(&after, &own));
    assert_eq!(after.continued(&own, 900).record.rank, own.rank);
    assert!(after.copies().map(|(copy, _)| &copy.host_id).eq(["b"]));
}

#[test]
fn down_and_up_on_a_host_that_has_not_seen_the_copy_do_not_move_the_names() {
    let copy = |rank| ("b", Instance { original: Some(("a".into(), 1)), ..db("n", rank) });
    for (case, rows, user, is_hidden) in [
        ("down", vec![copy(2)], "a", true),
        ("down and up", vec![copy(2), ("a", db("n", 3))], "a", true),
        ("undo", vec![copy(2)], "b", false),
        ("another network", vec![copy(2)], "a", false),
        ("moved by the user", vec![copy(0)], "a", false),
    ] {
        let mut all = projects(&rows);
        let networks = [if case == "another network" { "m" } else { "n" }.into()].into();
        let record = Participation { project: "shop".into(), networks, ..Participation::default() };
        all.participants.push(OnHost { host_id: user.into(), record, ..OnHost::default() });
        all.restore_originals();
        assert_eq!(is_copy(&all, &db("n", 0)), is_hidden, "{case}");
        assert_eq!(all.copies().count(), usize::from(is_hidden), "{case}");
        // The Docker plugin writes a row only if it differs from the listed record.
        let wanted = Instance { has_copy: true, ..db("n", 1) };
        assert!(all.instances.iter().all(|it| it.record != wanted), "{case}");
    }
}

#[test]
fn a_copy_keeps_only_the_names_that_all_earlier_instances_are_known_not_to_have() {
    let named = |rank, names: &str| {
        let names = (!names.is_empty()).then(|| names.split(' ').map(Into::into).collect());
        Instance { names, ..db("n", rank) }
    };
    let own = named(3, "db store db-b");
    for (first, second, kept) in [
        ("store db-a", "store db-c", "db-b"),
        ("store db-a", "store db-b", ""),
        ("db-a", "db-c", "db-b store"),
        ("", "db-c", ""),
    ] {
        let all = projects(&[
            ("a", named(1, first)),
            ("c", named(2, second)),
            ("b", own.clone()),
            ("d", named(4, "db-b")),
        ]);
        let found = Vec::from_iter(all.names_of_copy(&own).unwrap());
        assert_eq!(found.join(" "), kept, "{first}, {second}");
    }
}

#[test]
fn a_service_that_an_update_moves_to_a_new_network_is_still_a_copy() {
    let mut all = projects(&[("a", db("old", 1))]);
    let networks = ["old", "new"].map(Into::into).into();
    let record = Participation { project: "shop".into(), networks, ..Participation::default() };
    all.participants.push(OnHost { is_self: true, record, ..OnHost::default() });
    assert!(is_copy(&all, &db("new", 0)));
    assert!(all.remote_holders("shop").map(|it| &it.host_id).eq(["a"]));
}

#[test]
fn instances_on_separate_networks_do_not_compete_until_one_moves() {
    let apart = projects(&[("a", db("older", 100)), ("b", db("newer", 50))]);
    assert_eq!(apart.copies().count(), 0);
    assert!(is_copy(&apart, &db("older", 0)));
    assert_eq!(apart.continued(&db("older", 0), 200).record.rank, 200);
}

#[test]
fn an_expired_host_keeps_the_name_but_its_copy_is_not_reported() {
    for (rank, has_name) in [(1, true), (3, false)] {
        let mut all = projects(&[("a", db("n", rank)), ("b", db("n", 2))]);
        all.instances[0].is_expired = true;
        assert_eq!(is_copy(&all, &db("n", 2)), has_name);
        assert_eq!(all.copies().count(), usize::from(has_name));
    }
}

#[test]
fn an_upgrade_elects_nobody_but_respects_a_promotion_and_the_holder_of_the_earlier_release() {
    use InstanceOrigin::{EarlierRelease, Start, Upgrade};
    for (first, second, is_hidden) in [
        ((Upgrade, 1), Upgrade, false),
        ((Start, 1), Upgrade, false),
        ((Upgrade, 1), Start, true),
        ((EarlierRelease, 1), Upgrade, true),
        ((Upgrade, -1), Upgrade, true),
    ] {
        let own = Instance { origin: second, ..db("n", 2) };
        let all = projects(&[("a", Instance { origin: first.0, ..db("n", first.1) }), ("b", own)]);
        assert_eq!(is_copy(&all, &db("n", 0)), is_hidden, "{first:?} {second:?}");
        assert_eq!(all.undecided().count(), usize::from(!is_hidden), "{first:?} {second:?}");
        assert_eq!(all.is_only_holder(&all.instances[0]), is_hidden, "{first:?} {second:?}");
    }
}

#[test]
fn a_copy_stays_a_copy_on_a_network_that_was_created_again() {
    let named =
        |id, rank| Instance { network_names: ["shop_default".into()].into(), ..db(id, rank) };
    let all = projects(&[("a", named("old", 1)), ("b", named("old", 2))]);
    assert!(is_copy(&all, &named("new", 0)));
    assert!(!is_copy(&all, &db("unrelated", 0)));
}

#[test]
fn the_data_of_separate_projects_competes_behind_one_service_port_or_site() {
    let of = |host: &str| Instance { host_project: Some(format!("shop-{host}")), ..db("n", 1) };
    let named = |it| Instance { service_name: Some("pg".into()), ..it };
    let exposed = |it, port: &str| Instance { entrances: [port.into()].into(), ..it };
    let plain = Instance { project: String::new(), service: "pg".into(), ..db("n", 1) };
    for (first, second, is_hidden) in [
        (named(of("a")), named(of("b")), true),
        (named(of("a")), named(plain), true),
        (exposed(of("a"), "80"), exposed(of("b"), "80"), true),
        (exposed(of("a"), "80"), exposed(of("b"), "81"), false),
    ] {
        assert_eq!(is_copy(&projects(&[("a", first)]), &second), is_hidden, "{second:?}");
    }
}

#[test]
fn a_project_that_belongs_to_its_host_competes_only_for_the_value_of_a_label() {
    for (kind, is_hidden) in [(InstanceKind::Data, false), (InstanceKind::Label, true)] {
        let of = |host| Instance { kind, host_project: Some(format!("shop-{host}")), ..db("n", 1) };
        assert_eq!(is_copy(&projects(&[("a", of("a"))]), &of("b")), is_hidden, "{kind:?}");
    }
    let replica = Instance { kind: InstanceKind::Label, ..db("n", 1) };
    assert!(!is_copy(&projects(&[("a", replica.clone())]), &replica));
}
