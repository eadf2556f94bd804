//! Tests of the ties that `netdbctl compose place` infers, and of its response to a placement that breaks them.

use std::collections::BTreeSet;

use netnode_api::compose::{OnHost, Placement, Revision};
use serde_json::{Value, from_value, json};

use crate::{
    args::compose::PlaceServices,
    commands::compose::{assignment, plan::Facts},
};

fn names(text: &str) -> BTreeSet<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// The view of host b, with each host's placed services.
fn shop(services: &Value, placed: &[(&str, &str)]) -> Facts {
    let bound = json!({ "type": "none", "o": "rw,bind", "device": "/srv/shop/data" });
    let project = json!({
        "name": "shop", "services": services,
        "secrets": { "key": { "file": "/srv/shop/data/key" }, "token": {} },
        "configs": { "site": { "file": "/srv/shop/site.conf" } },
        "volumes": {
            "bound": { "name": "shop_bound", "driver_opts": bound },
            "plain": { "name": "shop_plain" }, "alias": { "name": "shop_plain" },
            "external": { "name": "media", "external": true },
        },
        "networks": {
            "front": { "name": "front" }, "back": { "name": "back" },
            "lan": { "name": "lan", "driver": "macvlan" },
        },
    });
    let project = from_value(project).unwrap();
    let mut facts = Facts { project, command: "compose".into(), ..Facts::default() };
    let all: BTreeSet<_> = facts.project.services.keys().cloned().collect();
    for (host, services) in placed {
        let (removed, services) = (&all - &names(services), names(services));
        let record =
            Placement { project: "shop".into(), services, removed, ..Placement::default() };
        facts.projects.placements.push(OnHost {
            is_self: *host == "b",
            record,
            ..OnHost::default()
        });
    }
    facts
}

fn groups(services: &Value) -> Vec<String> {
    let together = shop(services, &[]).plan().placement.together;
    together
        .iter()
        .map(|it| format!("{}: {}", assignment::words(&it.services), it.summary()))
        .collect()
}

/// The obstacles and the warnings of placing `local` on host b.
fn check(facts: &Facts, local: &str) -> (String, String) {
    let mut plan = facts.plan();
    assignment::check_services(facts, &names(local), &mut plan);
    (plan.obstacles.into_iter().collect(), plan.warnings.concat())
}

fn mount(source: &str, is_read_only: bool) -> Value {
    json!({ "volumes": [{ "source": source, "read_only": is_read_only }] })
}

fn with_job() -> Value {
    let waits = json!({ "migrate": { "condition": "service_completed_successfully" }, "db": {} });
    json!({ "app": { "depends_on": waits }, "migrate": {}, "db": {} })
}

#[test]
fn a_config_or_secret_file_is_a_tie_only_if_a_service_writes_it() {
    let reader = json!({ "secrets": [{ "source": "key" }, { "source": "token" }], "configs": [{ "source": "site" }] });
    let with = |other| groups(&json!({ "one": reader, "two": reader, "other": other }));
    assert_eq!(with(mount("/srv/shop", true)), [""; 0]);
    assert_eq!(with(mount("/srv/shop/data", false)), ["one, other, two: volume /srv/shop/data"]);
    assert_eq!(with(mount("bound", false)), ["one, other, two: volume bound"]);
    assert!(with(mount("/srv/shop/site.conf", false))[0].starts_with("one, other, two: file"));
}

#[test]
fn the_same_files_are_a_tie_under_another_name() {
    // A directory below `/dev/shm` would be a system path.
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    std::os::unix::fs::symlink(directory.path(), directory.path().join("link")).unwrap();
    let path = |name| directory.path().join(name).display().to_string();
    for (written, read, count) in [
        ("bound", "/srv/shop/data/reports", 1),
        ("bound", "/srv/shop/data", 1),
        ("/srv/shop", "bound", 1),
        ("plain", "alias", 1),
        (&path("link/missing"), &path("missing/below"), 1),
        ("bound", "/srv/shop/database", 0),
    ] {
        let services = json!({ "writer": mount(written, false), "reader": mount(read, true) });
        let refusals = check(&shop(&services, &[]), "reader").0;
        assert_eq!(refusals.matches("must share").count(), count, "{written}, {read}");
    }
}

#[test]
fn the_label_of_shared_storage_must_be_on_both_services_and_does_not_cover_a_local_volume() {
    let refusal = |source, values: [&str; 2]| {
        let [one, two] = values.map(
            |it| json!({ "volumes": [{ "source": source }], "labels": { "netnode.volumes": it } }),
        );
        check(&shop(&json!({ "one": one, "two": two }), &[]), "one").0
    };
    for source in ["/mnt/nas/media", "bound", "external"] {
        assert_eq!(refusal(source, ["shared"; 2]), "");
        for values in [["shared", ""], ["per-host"; 2]] {
            assert!(refusal(source, values).contains("`netnode.volumes: shared`"), "{source}");
        }
    }
    assert!(refusal("plain", ["shared"; 2]).ends_with("none in `netdbctl compose place`"));
}

#[test]
fn a_service_is_tied_to_the_builder_of_its_image_unless_it_builds_or_pulls_it() {
    let services = json!({
        "web": { "build": { "tags": ["shop:edge"] }, "image": "shop-app" },
        "worker": { "image": "docker.io/library/shop-app:latest" }, "cron": { "image": "shop:edge" },
        "api": { "build": {} }, "queue": { "image": "shop-api" },
        "other-tag": { "image": "shop-app:1" }, "pulls": { "image": "shop-app", "pull_policy": "always" },
        "writer": { "build": {}, "image": "shop-app" },
    });
    let expected = [
        "api, queue: built image shop-api",
        "cron, web, worker: built image shop-app, built image shop:edge",
    ];
    assert_eq!(groups(&services), expected);
}

