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
  shared: { <<: *base, labels: { netnode.volumes: shared }, volumes: ["../nas:/nas", "./local:/local"] }
  mounted: { <<: *base, volumes: ["./disk:/data"] }
  db: { image: own, stop_grace_period: 0s, restart: "on-failure:3", volumes: ["data:/data", /anonymous, "./$$a b:/file"], ports: ["8099:80"] }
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

    // The volume that was copied by hand is in the way.
    run(a, "docker volume rm shop_data").await;
    run(b, &format!("{MOVE} db a")).await;
    assert_eq!(run(b, read).await, "42");
    assert_eq!(run(b, &format!("{MOVE} db a")).await, "Service db is already on host a.");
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
}

#[tokio::test]
async fn an_unsafe_move_is_refused_and_a_cut_copy_is_never_committed() {
    let test = "an_unsafe_move_is_refused_and_a_cut_copy_is_never_committed";
    let Some(engines) = lab::start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, a], "shop/compose.yml", FILE);
    run(a, &format!("{FILES}\nnetdbctl compose place outside options linked shared mounted db backup && docker compose up -d")).await;
    run(a, "docker compose exec db sh -c 'echo 1 >/data/row; echo 2 >/anonymous/row'").await;
    let before = starts(a).await;
    check_refusals(a, b).await;
    assert_eq!(starts(a).await, before);

    b.shell("mkdir /srv/nas && touch /srv/nas/old").await.unwrap();
    refused(
        a,
        &format!("{MOVE} shared b"),
        &["  ./local ", "doesn't see the files that host a has in /srv/nas"],
    )
    .await;
    assert_eq!(run(a, "ls -A ../nas").await, "");

    run(a, CUT_TAR).await;
    refused(
        a,
        &format!("PATH=/usr/local/bin:$PATH {MOVE} db b"),
        &["db was killed", "differs in its", "To cancel"],
    )
    .await;
    refused(a, "rm /usr/local/bin/tar; netdbctl doctor", &["move of backup, db", "unfinished"])
        .await;
    for command in ["up", "place db backup", "promote db", "undo --force"] {
        refused(a, &format!("netdbctl compose {command}"), &["unfinished"]).await;
    }
    refused(a, "netdbctl leave --yes", &["unfinished move"]).await;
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
    let other = "docker run --rm -v shop_data:/data bb touch /data/stale && docker run -d --name old -p 8099:80 bb && \
                 docker commit --change 'ENV VERSION=2' old own";
    b.shell(other).await.unwrap();
    run(a, "docker create --name foreign -v shop_data:/data bb; sed -i 's,a b:/file,other:/file,' compose.yml").await;
    let reasons = [
        "host b: volume shop_data is not empty",
        "host a: container foreign also uses volume shop_data",
        "another mount at /file",
        "image own differs",
        "couldn't publish 0.0.0.0:8099",
    ];
    refused(a, &format!("{MOVE} db b"), &reasons).await;
    run(a, "docker rm foreign; sed -i 's,other:/file,a b:/file,' compose.yml").await;
    b.shell("docker volume rm shop_data && docker rm -f old && docker image rm own").await.unwrap();
    let plan = run(a, "netdbctl compose move db b --dry-run").await;
    assert!(plan.contains("Moving backup, db") && plan.contains("image own"), "{plan}");
    assert_eq!(b.shell("docker volume ls -q; ls /srv | grep shop || :").await.unwrap(), "");
}

/// Two replicas, which save a file outside their mounts when they stop.
const SAVING_FILE: &str = r#"services:
  db:
    image: bb
    command: sh -c 'trap "echo saved >/dump; exit" TERM; hostname >>/anonymous/rows; sleep 3600 & wait'
    volumes: ["data:/data", /anonymous]
volumes: { data: {} }
"#;
const ROWS: &str = "for it in $(docker compose ps -q db); do docker exec $it head -qn1 /data/row /anonymous/rows; done | sort | xargs";

/// A command that makes a host's Docker fail for these arguments, or for none.
fn failing(arguments: &str) -> String {
    format!(
        r#"printf '#!/bin/sh\ncase "$*" in {arguments}) exit 1;; esac; exec /usr/bin/docker "$@"' >/usr/local/bin/docker
chmod +x /usr/local/bin/docker"#
    )
}

