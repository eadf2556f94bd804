//! Tests what is sent to a host, and the order in which services start.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use super::{
    super::{model::Project, references::References},
    definition::{Content, Definition, MAX_BYTES, Reason},
    hosts::Host,
    messages::{Action, Directory, Inventory, Outcome},
    order::{Order, Phase},
    place::with_directory,
    shipment::Shipment,
    stack::Stack,
    versions::{Found, Kind, Record, Stamp, Verdict, Versions, compare},
};

fn project(services: &Value) -> Project {
    serde_json::from_value(json!({ "name": "shop", "services": services })).unwrap()
}

fn save(directory: &Path, files: &[(&str, &str)]) {
    for (path, content) in files {
        fs::create_dir_all(directory.join(path).parent().unwrap()).unwrap();
        fs::write(directory.join(path), content).unwrap();
    }
}

fn versions(ids: &str) -> Versions {
    let mut versions = Versions::default();
    ids.split(' ').for_each(|it| versions.advance(it));
    versions
}

fn stamp(content: &str) -> Stamp {
    Stamp { kind: Kind::File, digest: content.into(), mode: 0o644, user: 0, group: 0 }
}

/// A path with this content, and the content and versions that its record has. An empty content is a missing file.
fn found(content: &str, record: Option<(&str, &str)>) -> Found {
    let of = |content: &str| (!content.is_empty()).then(|| stamp(content));
    let record = record.map(|(content, ids)| Record {
        stamp: of(content),
        versions: versions(ids),
        is_read_by_compose: false,
        inode: None,
        changed_us: 0,
    });
    Found { stamp: of(content), record, is_outside: false }
}

#[test]
fn only_an_unedited_ancestor_or_a_missing_file_is_replaced() {
    for (target, verdict) in [
        (found("", None), Verdict::Replace),
        (found("", Some(("other", "9"))), Verdict::Replace),
        (found("old", Some(("old", "1"))), Verdict::Replace),
        (found("new", None), Verdict::Same),
        (found("other", None), Verdict::Edited),
        (found("other", Some(("old", "1"))), Verdict::Edited),
        (found("other", Some(("other", "1 9"))), Verdict::Edited),
        // The other host has reverted the edit, or has deleted the file.
        (found("old", Some(("old", "1 2 3"))), Verdict::Newer),
        (found("", Some(("", "1 2 3"))), Verdict::Newer),
        (Found { is_outside: true, ..found("", None) }, Verdict::Edited),
    ] {
        assert_eq!(compare(Some(&stamp("new")), &versions("1 2"), &target), verdict, "{target:?}");
    }
}

#[test]
fn references_follow_includes_extends_anchors_and_variables() {
    let directory = tempfile::tempdir().unwrap();
    let main = "\u{feff}x-base: &base { env_file: [{ path: '${NAME}.env' }, missing.env] }
include: [{ path: [parts/db.yml] }, 'oci://registry/app']
services:
  app: { <<: *base, extends: { file: common/base.yml, service: web } }
";
    let base = "services: { web: { extends: inner }, inner: { env_file: web.env }, other: { env_file: other.env } }";
    let included = "services: { db: { label_file: ../labels } }";
    save(
        directory.path(),
        &[("compose.yml", main), ("common/base.yml", base), ("parts/db.yml", included)],
    );
    let env_files = ["app.env", "common/web.env", "labels", "parts/.env"];
    save(directory.path(), &env_files.map(|it| (it, "")));
    save(directory.path(), &[("common/other.env", "")]);
    let interpolate = |text: &str| Ok(text.replace("${NAME}", "app"));
    let found =
        References::of(&[directory.path().join("compose.yml")], directory.path(), &interpolate)
            .unwrap();
    let paths = |names: &[&str]| names.iter().map(|it| directory.path().join(it)).collect();
    assert_eq!(found.compose_files, paths(&["compose.yml", "common/base.yml", "parts/db.yml"]));
    assert_eq!(found.env_files, paths(&env_files));
}

