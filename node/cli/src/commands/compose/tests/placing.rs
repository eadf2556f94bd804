//! Tests of the decisions of `netdbctl compose place`, and of its override file.

use std::{collections::BTreeSet, fs};

use netnode_api::compose::{Instance, OnHost, Placement};
use serde_json::{Value, from_value, json};

use crate::{
    args::compose::{Files, PlaceServices},
    commands::compose::{
        assignment,
        docker::Storage,
        held,
        override_file::{Addresses, Generated, Owner, render},
        place::{Removal, other_file},
        plan::{Facts, Plan},
        sources::{Content, Sources, Target, plain_file_list},
    },
};

const PATH: &str = "/srv/shop/compose.override.yml";

fn names<T: FromIterator<String>>(text: &str) -> T {
    text.split_whitespace().map(str::to_owned).collect()
}

fn owner(project: &str, host: &str) -> Owner {
    Owner { project: project.into(), host: host.into(), host_id: format!("id-{host}") }
}

/// The view of host b, with each host's placed services.
fn shop(placed: &[(&str, &str)]) -> Facts {
    let project = json!({
        "name": "shop", "volumes": { "data": { "name": "shop_data" } },
        "networks": { "default": { "name": "shop_default" } },
        "services": {
            "db": { "volumes": [{ "source": "data" }], "environment": { "PASSWORD": "hunter2" } },
            "backup": { "volumes": [{ "source": "data", "read_only": true }] },
            "cache": {},
            "files": { "volumes": [{ "source": "/srv/shop/files" }] },
            "web": { "depends_on": { "db": {}, "cache": { "condition": "service_healthy", "restart": true } } },
        },
    });
    let mut facts = Facts {
        project: from_value(project).unwrap(),
        command: "compose".into(),
        ..Facts::default()
    };
    for (host, services) in placed {
        let record = Placement {
            project: "shop".into(),
            services: names(services),
            removed: &facts.project.services.keys().cloned().collect::<BTreeSet<_>>()
                - &names(services),
            file: PATH.into(),
            ..Placement::default()
        };
        facts.projects.placements.push(OnHost {
            host: (*host).into(),
            is_self: *host == "b",
            record,
            ..OnHost::default()
        });
    }
    facts
}

/// Adds the record that a host holds `db`.
fn held_on(mut facts: Facts, host: &str, rank: i64) -> Facts {
    let record = Instance {
        project: "shop".into(),
        service: "db".into(),
        networks: names("n"),
        network_names: names("shop_default"),
        is_lasting: true,
        rank,
        ..Instance::default()
    };
    let (host, is_self) = (host.into(), host == "b");
    facts.projects.instances.push(OnHost { host, is_self, record, ..OnHost::default() });
    facts
}

fn request(services: &str, drop: &str) -> PlaceServices {
    PlaceServices { services: names(services), drop: names(drop), ..PlaceServices::default() }
}

fn text(owner: &Owner) -> String {
    render(&shop(&[]).project, &names("web"), owner, &Addresses::new())
}

fn messages(plan: Plan) -> (String, String) {
    (plan.obstacles.into_iter().collect(), plan.warnings.concat())
}

#[test]
fn the_file_removes_other_services_and_keeps_local_dependencies_and_addresses() {
    let addresses = from_value(json!({ "cache": { "default": ["10.0.0.9", "fd00::9"] } })).unwrap();
    let text = render(&shop(&[]).project, &names("web cache"), &owner("shop", "b"), &addresses);
    let expected = r#"services:
  "backup": !reset null
  "cache":
    networks:
      "default":
        ipv4_address: "10.0.0.9"
        ipv6_address: "fd00::9"
  "db": !reset null
  "files": !reset null
  "web":
    depends_on: !override
      "cache": { condition: "service_healthy", required: true, restart: true }
"#;
    assert!(text.ends_with(expected) && !text.contains("hunter2"), "{text}");
    let all = names("backup cache db files web");
    let nothing = render(&shop(&[]).project, &all, &owner("shop", "b"), &Addresses::new());
    assert!(nothing.ends_with("\nservices: {}\n"), "{nothing}");
}

