//! Tests the decisions of a move.

use netnode_api::compose::{
    DataStore, Move, MoveHost, MovePhase, MovePhase::*, OnHost, Placement, Projects,
};

use super::{
    choice::{self, Course},
    session::Party,
    steps::{Engine, Image, Layout, Readiness, Survey},
};
use crate::commands::compose::{deploy::tests::stack, move_guards};

fn record(phase: MovePhase) -> Move {
    let [source, target] = ["a", "b"].map(|it| MoveHost { id: it.into(), name: it.into() });
    let stores = [DataStore::Volume("data".into())].into();
    Move {
        id: "1".into(),
        services: ["db".into()].into(),
        source,
        target,
        phase,
        stores,
        ..Move::default()
    }
}

fn party(phase: Option<MovePhase>, has_service: bool) -> Party {
    let services = has_service.then(|| "db".to_owned()).into_iter().collect();
    let placement = Placement {
        project: "shop".into(),
        services,
        moving: phase.map(record),
        ..Placement::default()
    };
    Party { placement: Some(placement), ..Party::default() }
}

fn off(party: Party) -> Party {
    Party { unreachable: Some("it is off".into()), ..party }
}

fn course(sides: impl Into<[Party; 2]>, wanted: &str) -> Result<Course, String> {
    choice::course(&record(Copying), &sides.into(), wanted).map_err(|it| it.to_string())
}

/// The phases of the source and the target, and whether the target has the service, after each write of a move.
const STATES: [(Option<MovePhase>, Option<MovePhase>, bool); 7] = [
    (None, Some(Copying), false),
    (Some(Copying), Some(Copying), false),
    (Some(Copying), Some(Verified), false),
    (Some(Verified), Some(Verified), false),
    (Some(Verified), Some(Verified), true),
    (Some(Verified), Some(Placed), true),
    (None, Some(Placed), true),
];

#[test]
fn only_the_targets_placement_decides_between_copying_again_and_finishing() {
    for (source, target, is_placed) in STATES {
        let sides = || [party(source, source.is_none() && !is_placed), party(target, is_placed)];
        let expected = match source {
            _ if is_placed => [Course::Finish; 2],
            None => [Course::Cancel; 2],
            Some(_) => [Course::Copy, Course::Cancel],
        };
        assert_eq!(
            ["b", "a"].map(|it| course(sides(), it).unwrap()),
            expected,
            "{source:?} {target:?}"
        );
    }
}

#[test]
fn a_move_is_cancelled_without_its_target_only_if_that_cannot_have_committed() {
    // This host's view of the target is outdated.
    let sides = |phase, is_lost| {
        [party(Some(phase), false), Party { is_lost, ..off(party(Some(Copying), false)) }]
    };
    assert_eq!(course(sides(Copying, false), "a"), Ok(Course::Cancel));
    assert!(course(sides(Verified, false), "a").unwrap_err().contains("Only host b knows"));
    assert_eq!(course(sides(Verified, true), "a"), Ok(Course::Cancel));
    assert!(course(sides(Copying, false), "b").unwrap_err().contains("move db a"));
}

#[test]
fn a_committed_move_is_finished_without_its_source_and_an_open_move_takes_no_third_host() {
    assert_eq!(
        course([off(party(Some(Verified), false)), party(Some(Verified), true)], "b"),
        Ok(Course::Finish)
    );
    let open = || [party(Some(Copying), false), party(Some(Copying), false)];
    assert!(course(open(), "c").unwrap_err().contains("unfinished"));
    let [source, _] = open();
    assert!(
        course([source, party(None, true)], "a").unwrap_err().contains("already placed on host b")
    );
}

