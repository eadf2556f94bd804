//! Tests the guide to `netdbctl compose move`, and the moves that the command must refuse.

use netdb_tests::engines::Machine;

use super::lab::{self, HOME, refused, run, starts};
use crate::{
    data_names::wait_rows,
    guides::{blocks, follow_in, save, wait_output},
};

const GUIDE: &str = include_str!("../../../../docs/guides/move-a-database.md");
/// The project of the guide. `db` serves the files in its volume.
const GUIDE_FILE: &str = r#"services:
  app: { image: bb, stop_signal: KILL, depends_on: [db] }
  db: { image: bb, stop_signal: KILL, command: [httpd, -f, -h, /data], volumes: ["data:/data"] }
volumes: { data: {} }
"#;
/// Each service but the last two has a mount that can't move. `db` ignores its stop signal.
const FILE: &str = r#"x-base: &base { image: bb, stop_signal: KILL }
services:
  outside: { <<: *base, volumes: ["../outside:/data"] }
  options: { <<: *base, volumes: ["bound:/data"] }
  linked: { <<: *base, volumes: ["./link:/data"] }
  mounted: { <<: *base, volumes: ["./disk:/data"] }
  db: { image: own, stop_grace_period: 0s, restart: "on-failure:3", volumes: ["data:/data", /anonymous, "./$$a b:/file"] }
  backup: { <<: *base, volumes: ["data:/data:ro"] }
volumes:
  data: {}
  bound: { driver_opts: { type: none, o: bind, device: /srv/device } }
"#;
const FILES: &str = r"mkdir -p ../outside ../device ../elsewhere disk/inner; ln -s ../elsewhere link; mount -t tmpfs tmpfs disk/inner
echo file >'$a b'; docker tag bb own";
const MOVE: &str = "netdbctl compose move --yes";
/// Makes the source's `tar` stop at a block boundary, where the target's exits with 0.
const CUT_TAR: &str = r#"printf '#!/bin/sh\ncase "$*" in *_data) /usr/bin/tar "$@" | head -c 1536;; *) exec /usr/bin/tar "$@";; esac' >/usr/local/bin/tar
chmod +x /usr/local/bin/tar"#;

#[tokio::test]
async fn the_guide_moves_a_database_with_the_command_and_by_hand() {
    let test = "the_guide_moves_a_database_with_the_command_and_by_hand";
    let Some(engines) = lab::start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    let [command, pack, unpack, start_new] = blocks(GUIDE).collect::<Vec<_>>()[..] else {
        panic!("the guide has four code blocks")
    };
    save([a, a], "shop/compose.yml", GUIDE_FILE);
    run(
        a,
        "netdbctl compose place db && netdbctl compose place --host b app && netdbctl compose up",
    )
    .await;
    run(a, "docker compose exec db sh -c 'echo 42 >/data/row'").await;
    let (project, read) =
        (format!("{HOME}/shop"), "docker compose exec app timeout 4 wget -qO- db/row");

    let mut lines = command.lines().skip(1);
    let command = lines.next().unwrap().strip_prefix("a# ").unwrap();
    refused(a, &format!("echo n | script -qec '{command}' /dev/null"), &["no changes were made"])
        .await;
    let output = run(a, &format!("echo y | script -qec '{command}' /dev/null")).await;
    for line in lines.filter(|it| *it != "…") {
        let start = line.split(|it: char| it.is_ascii_digit() || it == '[').next().unwrap();
        assert!(output.contains(start), "{start}");
    }
    assert_eq!(run(b, read).await, "42");
    assert!(!run(b, "netdbctl doctor").await.contains("note"));
    run(b, &format!("{MOVE} db a")).await;
    assert_eq!(run(b, read).await, "42");
    assert_eq!(run(b, &format!("{MOVE} db a")).await, "Service db is already on host a.");

    follow_in([a, b], &project, pack).await;
    let (archive, unpack) = (
        std::fs::read(a.folder().join("shop/db.tgz")).unwrap(),
        unpack.split_once("b# ").unwrap().1,
    );
    std::fs::write(b.folder().join("shop/db.tgz"), archive).unwrap();
    assert!(run(b, unpack).await.ends_with("unpacked"));
    assert!(
        run(b, &format!("{unpack} :")).await.ends_with("row"),
        "existing data is not overwritten"
    );
    refused(b, "netdbctl compose place app db", &["netdbctl compose promote db"]).await;
    follow_in([a, b], &project, start_new).await;
    wait_output(b, &project, read, "42").await;
    wait_rows(&engines.cluster.nodes[1], &["db"]).await;
}

#[tokio::test]
async fn an_unsafe_move_is_refused_and_a_cut_copy_is_never_committed() {
    let test = "an_unsafe_move_is_refused_and_a_cut_copy_is_never_committed";
    let Some(engines) = lab::start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, a], "shop/compose.yml", FILE);
    run(a, &format!("{FILES}\nnetdbctl compose place outside options linked mounted db backup && docker compose up -d")).await;
    run(a, "docker compose exec db sh -c 'echo 1 >/data/row; echo 2 >/anonymous/row'").await;
    let before = starts(a).await;
    check_refusals(a, b).await;
    assert_eq!(starts(a).await, before);

    run(a, CUT_TAR).await;
    refused(a, &format!("{MOVE} db b"), &["db was killed", "differs in its", "To cancel"]).await;
    refused(a, "rm /usr/local/bin/tar; netdbctl doctor", &["move of backup, db", "unfinished"])
        .await;
    for command in ["up", "place db backup", "promote db", "undo --force"] {
        refused(a, &format!("netdbctl compose {command}"), &["unfinished"]).await;
    }
    // A nightly job finds the service stopped.
    let read = "docker compose exec db cat /data/row /anonymous/row /file | xargs";
    run(a, &format!("docker system prune --force --volumes && {MOVE} db a")).await;
    assert_eq!(run(a, read).await, "1 2 file");
    run(a, &format!("{MOVE} backup b")).await;
    assert_eq!(run(b, read).await, "1 2 file");
}

async fn check_refusals(a: &Machine, b: &Machine) {
    for (service, why) in [
        ("outside", "outside the project's directory"),
        ("options", "`driver_opts`"),
        ("linked", "symbolic link"),
        ("mounted", "disk/inner is a mount point"),
    ] {
        refused(a, &format!("{MOVE} {service} b"), &[why, "stopped no service"]).await;
    }
    b.shell(
        "docker run --name old -v shop_data:/data bb sh -c 'touch /data/stale /changed' && docker commit old own && \
         docker rm old",
    )
    .await
    .unwrap();
    run(a, "docker create --name foreign -v shop_data:/data bb; sed -i 's,a b:/file,other:/file,' compose.yml").await;
    let reasons = [
        "host b: volume shop_data is not empty",
        "host a: container foreign also uses volume shop_data",
        "another mount at /file",
        "image own differs",
    ];
    refused(a, &format!("{MOVE} db b"), &reasons).await;
    run(a, "docker rm foreign; sed -i 's,other:/file,a b:/file,' compose.yml").await;
    b.shell("docker volume rm shop_data && docker image rm own").await.unwrap();
    let plan = run(a, "netdbctl compose move db b --dry-run").await;
    assert!(plan.contains("Moving backup, db") && plan.contains("image own"), "{plan}");
    assert_eq!(b.shell("docker volume ls -q; ls /srv | grep shop || :").await.unwrap(), "");
}