#[test]
fn unusual_names_stay_on_their_line() {
    let project = from_value(json!({ "services": { "a\"\n\u{2028}\\": {} } })).unwrap();
    let text = render(&project, &BTreeSet::new(), &owner("shop", "b\nx: y"), &Addresses::new());
    assert_eq!(
        text.lines().nth(3),
        Some(r#"  "a\U00000022\U0000000a\U00002028\U0000005c": !reset null"#)
    );
    assert!(text.is_ascii() && !Generated::parse(&text).unwrap().is_edited);
}

#[test]
fn an_edit_is_detected_but_other_line_endings_and_a_byte_order_mark_are_not_an_edit() {
    let text = text(&owner("shop", "b"));
    let parsed = Generated::parse(&text.replace('\n', "\r\n")).unwrap();
    assert_eq!((parsed.owner, parsed.is_edited), (owner("shop", "b"), false));
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("marked"), format!("\u{feff}{text}")).unwrap();
    assert_eq!(
        Content::of(&directory.path().join("marked")).generated(),
        Generated::parse(&text).as_ref()
    );
    for edited in [format!("name: x\n{text}"), format!("{text}name: x\n"), text.replace("db", "x")]
    {
        assert!(Generated::parse(&edited).unwrap().is_edited, "{edited}");
    }
    assert_eq!(Generated::parse("services: {}\n"), None);
}

#[test]
fn named_services_replace_the_placement_and_drop_alone_shortens_it() {
    let choose = |placed, services, drop| {
        let facts = shop(placed);
        assignment::choose(&facts.project, facts.placed_services(), Some(&request(services, drop)))
            .map_err(|it| it.to_string())
    };
    let placed = &[("a", "files"), ("b", "cache removed web")][..];
    assert_eq!(choose(placed, "db", ""), Ok(Some(names("db"))));
    assert_eq!(choose(placed, "", "cache"), Ok(Some(names("web"))));
    assert!(choose(placed, "bd", "").unwrap_err().contains("no service bd"));
    assert!(choose(placed, "db", "db").unwrap_err().contains("both"));
    assert!(choose(&placed[..1], "", "").unwrap_err().contains("name the services"));
    assert_eq!(choose(&placed[..1], "", "db backup"), Ok(Some(names("cache files web"))));
    assert_eq!(assignment::choose(&shop(&[]).project, None, None).unwrap(), None);
}

#[test]
fn a_divided_group_is_refused_and_data_on_two_hosts_is_a_warning() {
    let check_with = |holder, local| {
        let facts = held_on(shop(&[("a", "backup db web")]), holder, 1);
        let mut plan = facts.plan();
        assignment::check_services(&facts, &names(local), &mut plan);
        messages(plan)
    };
    let check = |local| check_with("b", local);
    assert_eq!(check("web"), (String::new(), String::new()));
    let warning = check_with("a", "backup db").1;
    assert!(
        warning.contains("db has its data on host a") && !warning.contains("--drop"),
        "{warning}"
    );
    assert!(check("backup").0.starts_with("backup must share a host with db (volume data)"));
    assert!(check("backup db").1.contains("db is also placed on a"));
    assert!(check("web removed").1.contains("no longer has service removed"));
}

#[test]
fn a_service_with_data_on_this_host_leaves_only_with_drop() {
    let refused = |facts: &Facts, storage: &Storage, drop| -> Vec<String> {
        let all = held::check_data(facts, &names("web"), &names::<Vec<_>>(drop), storage);
        all.iter().map(|it| it.split(' ').nth(1).unwrap().to_owned()).collect()
    };
    let (mut facts, empty) = (shop(&[]), Storage::default());
    assert_eq!(refused(&facts, &empty, ""), [""; 0]);
    let after_down = Storage { volumes: names("shop_data"), ..Storage::default() };
    assert_eq!(refused(&facts, &after_down, ""), ["db"]);
    let refused_start = Storage {
        empty_volumes: names("shop_data"),
        volumes: names("shop_data"),
        ..Storage::default()
    };
    assert_eq!(refused(&facts, &refused_start, ""), [""; 0]);
    let running = Storage {
        started: names("backup cache db files"),
        with_anonymous_volume: names("cache"),
        ..after_down
    };
    assert_eq!(refused(&facts, &running, ""), ["cache", "db", "files"]);
    assert_eq!(refused(&facts, &running, "db cache"), ["files"]);
    assert_eq!(refused(&shop(&[("b", "web files")]), &running, ""), ["files"]);
    let mut updated = shop(&[("b", "web")]);
    updated.projects.placements[0].record.removed.remove("db");
    assert_eq!(refused(&updated, &running, ""), ["db"], "the update has added db");
    let record =
        Instance { project: "shop".into(), service: "files".into(), ..Instance::default() };
    facts.projects.instances.push(OnHost { is_self: true, record, ..OnHost::default() });
    assert_eq!(refused(&facts, &empty, ""), ["files"]);
}