#[test]
fn a_service_in_host_mode_is_tied_to_the_servers_that_it_reaches_on_localhost() {
    let server = |port| json!({ "ports": [{ "published": port }] });
    let environment = json!({ "URL": "pg://me:hunter2@localhost:5432/x", "UNSET": null });
    let services = json!({
        "hub": { "network_mode": "host", "depends_on": { "broker": {}, "closed": {}, "radio": {} } },
        "broker": server("1883"), "closed": {}, "radio": { "network_mode": "host" },
        "agent": { "network_mode": "host", "environment": environment, "command": ["-r", "[::1]:6379"] },
        "db": server("5432"), "cache": server("6379"), "unused": server("543"),
        "bridged": { "environment": environment, "depends_on": { "db": {} }, "command": null },
    });
    let expected = [
        "agent, cache, db: cache on localhost, db on localhost",
        "broker, hub, radio: broker on localhost, radio on localhost",
    ];
    assert_eq!(groups(&services), expected);
    assert!(!format!("{:?}", shop(&services, &[])).contains("hunter2"));
}

#[test]
fn a_local_network_ties_only_services_without_another_common_network() {
    let on = |keys: &str| json!({ "networks": keys.split(' ').map(|it| (it, Value::Null)).collect::<Value>() });
    let mut services =
        json!({ "a": on("lan front"), "b": on("lan front"), "c": on("lan front back") });
    assert_eq!(groups(&services), [""; 0]);
    services["d"] = on("lan back");
    assert_eq!(groups(&services), ["a, b, d: network lan"]);
}

#[test]
fn a_job_is_divided_from_its_services_only_if_the_project_is_ordered() {
    let mut facts = shop(&with_job(), &[("a", "db")]);
    for local in ["app", "migrate"] {
        assert!(check(&facts, local).0.contains("add `--ordered`"), "{local}");
    }
    assert_eq!(check(&facts, "app migrate"), Default::default());
    for way in 0..3 {
        facts.has_ordered_flag = way == 0;
        facts.projects.placements[0].record.is_ordered = way == 1;
        facts.projects.placements[0].record.revision = (way == 2).then(Revision::default);
        let (obstacles, warnings) = check(&facts, "app");
        assert!(obstacles.is_empty() && warnings.contains("`netdbctl compose up`"), "{way}");
        assert!(facts.plan().placement.together.is_empty());
    }
    facts.projects.placements[0].record.project = "blog".into();
    assert_ne!(check(&facts, "app").0, "");
    let repeated = Facts { has_ordered_flag: true, ..shop(&with_job(), &[("b", "app")]) };
    assert_eq!(check(&repeated, "app"), Default::default());
    let request = PlaceServices { ordered: true, ..PlaceServices::default() };
    let command = assignment::command(&facts.project, &names("app"), Some(&request));
    assert_eq!(command, "place app --ordered");
}

#[test]
fn an_existing_division_is_reported_and_a_new_one_is_refused() {
    for (app, migrate) in [
        (with_job()["app"].clone(), json!({})),
        (json!({ "secrets": [{ "source": "key" }] }), mount("/srv/shop/data", false)),
        (mount("/srv/shop/data", true), mount("bound", false)),
        (json!({ "image": "shop-migrate" }), json!({ "build": {} })),
        (
            json!({ "network_mode": "host", "depends_on": { "migrate": {} } }),
            json!({ "ports": [{}] }),
        ),
    ] {
        let services = json!({ "app": app, "migrate": migrate, "db": {} });
        for (placed, is_refused) in [
            (&[][..], true),
            (&[("b", "app migrate")], true),
            (&[("b", "app migrate"), ("a", "migrate")], true),
            (&[("b", "app")], false),
            (&[("b", "app db"), ("a", "app migrate")], false),
            (&[("a", "migrate")], false),
        ] {
            let (obstacles, warnings) = check(&shop(&services, placed), "app");
            let found = [
                obstacles.starts_with("app must share a host with migrate"),
                warnings.starts_with("the placement divides app from migrate"),
            ];
            assert_eq!(found, [is_refused, !is_refused], "{services}, {placed:?}");
        }
    }
}

#[test]
fn a_job_that_an_update_adds_is_not_left_out_silently() {
    let mut facts = shop(&with_job(), &[("b", "app")]);
    facts.projects.placements[0].record.removed.remove("migrate");
    assert!(check(&facts, "app").0.contains("(job migrate)"));
}

#[test]
fn a_builder_can_have_a_further_replica_on_its_own() {
    let services = json!({ "web": { "build": {} }, "worker": { "image": "shop-web" } });
    let facts = shop(&services, &[("a", "web worker")]);
    assert_eq!(check(&facts, "web"), Default::default());
    assert_ne!(check(&facts, "worker").0, "");
}

#[test]
fn the_number_of_ties_is_proportional_to_the_number_of_services() {
    const COUNT: usize = 500;
    let services = (0..COUNT).map(|it| {
        let volumes = json!([{ "source": if it % 2 == 0 { "bound" } else { "/srv/shop/data" } }]);
        (format!("s{it}"), json!({ "volumes": volumes }))
    });
    let placement = shop(&services.collect(), &[]).plan().placement;
    assert!(placement.inferred.len() <= 2 * COUNT, "{}", placement.inferred.len());
    assert_eq!(placement.together[0].services.len(), COUNT);
}