#[test]
fn no_host_can_add_the_service_until_the_target_has_written_its_override_file() {
    for (index, (source, target, is_placed)) in STATES.into_iter().enumerate() {
        let refusals = ["a", "b", "c"].map(|own| {
            let parties = [party(source, index == 0), party(target, is_placed), party(None, false)];
            let row = |(host, party): (&str, Party)| OnHost {
                host_id: host.into(),
                host: host.into(),
                is_self: host == own,
                record: party.placement.unwrap(),
                ..OnHost::default()
            };
            let placements = ["a", "b", "c"].into_iter().zip(parties).map(row).collect();
            let projects = Projects { placements, ..Projects::default() };
            let problems = projects.placed_services().problems;
            assert_eq!(problems.iter().filter(|it| it.what.contains("unfinished")).count(), 1);
            assert_eq!(
                move_guards::check_deployment(&projects, "shop").is_err(),
                (1..=4).contains(&index)
            );
            move_guards::check_placement(&projects, "shop", Some(&["db".into()].into())).is_err()
        });
        let expected = match index {
            0 => [false, true, false],
            1..=4 => [true; 3],
            5 => [true, false, false],
            _ => [false; 3],
        };
        assert_eq!(refusals, expected, "{index}");
    }
}

#[test]
fn data_needs_the_same_architecture_user_mapping_and_image() {
    let engine = |architecture: &str, root: &str| Engine {
        architecture: architecture.into(),
        root: root.into(),
    };
    let image = |layer: &str| {
        [("pg".to_owned(), Image { digest: layer.into(), bytes: 9, has_name: true })].into()
    };
    let data = serde_json::json!([{ "store": { "volume": "data" }, "bytes": 1, "entries": 1, "labels": {}, "is_sheltered": false }]);
    let mut survey = Survey {
        record: record(Copying),
        data: serde_json::from_value(data).unwrap(),
        engine: engine("x86_64", "0.0"),
        images: image("1"),
        ..Survey::default()
    };
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    let stack = stack(directory.path(), &[]);
    let same = Readiness { engine: survey.engine.clone(), ..Readiness::default() };
    assert_eq!(choice::obstacles(&survey, &same, &stack), [""; 0]);
    assert_eq!(choice::missing_images(&survey, &same), [("pg".to_owned(), Some(9))].into());

    let other = Readiness {
        engine: engine("aarch64", "100000.100000"),
        images: image("2"),
        obstacles: Vec::new(),
    };
    let found = choice::obstacles(&survey, &other, &stack);
    let reasons = ["architecture", "userns-remap"];
    assert!(
        found.len() == 2 && found.iter().zip(reasons).all(|(it, why)| it.contains(why)),
        "{found:?}"
    );
    survey.data.clear();
    let updated = Readiness { images: image("2"), ..same };
    assert!(choice::obstacles(&survey, &updated, &stack)[0].contains("docker image rm pg"));
    assert_eq!(choice::obstacles(&survey, &other, &stack), [""; 0]);
    assert_eq!(
        choice::missing_images(&survey, &Readiness { images: [].into(), ..other }),
        [("pg".to_owned(), None)].into()
    );
}

#[test]
fn the_target_must_mount_the_copy_and_have_the_paths_that_stay() {
    let layout = |store: &str, provided: &[&str]| Layout {
        copied: [("db".into(), [("/data".into(), DataStore::Path(store.into()))].into())].into(),
        provided: [(
            "db".into(),
            provided.iter().map(|it| ((*it).into(), format!("/mnt{it}"))).collect(),
        )]
        .into(),
        ..Layout::default()
    };
    let survey = Survey {
        record: record(Copying),
        layout: layout("data", &["/media"]),
        ..Survey::default()
    };
    assert_eq!(choice::differences(&survey, &layout("data", &["/media"]), &[]), [""; 0]);
    let found = choice::differences(&survey, &layout("other", &[]), &[]).join("\n");
    assert!(found.contains("other mounts") && found.contains("uses /mnt/media"), "{found}");
}

#[test]
fn a_missing_digest_is_a_mismatch() {
    let digests = |times: &str| {
        vec![[("contents".into(), "1".into()), ("times".into(), times.into())].into()]
    };
    let mismatch = |copied| choice::mismatch(&record(Copying), &digests("1"), &copied);
    assert_eq!(mismatch(digests("1")), None);
    assert!(mismatch(digests("2")).unwrap().contains("volume data differs in its times,"));
    assert!(mismatch(Vec::new()).is_some());
    assert!(choice::mismatch(&record(Copying), &Vec::new(), &Vec::new()).is_some());
}