#[test]
fn advice_names_the_holder_and_never_the_live_database_for_drop() {
    let storage = Storage { volumes: names("shop_data"), ..Storage::default() };
    let advice = |holder| {
        held::check_data(&held_on(shop(&[]), holder, 1), &names("web"), &[], &storage).concat()
    };
    assert!(advice("a").contains("host a holds the service") && advice("a").contains("--drop db"));
    assert!(advice("b").contains("this host holds") && !advice("b").contains("--drop"));
}

#[test]
fn a_service_that_has_run_here_is_refused_while_another_host_holds_it_without_a_promotion() {
    let used = Storage { volumes: names("shop_data"), ..Storage::default() };
    let empty = Storage {
        volumes: names("shop_data"),
        empty_volumes: names("shop_data"),
        ..Storage::default()
    };
    for (rank, local, storage, is_refused) in [
        (1, None, &used, true),
        (1, Some("db web"), &used, true),
        (1, Some("web"), &used, false),
        (1, None, &empty, false),
        (-1, None, &used, false),
    ] {
        let facts = held_on(shop(&[]), "a", rank);
        let found = held::check_first_host(&facts, local.map(names).as_ref(), storage);
        assert_eq!(found.len(), usize::from(is_refused), "{rank} {local:?}");
        assert!(
            found.iter().all(|it| ["host a", "promote db", "--drop db"]
                .iter()
                .all(|word| it.contains(word)))
        );
    }
}

#[test]
fn a_writable_configuration_file_needs_drop_but_a_socket_and_a_network_volume_do_not() {
    let mount = |source, is_ro| json!({ "volumes": [{ "source": source, "target": source, "read_only": is_ro }] });
    let project = json!({
        "name": "shop", "volumes": { "nas": { "name": "nas", "driver_opts": { "type": "smb3" } } },
        "services": {
            "traefik": mount("/srv/acme.json", false), "nginx": mount("/srv/nginx.conf", true),
            "php": mount("/run/docker.sock", false), "media": mount("nas", false),
        },
    });
    let facts = Facts { project: from_value(project).unwrap(), ..shop(&[("a", "traefik")]) };
    let started = names("traefik nginx php media");
    let storage = Storage { started, volumes: names("nas"), ..Storage::default() };
    let refusals = held::check_data(&facts, &BTreeSet::new(), &[], &storage);
    let [refusal] = &refusals[..] else { panic!("{refusals:?}") };
    assert!(refusal.contains("traefik has data on this host (/srv/acme.json)"), "{refusal}");
}

#[test]
fn an_update_from_other_compose_files_is_refused_while_the_placed_file_exists() {
    let directory = tempfile::tempdir().unwrap();
    let (placed, mut facts) = (directory.path().join("placed.yml"), shop(&[("b", "web")]));
    facts.projects.placements[0].record.file = placed.display().to_string();
    let refusal = |name: &str| {
        other_file(&facts, &Target { path: directory.path().join(name), ..Target::default() })
    };
    assert_eq!(refusal("other.yml"), None, "the directory has moved");
    fs::write(&placed, text(&owner("shop", "b"))).unwrap();
    assert!(refusal("other.yml").unwrap().contains("placed.yml, which these Compose files"));
    std::os::unix::fs::symlink(directory.path(), directory.path().join("link")).unwrap();
    assert_eq!([refusal("placed.yml"), refusal("link/placed.yml")], [None, None]);
    fs::write(&placed, text(&owner("blog", "b"))).unwrap();
    assert_eq!(refusal("other.yml"), None, "the file now belongs to another project");
}

#[test]
fn another_compose_file_with_the_same_project_name_does_not_replace_a_placement() {
    let mut facts = shop(&[("b", "player")]);
    assert_eq!(assignment::check_same_project(&facts), None, "the override removes nothing");
    facts.projects.placements[0].record.removed = names("library");
    assert!(assignment::check_same_project(&facts).unwrap().contains("(library, player)"));
    facts.projects.placements[0].record.removed = names("db");
    assert_eq!(assignment::check_same_project(&facts), None, "an update has renamed a service");
}