/// A project whose service `app` has these read-only mounts, and whose `db` writes to `data/db`.
pub(super) fn stack(directory: &Path, mounts: &[&str]) -> Stack {
    let mount = |path: &str, read_only| json!({ "type": "bind", "source": directory.join(path), "read_only": read_only });
    let mounts: Vec<_> = mounts.iter().map(|it| mount(it, true)).collect();
    let project = project(
        &json!({ "app": { "volumes": mounts }, "db": { "volumes": [mount("data/db", false)] } }),
    );
    let references =
        References { env_files: [directory.join(".env")].into(), ..References::default() };
    let definition = Definition::of(directory, (&project, &references), &[]);
    Stack {
        project,
        directory: directory.into(),
        compose: Vec::new(),
        unplaced: super::messages::Unplaced::default(),
        override_name: None,
        definition,
        absent: vec!["compose.yaml".into()],
        profiles: None,
    }
}

#[test]
fn data_large_mounts_and_outside_paths_are_not_part_of_the_definition() {
    let temporary = tempfile::tempdir_in("/tmp").unwrap();
    let directory = temporary.path().join("shop");
    save(
        &directory,
        &[("data/db/rows", "1"), ("site/a/b", ""), ("site/.git/HEAD", ""), ("media/film", "")],
    );
    fs::File::create(directory.join("media/film")).unwrap().set_len(MAX_BYTES + 1).unwrap();
    symlink("data/db", directory.join("alias")).unwrap();
    symlink("..", directory.join("up")).unwrap();
    let stack =
        stack(&directory, &["data", "data/db/rows", "alias", "up", "site", "media", "absent"]);
    let content = |path: &str| &stack.definition.items[Path::new(path)].content;
    let withheld = |why| Content::Withheld { why, has_content: true };
    for path in ["data", "data/db/rows", "alias"] {
        assert_eq!(*content(path), withheld(Reason::Writable("db".into())), "{path}");
    }
    assert_eq!(*content("up"), withheld(Reason::Outside));
    assert_eq!(*content("media"), withheld(Reason::TooLarge));
    assert_eq!(*content("absent"), Content::Missing);
    assert_eq!(*content("site"), Content::Sent(vec!["site/a".into(), "site/a/b".into()]));
}

fn inventory(is_public: bool, files: &[(&str, Found)]) -> Inventory {
    Inventory {
        directory: Some(Directory { user: 0, mode: 0o755, is_public }),
        files: files.iter().map(|(path, it)| (path.into(), it.clone())).collect(),
        ..Inventory::default()
    }
}

fn ship(stack: &Stack, local: &Inventory, service: &str, there: &Inventory) -> Shipment {
    let host = Host {
        id: "b".into(),
        name: "b".into(),
        services: [service.into()].into(),
        ..Host::default()
    };
    Shipment::new(stack, (&Host::default(), local), &[(&host, there)], "next")
}

fn sent(shipment: &Shipment) -> Vec<&PathBuf> {
    let changes = shipment.updates["b"].changes.iter();
    changes.filter(|it| it.1.action != Action::Keep).map(|it| it.0).collect()
}

#[test]
fn a_mounted_file_goes_to_the_hosts_that_use_it_or_have_it() {
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    save(directory.path(), &[(".env", ""), ("key", "")]);
    let stack = stack(directory.path(), &["key"]);
    let local =
        inventory(true, &[(".env", found("a", None)), ("key", found("new", Some(("old", "1"))))]);
    let (empty, old) =
        (inventory(true, &[]), inventory(true, &[("key", found("old", Some(("old", "1"))))]));
    assert_eq!(sent(&ship(&stack, &local, "db", &empty)), [".env"]);
    assert_eq!(sent(&ship(&stack, &local, "db", &old)), [".env", "key"]);
    assert_eq!(sent(&ship(&stack, &local, "app", &empty)), [".env", "key"]);
}

#[test]
fn missing_data_exposed_secrets_stray_files_and_other_profiles_are_refused() {
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    save(directory.path(), &[(".env", ""), ("data/db/rows", "")]);
    let mut stack = stack(directory.path(), &[]);
    let (local, mut there) =
        (inventory(false, &[(".env", found("a", None))]), inventory(true, &[]));
    (stack.profiles, there.profiles) = (Some(["gpu".into()].into()), Some(BTreeSet::new()));
    there.probes.insert("compose.yaml".into());
    let obstacles = ship(&stack, &local, "db", &there).obstacles;
    assert_eq!(obstacles.len(), 4);
    for (obstacle, text) in obstacles.iter().zip([
        "could read .env",
        "needs ./data/db",
        "also read compose.yaml",
        "COMPOSE_PROFILES",
    ]) {
        assert!(obstacle.contains(text), "{obstacle}");
    }
    let there = Inventory { probes: ["data/db".into()].into(), ..inventory(false, &[]) };
    let shipment = ship(&stack, &local, "db", &there);
    assert!(shipment.obstacles.is_empty());
    assert_eq!(
        Vec::from_iter(shipment.notes),
        ["Not sent: ./data/db, because service db can write there"]
    );
}