#[tokio::test]
async fn an_unfinished_move_never_starts_a_service_on_deleted_or_other_data() {
    let test = "an_unfinished_move_never_starts_a_service_on_deleted_or_other_data";
    let Some(engines) = lab::start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, a], "shop/compose.yml", SAVING_FILE);
    run(a, "netdbctl compose place db && docker compose up -d --scale db=2").await;
    run(a, "docker compose exec db sh -c 'echo 1 >/data/row'").await;
    let (rows, there, back) = (run(a, ROWS).await, format!("{MOVE} db b"), format!("{MOVE} db a"));

    // The first start fails, and the user starts afresh on the target.
    b.shell(&failing("*--no-recreate*")).await.unwrap();
    refused(a, &there, &["such as /dump, in image", "the start on host b failed"]).await;
    run(b, "docker compose down --volumes").await;
    refused(a, &there, &["shop_data has been removed from host b", "move db a"]).await;
    refused(a, "netdbctl compose move db a", &["pass --yes to set the newer data aside"]).await;
    run(a, &back).await;
    assert_eq!(run(a, ROWS).await, rows);

    // The service has been started without its anonymous volumes.
    refused(a, &there, &["the start on host b failed"]).await;
    run(b, "docker compose down && docker compose up -d").await;
    refused(a, &back, &["lacks its data"]).await;
    run(b, "docker rm -f shop-db-1").await;

    // Moving back starts the service, although it doesn't run on the target.
    run(a, &back).await;
    assert_eq!(run(a, ROWS).await, rows);

    // The source has removed its containers, and the target has a verified copy.
    b.shell(&failing("create*")).await.unwrap();
    refused(a, &there, &["To cancel"]).await;
    b.shell(&failing("none")).await.unwrap();
    refused(a, &format!("sed -i 's/data:/other:/g' compose.yml; {back}"), &["Undo that edit"])
        .await;
    run(a, "sed -i 's/other:/data:/g' compose.yml; docker volume rm shop_data").await;
    refused(a, &back, &["Host b has a verified copy"]).await;
    run(a, &there).await;
    assert_eq!(run(b, ROWS).await, rows);
}

/// `db` crashes a moment after its start if its host lacks the file `/srv/licence/key`.
const CRASHING_FILE: &str = r#"services:
  db:
    image: bb
    stop_signal: KILL
    restart: always
    command: sh -c 'sleep 3; test -e /licence/key && exec sleep 3600'
    volumes: ["data:/data", "/srv/licence:/licence:ro"]
volumes: { data: {} }
"#;

#[tokio::test]
async fn a_move_fails_if_the_service_crashes_on_the_target() {
    let test = "a_move_fails_if_the_service_crashes_on_the_target";
    let Some(engines) = lab::start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, a], "shop/compose.yml", CRASHING_FILE);
    b.shell("mkdir /srv/licence && touch /srv/licence/other").await.unwrap();
    run(a, "mkdir ../licence && touch ../licence/key").await;
    run(a, "netdbctl compose place db && docker compose up -d").await;
    refused(a, &format!("{MOVE} db b"), &["on host b, container shop-db-1 failed: it exited"])
        .await;
    run(a, &format!("{MOVE} db a")).await;
}

#[tokio::test]
async fn a_move_starts_the_service_that_an_interrupted_cancellation_has_left_stopped() {
    let test = "a_move_starts_the_service_that_an_interrupted_cancellation_has_left_stopped";
    let Some(engines) = lab::start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, a], "shop/compose.yml", SAVING_FILE);
    run(a, "netdbctl compose place db && docker compose up -d --scale db=2").await;
    run(a, "docker compose exec db sh -c 'echo 1 >/data/row'").await;
    let rows = run(a, ROWS).await;
    interrupt_cancellation(a, b, ["a", "b"]).await;
    run(a, &format!("{MOVE} db b")).await;
    assert_eq!(run(b, ROWS).await, rows);

    // A service that the user has stopped since then stays stopped.
    run(a, "docker volume ls -q | grep -F .moved- | xargs docker volume rm").await;
    interrupt_cancellation(b, a, ["b", "a"]).await;
    run(b, "docker compose up -d && docker compose stop").await;
    assert!(run(b, &format!("{MOVE} db a")).await.contains("stays stopped"));
    assert_eq!(starts(a).await, "");
}

/// Lets a move fail just before its commit, and kills the agent of its cancellation just before the start.
async fn interrupt_cancellation(source: &Machine, target: &Machine, [back, there]: [&str; 2]) {
    target.shell(&failing("create*")).await.unwrap();
    refused(source, &format!("{MOVE} db {there}"), &["To cancel"]).await;
    target.shell(&failing("none")).await.unwrap();
    source
        .shell(&failing("*--no-recreate*").replace("exit 1", "kill -9 $PPID; exit 1"))
        .await
        .unwrap();
    let cancel = format!("PATH=/usr/local/bin:$PATH {MOVE} db {back}");
    refused(source, &cancel, &["starting db", "lost the connection"]).await;
    source.shell(&failing("none")).await.unwrap();
}