#[test]
fn a_copied_file_is_replaced_only_if_this_host_has_a_placement() {
    let check = |text: &str, is_placed: bool, own: &str| {
        let facts = Facts { place_command: is_placed.then(String::new), ..shop(&[("b", "web")]) };
        let content = Generated::parse(text).map_or(Content::Foreign, Content::Generated);
        let (target, mut plan) =
            (Target { path: PATH.into(), content, inclusion: None }, Plan::default());
        assignment::check_file(&facts, &target, &owner(own, "b"), &mut plan);
        messages(plan)
    };
    let (own, copied) = (text(&owner("shop", "b")), text(&owner("shop", "a")));
    assert_eq!(check(&own, true, "shop"), (String::new(), String::new()));
    assert!(check(&copied, false, "shop").0.contains("was copied from host a"));
    let (obstacles, warnings) = check(&copied, true, "shop");
    assert!(obstacles.is_empty() && warnings.contains("was copied from host a"));
    assert!(check(&own, false, "shop").0.contains("earlier placement"));
    assert!(check(&own, true, "blog").0.contains("places the services of project shop"));
    assert!(check(&format!("{own}#\n"), true, "shop").0.contains("was edited"));
    assert!(check("services: {}", true, "shop").0.contains("did not write"));
}

#[test]
fn a_renamed_directory_is_refused_but_a_copy_can_be_a_new_project() {
    let directory = tempfile::tempdir().unwrap();
    let (old, text) = (directory.path().join("old.yml"), text(&owner("shop", "b")));
    let mut facts = Facts { place_command: Some(String::new()), ..shop(&[("b", "web")]) };
    facts.projects.placements[0].record.file = old.display().to_string();
    let check = || {
        let content = Content::Generated(Generated::parse(&text).unwrap());
        let (target, mut plan) =
            (Target { path: PATH.into(), content, inclusion: None }, Plan::default());
        assignment::check_file(&facts, &target, &owner("store", "b"), &mut plan);
        messages(plan).0
    };
    assert!(check().contains("COMPOSE_PROJECT_NAME=shop"));
    fs::write(&old, &text).unwrap();
    assert_eq!(check(), "");
}

#[test]
fn the_containers_of_moved_and_renamed_services_are_reported() {
    let storage = Storage { services: names("cache postgres web"), ..Storage::default() };
    let warnings = assignment::renames::orphans(&shop(&[]), &names("db web"), &storage);
    let [moved, renamed] = &warnings[..] else { panic!("{warnings:?}") };
    assert!(moved.contains("of cache.") && renamed.contains("of postgres, which"), "{warnings:?}");
    assert!(renamed.contains("--remove-orphans"));
}

#[test]
fn each_service_is_listed_with_its_hosts_once_any_host_has_a_placement() {
    let hosts = |placed, local: Option<&str>| -> Value {
        json!(assignment::hosts(&shop(placed), local.map(names).as_ref(), &owner("shop", "b")))
    };
    assert_eq!(hosts(&[], None), json!({}));
    let expected =
        json!({ "backup": [], "cache": [], "db": ["a"], "files": [], "web": ["a", "b"] });
    assert_eq!(hosts(&[("a", "db web"), ("b", "cache")], Some("web")), expected);
}

#[test]
fn an_older_compose_and_a_wrong_result_are_refused() {
    for version in ["2.26.1-4\n", "v2.40.3", "5.0.0", "dev"] {
        assert_eq!(assignment::check_version(version), Ok(()));
    }
    for version in ["2.20.3", "v2.3.3", "1.29.2"] {
        assert!(assignment::check_version(version).unwrap_err().contains("2.26 or later"));
    }
    let merged = from_value(json!({ "services": { "web": {}, "db": {} } })).unwrap();
    let result = |local| assignment::check_result(&shop(&[]).project, &names(local), &merged);
    assert_eq!(result("db web removed"), Ok(()));
    assert!(result("web").unwrap_err().contains("to db,"));
}

