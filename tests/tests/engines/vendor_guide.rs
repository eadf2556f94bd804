//! Follows the guide for unedited Compose files, with Debian's PostgreSQL, Redis and Zabbix agent.

use std::env;

use netdb_tests::{
    engines::{Machine, SERVERS},
    skips,
};

use crate::{
    deploy::lab::start,
    guides::{blocks, follow_in, shell_in, wait_output},
};

const GUIDE: &str = include_str!("../../../docs/guides/vendor-stack.md");
const PROJECT: &str = "/srv/monitor";
/// Defines `pack IMAGE SCRIPT PROGRAMS DATA [OPTION...]`, which adds programs, their libraries and data from `$servers`
/// to the busybox image. The image runs `SCRIPT`.
pub(crate) const PACK: &str = r#"set -e
pg=usr/lib/postgresql/17
pack() (
    image=$1 root=$PWD/root; cp -a ../image root; chmod 1777 root/tmp; echo "$2" >root/start
    echo postgres:x:70:70::/tmp:/bin/sh >>root/etc/passwd; echo postgres:x:70: >root/etc/group
    cd "$servers"
    libraries=$(for it in $3; do chroot . env LD_TRACE_LOADED_OBJECTS=1 /$it; done | grep -o '/[^ ]*' | cut -c2- | sort -u)
    tar -ch $3 $4 $libraries | tar -C "$root" -x
    shift 4
    tar -C "$root" -c . | docker import -c 'CMD ["sh", "-e", "/start"]' -c "ENV PATH=/bin:/usr/bin:/$pg/bin" "$@" - $image
    rm -r "$root"
)"#;
/// The application's image has only the clients of the three servers.
const CLIENT_IMAGE: &str = r#"
pack example/monitor:1 'exec sleep 3600' "$pg/bin/psql usr/bin/redis-cli usr/bin/zabbix_get" '' -c 'STOPSIGNAL KILL'
docker tag example/monitor:1 example/monitor:2"#;
pub(crate) const POSTGRES_IMAGE: &str = r#"
pack postgres:17 'export PGDATA=/var/lib/postgresql/data; chown postgres $PGDATA; echo $POSTGRES_PASSWORD >/tmp/password
    [ -e $PGDATA/PG_VERSION ] || su -p postgres -c "$(which initdb) --no-sync --pwfile /tmp/password"
    echo host all all all scram-sha-256 >$PGDATA/pg_hba.conf
    exec su -p postgres -c "exec $(which postgres) -h 0.0.0.0 -k /tmp"' "$pg/bin/postgres $pg/bin/initdb" \
    "$pg/lib/plpgsql.so $pg/lib/hstore.so $pg/lib/dict_snowball.so $pg/lib/amcheck.so usr/share/postgresql/17/*.*
    usr/share/postgresql/17/timezonesets usr/share/postgresql/17/extension usr/share/zoneinfo/UTC" -c 'STOPSIGNAL INT'"#;
/// As in its official image, Redis keeps its data in an anonymous volume.
const SERVER_IMAGES: &str = r#"
pack redis:8 'exec redis-server --dir /data --protected-mode no' usr/bin/redis-server '' -c 'VOLUME /data'
pack zabbix/zabbix-agent 'printf "%s\n" Server=$ZBX_SERVER_HOST AllowRoot=1 LogType=console PidFile=/tmp/pid >/tmp/conf
    exec /usr/sbin/zabbix_agentd -f -c /tmp/conf' 'usr/sbin/zabbix_agentd usr/bin/zabbix_get' ''"#;
const WRITE: &str = r#"docker compose exec server sh -ec 'redis-cli -h redis set kept 7
    psql -qc "create table if not exists kept as select 42"'"#;
const READ: &str = r#"docker compose exec server sh -ec 'psql -Atc "table kept"; redis-cli -h redis get kept
    zabbix_get -s agent -k agent.ping'"#;

#[tokio::test]
async fn an_unedited_stack_keeps_its_data_while_a_service_moves_to_another_host_and_back() {
    let test = "an_unedited_stack_keeps_its_data_while_a_service_moves_to_another_host_and_back";
    let Ok(servers) = env::var(SERVERS) else {
        let why = format!("${SERVERS} is not set: `cargo xtask test --lane engines` sets it");
        skips::left_out(test, &why);
        return;
    };
    let Some(engines) = start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    for (host, images) in
        [(a, POSTGRES_IMAGE), (a, SERVER_IMAGES), (a, CLIENT_IMAGE), (b, CLIENT_IMAGE)]
    {
        host.shell(&format!("servers='{servers}'\n{PACK}{images}")).await.unwrap();
    }
    let blocks: Vec<_> = blocks(GUIDE).collect();
    let [file, replace, move_away, update, move_back, undo] = blocks[..] else {
        panic!("the guide has six code blocks")
    };
    follow_in([a, a], PROJECT, file).await;
    shell_in(a, PROJECT, "docker compose up -d").await.unwrap();
    wait_output(a, PROJECT, WRITE, "OK").await;
    check_printed_steps(a, replace).await;
    for (block, host, driver) in [
        (replace, a, "netnode"),
        (move_away, b, "netnode"),
        (update, b, "netnode"),
        (move_back, a, "netnode"),
        (undo, a, "bridge"),
    ] {
        follow_in([a, b], PROJECT, block).await;
        wait_output(host, PROJECT, READ, "42\n7\n1").await;
        let found = host.shell("docker network inspect -f '{{.Driver}}' monitor_default").await;
        assert_eq!(found.unwrap(), driver);
    }
    // The agent rejects other clients, so it has admitted `server` by name.
    let other = "! docker compose exec agent zabbix_get -s agent -k agent.ping 2>&1";
    let refusal = shell_in(a, PROJECT, other).await.unwrap();
    assert!(refusal.contains("access permissions"), "{refusal}");
    assert_eq!(b.shell("docker network ls -qf name=monitor").await.unwrap(), "");
    assert!(engines.cluster.nodes[0].client().networks().await.unwrap().is_empty());
}

/// Checks that the command refuses a stack on a bridge, and prints the commands of the guide's `block`.
async fn check_printed_steps(host: &Machine, block: &str) {
    let place = "! netdbctl compose place agent db redis server 2>&1";
    let refusal = shell_in(host, PROJECT, place).await.unwrap();
    let printed = refusal.lines().filter_map(|line| line.strip_prefix("  "));
    assert!(printed.eq(block.lines().filter_map(|line| line.strip_prefix("a# "))), "{refusal}");
}
