//! Moves real PostgreSQL and SQLite databases while clients on both hosts write to them.

use std::{collections::BTreeSet, env, fs};

use anyhow::ensure;
use netdb_tests::{
    engines::{Machine, SERVERS},
    skips,
    wait::until,
};

use super::command::{HOSTS, MoveCommand, check_name};
use crate::{
    deploy::lab::{self, run},
    guides::save,
    vendor_guide::{PACK, POSTGRES_IMAGE},
};

const FILE: &str = r#"x-client: &client
  image: client
  stop_signal: KILL
  environment: { PGHOST: postgres, PGUSER: postgres, PGPASSWORD: secret, PGCONNECT_TIMEOUT: 2 }
services:
  postgres:
    image: postgres:17
    environment: { POSTGRES_PASSWORD: secret }
    volumes: ["data:/var/lib/postgresql/data"]
    restart: always
  sqlite: { image: sqlite, volumes: ["./sqlite:/data"], restart: always }
  client-a: { <<: *client, volumes: ["./a:/acknowledged"] }
  client-b: { <<: *client, volumes: ["./b:/acknowledged"] }
volumes: { data: {} }
"#;
/// SQLite executes the statements of each TCP connection. It makes no checkpoint when it closes the database, so the
/// latest rows are only in the log, as after a crash.
const SQLITE_IMAGE: &str = r#"
pack sqlite 'trap exit TERM; printf "%s\n" ".output /dev/null" ".timeout 5000" ".dbconfig no_ckpt_on_close on" \
        "pragma journal_mode=wal; pragma synchronous=full; pragma wal_autocheckpoint=100;" .output >/tmp/settings
    nc -ll -p 7000 -e sqlite3 -bail -init /tmp/settings /data/shop.db & wait' usr/bin/sqlite3 ''"#;
/// The commands `postgres` and `sqlite` send their standard input to that database.
const CLIENT_IMAGE: &str = r#"
pack client 'echo "exec timeout 10 psql -qAt -v ON_ERROR_STOP=1" >/bin/postgres
    echo "exec timeout 10 nc -w 2 sqlite 7000" >/bin/sqlite; chmod +x /bin/postgres /bin/sqlite
    exec sleep 3600' "$pg/bin/psql $pg/bin/pg_amcheck" ''"#;
/// Inserts rows into the database `$0` forever, and records those whose commit was acknowledged.
const WRITE: &str = r#"while :; do
    id=$1$((number += 1))
    answer=$(echo "insert into orders values ('$id', '$(seq -s ' ' 300)'); select 'done';" | $0)
    [ "$answer" != done ] || echo $id >>/acknowledged/$0
    sleep 0.05
done"#;
const CREATE: &str =
    "create table if not exists orders (id text primary key, items text); select 'done';";
const DATABASES: [&str; 2] = ["postgres", "sqlite"];
/// The rows that each client must add to each database between two moves.
const ROWS_PER_STEP: usize = 10;

#[tokio::test]
async fn postgresql_and_sqlite_move_there_and_back_and_lose_no_acknowledged_row() {
    let test = "postgresql_and_sqlite_move_there_and_back_and_lose_no_acknowledged_row";
    let Ok(servers) = env::var(SERVERS) else {
        let why = format!("${SERVERS} is not set: `cargo xtask test --lane engines` sets it");
        return skips::left_out(test, &why);
    };
    let Some(engines) = lab::start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    deploy([a, b], &servers).await;
    check_databases([a, b]).await;
    for (source, target) in [(0, 1), (1, 0)] {
        for database in DATABASES {
            assert!(MoveCommand::start(a, database, target).await.wait().await);
            let clients = [(a, "client-a"), (b, "client-b")];
            check_name(&clients, database, [a, b][target]).await;
            let containers = format!("docker ps -aq -f name=shop-{database}");
            assert_eq!([a, b][source].shell(&containers).await.unwrap(), "");
            check_databases([a, b]).await;
        }
        // The move had a log to carry.
        run([a, b][source], "test ! -e sqlite && test -s sqlite.moved-*/shop.db-wal").await;
    }
    let log = a.shell("docker logs shop-postgres-1 2>&1").await.unwrap();
    assert!(log.contains("database system was shut down at"), "{log}");
}

/// Only `a` has the images of the databases.
async fn deploy([a, b]: [&Machine; 2], servers: &str) {
    for (host, image) in
        [(a, POSTGRES_IMAGE), (a, SQLITE_IMAGE), (a, CLIENT_IMAGE), (b, CLIENT_IMAGE)]
    {
        host.shell(&format!("servers='{servers}'\n{PACK}{image}")).await.unwrap();
    }
    save([a, a], "shop/compose.yml", FILE);
    run(a, "netdbctl compose place postgres sqlite client-a").await;
    run(a, "netdbctl compose place --host b client-b && netdbctl compose up").await;
    for database in DATABASES {
        let created = until("the database has its table", async || {
            ensure!(query(a, database, CREATE).await? == "done", "no answer");
            Ok(())
        });
        created.await.unwrap();
        for (machine, name) in [a, b].into_iter().zip(HOSTS) {
            let client = format!("shop-client-{name}-1");
            let words = ["exec", "--detach", &client, "sh", "-c", WRITE, database, name];
            machine.docker(&words).await.unwrap();
        }
    }
}

/// Checks that both clients can write to both databases, and that the databases are intact and complete.
async fn check_databases(hosts: [&Machine; 2]) {
    for database in DATABASES {
        let mut rows = Vec::new();
        for (machine, name) in hosts.into_iter().zip(HOSTS) {
            let path = machine.folder().join(format!("shop/{name}/{database}"));
            let read = || fs::read_to_string(&path).unwrap_or_default();
            let wanted = read().lines().count() + ROWS_PER_STEP;
            let written = until("the client writes", async || {
                let acknowledged = read();
                ensure!(acknowledged.lines().count() >= wanted, "{name} can't write to {database}");
                Ok(acknowledged)
            });
            rows.extend(written.await.unwrap().lines().map(str::to_owned));
        }
        let stored = query(hosts[0], database, "select id from orders;").await.unwrap();
        let stored: BTreeSet<_> = stored.lines().collect();
        let lost: Vec<_> = rows.iter().filter(|it| !stored.contains(it.as_str())).collect();
        assert!(lost.is_empty(), "{database} has lost {lost:?}");
        println!("{database} has all {} acknowledged rows", rows.len());
    }
    let checks = "pragma journal_mode; pragma integrity_check;";
    assert_eq!(query(hosts[0], "sqlite", checks).await.unwrap(), "wal\nok");
    let check =
        "docker exec shop-client-a-1 pg_amcheck --install-missing --heapallindexed postgres";
    hosts[0].shell(check).await.unwrap();
}

async fn query(a: &Machine, database: &str, statements: &str) -> anyhow::Result<String> {
    let script = format!("echo \"{statements}\" | {database}");
    a.docker(&["exec", "shop-client-a-1", "sh", "-c", &script]).await
}