/// `db` and `app` run on `a`, `migrate` on `b`, and `cache` on both.
fn order(project: &Project) -> Order<'_> {
    let hosts_of = |name: &str| match name {
        "db" | "app" => vec!["a".into()],
        "migrate" => vec!["b".into()],
        "cache" => vec!["a".into(), "b".into()],
        _ => Vec::new(),
    };
    Order::new(project, (project.services.keys().collect(), &BTreeSet::new()), hosts_of)
}

fn chain() -> Project {
    project(&json!({
        "db": {},
        "cache": {},
        "migrate": { "depends_on": { "db": { "condition": "service_healthy" } } },
        "app": { "depends_on": {
            "migrate": { "condition": "service_completed_successfully" }, "cache": { "restart": true } } },
    }))
}

fn names(batch: &BTreeMap<String, Option<i64>>) -> Vec<&String> {
    batch.keys().collect()
}

#[test]
fn a_service_starts_when_its_dependencies_have_reached_their_goals() {
    let project = chain();
    let mut order = order(&project);
    assert_eq!(names(&order.take_ready("a")), ["cache", "db"]);
    assert_eq!(names(&order.take_ready("b")), ["cache"]);
    for (service, host) in [("cache", "a"), ("cache", "b"), ("db", "a")] {
        order.record(service, host, &Outcome::Recreated);
    }
    order.record_replacement("cache", Some(7));
    order.record_replacement("db", Some(9));
    assert!(order.take_ready("b").is_empty());
    order.record("db", "a", &Outcome::Reached);
    assert_eq!(names(&order.take_ready("b")), ["migrate"]);
    order.record("migrate", "b", &Outcome::Started);
    assert!(order.take_ready("a").is_empty());
    order.record("migrate", "b", &Outcome::Reached);
    assert_eq!(order.take_ready("a"), [("app".into(), Some(7))].into());
}

#[test]
fn a_failure_or_a_lost_host_blocks_only_the_services_that_require_it() {
    let mut project = chain();
    let mut failed = order(&project);
    failed.record("db", "a", &Outcome::Failed(String::new()));
    assert_eq!(failed.phases()["app"]["a"], Phase::Blocked("migrate".into()));
    assert_eq!(names(&failed.take_ready("b")), ["cache"]);

    project.services.get_mut("app").unwrap().depends_on.get_mut("migrate").unwrap().required =
        false;
    let mut lost = order(&project);
    lost.lose("b");
    lost.record("cache", "a", &Outcome::Unchanged);
    assert_eq!(names(&lost.take_ready("a")), ["app", "db"]);
}

#[test]
fn another_directory_must_give_the_project_the_same_name() {
    let stack = stack("/srv/Sh.op".as_ref(), &[]);
    let accepts = |wanted| with_directory(Host::default(), Some(wanted), &stack).is_ok();
    assert!(accepts("/opt/shop") && accepts("/opt/Sh.op"));
    assert!(!accepts("/opt/other") && !accepts("shop"));
}

#[test]
fn nested_mounts_wait_together_unless_compose_reads_a_file_in_them() {
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    save(directory.path(), &[("site/a/b", ""), ("conf", ""), (".env", "")]);
    let mut definition = stack(directory.path(), &["site", "site/a", "conf", ".env"]).definition;
    definition.items.get_mut(Path::new("site/a")).unwrap().users = ["job".into()].into();
    let held = |services: &[&str]| {
        json!(definition.mounted_by(&services.iter().map(|it| (*it).into()).collect()))
    };
    assert_eq!(held(&["app", "job"]), json!({ "conf": ["app"], "site": ["app", "job"] }));
    assert_eq!(held(&["job", "db"]), json!({ "site/a": ["job"] }));
}