#[test]
fn explicit_files_must_end_with_the_override_file_even_before_it_exists() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().canonicalize().unwrap().join(name);
    fs::write(path("prod.yml"), "").unwrap();
    let target = |files: &[&str]| {
        let file = files.iter().map(|it| path(it).display().to_string()).collect();
        Sources::find(&Files { file, ..Files::default() }).unwrap().target("shop")
    };
    let own = "compose.netnode-shop.yml";
    let fresh = target(&["prod.yml", "compose.override.yml"]);
    assert_eq!((fresh.path, fresh.inclusion), (path("compose.override.yml"), None));
    assert_eq!(target(&["compose.override.yml", "prod.yml"]).path, path(own));
    for (files, is_read) in
        [(&["prod.yml"][..], false), (&["prod.yml", own], true), (&[own, "prod.yml"], false)]
    {
        let found = target(files);
        assert_eq!((found.path, found.inclusion.is_none()), (path(own), is_read), "{files:?}");
    }
    let step = target(&["prod.yml"]).inclusion.unwrap();
    assert!(step.ends_with(&format!("prod.yml -f {} up -d", path(own).display())), "{step}");
}

#[test]
fn undo_removes_only_the_unedited_files_of_its_project() {
    let directory = tempfile::tempdir().unwrap();
    let own = text(&owner("shop", "a"));
    let files = [
        ("own", own.clone()),
        ("edited", own + "#\n"),
        ("other", text(&owner("blog", "b"))),
        ("foreign", String::new()),
    ];
    let paths = files.map(|(name, text)| {
        fs::write(directory.path().join(name), text).unwrap();
        directory.path().join(name)
    });
    let notes = Removal::new("shop", &shop(&[]).projects, paths.into()).notes();
    let [removed, kept] = &notes[..] else { panic!("{notes:?}") };
    assert!(removed.starts_with("Removed") && removed.contains("/own,"), "{removed}");
    assert!(kept.starts_with("Kept") && kept.contains("/edited,"), "{kept}");
}

#[test]
fn place_without_names_keeps_the_earlier_options() {
    let mut facts = shop(&[("b", "web cache")]);
    facts.projects.placements[0].record.file.clear();
    facts.projects.placements[0].record.has_no_pins = true;
    for (services, drop, kept) in
        [("", "", (true, false)), ("", "cache", (true, true)), ("web", "", (false, false))]
    {
        let request = PlaceServices {
            services: names(services),
            drop: names(drop),
            ..PlaceServices::default()
        };
        let request = assignment::with_earlier_options(&facts, &request);
        assert_eq!((request.print, request.no_pins), kept, "{services}, {drop}");
    }
    let ordered = PlaceServices { ordered: true, ..PlaceServices::default() };
    assert!(assignment::with_earlier_options(&facts, &ordered).no_pins);
}

#[test]
fn an_unreadable_profile_is_refused_only_if_it_may_have_a_placed_service() {
    let refuses = |placed, is_unread| {
        assignment::check_profiles(&shop(&[("a", placed), ("b", "web")]), is_unread).is_some()
    };
    assert!(refuses("db gpu", true) && !refuses("db gpu", false) && !refuses("db", true));
}

#[test]
fn only_a_plain_list_of_files_is_read_without_compose() {
    let line = "COMPOSE_FILE=compose.yml:compose.netnode-shop.yml";
    let text = format!("# It's COMPOSE_FILE.\nA='b c'\nD=\"e\"\n\n{line}\nCOMPOSE_PROFILES=x\n");
    assert_eq!(plain_file_list(&text), Some("compose.yml:compose.netnode-shop.yml"));
    for text in [
        format!("A=\"\n{line}\n\""),
        format!("A='b\\'\n{line}\nc='d'"),
        format!("{line}\n{line}"),
        format!("{line}\nCOMPOSE_PATH_SEPARATOR=,"),
        format!("{line}:$MORE"),
        format!("{line} # old"),
        format!("OLD_{line}"),
        "COMPOSE_FILE=".to_owned(),
    ] {
        assert_eq!(plain_file_list(&text), None, "{text}");
    }
}

#[test]
fn included_and_extended_files_are_inputs_of_the_placement() {
    let directory = tempfile::tempdir().unwrap();
    let path =
        |name: &str| directory.path().canonicalize().unwrap().join(name).display().to_string();
    let main = "include: [db.yml]\nservices: { app: { env_file: $NAME, extends: { file: base.yml, service: it } } }";
    for (name, text) in [("compose.yml", main), ("db.yml", "{}"), ("base.yml", "{}")] {
        fs::write(path(name), text).unwrap();
    }
    let sources =
        Sources::find(&Files { file: vec![path("compose.yml")], ..Files::default() }).unwrap();
    assert_eq!(
        Vec::from_iter(sources.versions().into_keys()),
        ["base.yml", "compose.yml", "db.yml"].map(path)
    );
}
