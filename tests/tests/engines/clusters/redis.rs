//! Redis with Sentinel, and Redis Cluster. Both must keep every write that they have acknowledged.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};

use super::{
    Outage, Stack,
    lab::{CLIENT_HOST, HOSTS, Lab, Service, eventually, longest_stall_s},
    run_outages, wait_whole,
};

const PROGRAMS: &str = "usr/bin/redis-server usr/bin/redis-cli";
/// The settings of all servers. They omit `min-replicas-to-write`, which would hide writes to a deposed master.
const SERVER_SETTINGS: &str = "dir /data
protected-mode no
appendonly yes
appendfsync always
repl-diskless-sync-delay 0";
const SENTINEL_SETTINGS: &str = "sentinel resolve-hostnames yes
sentinel announce-hostnames yes
sentinel monitor main redis-2 6379 2
sentinel down-after-milliseconds main 5000
sentinel failover-timeout main 10000";
/// Without a validity factor of 0, a replica that has just restarted would never replace its master.
const CLUSTER_SETTINGS: &str = "cluster-enabled yes
cluster-node-timeout 4000
cluster-replica-validity-factor 0
cluster-allow-replica-migration no
cluster-preferred-endpoint-type hostname";

/// Defines `write KEY`, which adds unique members to a set and logs the acknowledged members. `find_master` must set
/// `$master`.
///
/// The writer retries its master after a timeout, as redis-py does, and looks for another master only after an error.
/// Unless its connections are refused during an outage, it later writes to the deposed master. `WAIT` keeps a write that
/// is in flight at the start of an outage from counting. The writer ignores the number of replicas that `WAIT` returns,
/// so that writes to a deposed master do count.
const WRITER: &str = r#"trap '' PIPE; trap exit TERM
request() { printf '%s\r\n' "$*" >&3 && read -r -t 2 -u 3 reply && [[ $reply == :* ]]; }
write() {
    while sleep 0.2; do
        timeout 1 bash -c ": <>/dev/tcp/$master/6379"; status=$?
        if ((status > 128)); then continue; fi
        if ((status > 0)) || [[ $reply == -* ]]; then find_master; reply=; continue; fi
        while member=$EPOCHREALTIME; request SADD "{$1}" $member && request WAIT 1 500; do
            echo "$EPOCHREALTIME $member" >>/data/$1; sleep 0.2
        done 3<>/dev/tcp/$master/6379
        echo "$1: leaving $master: $reply"
    done
}"#;
const SENTINEL_CLIENT: &str = r"find_master() {
    for number in 1 2 3; do
        master=$(timeout 2 redis-cli -h sentinel-$number -p 26379 sentinel get-master-addr-by-name main | head -1)
        [ -z $master ] || return
    done
}
write a & wait";
const CLUSTER_CLIENT: &str = r"find_master() {
    if [[ $reply == -MOVED* ]]; then master=${reply##* }; master=${master%:*}; else master=redis-$((turn++ % 6 + 1)); fi
}
write a & write b & write c & wait";
/// One key for each third of Redis Cluster's slots.
const CLUSTER_KEYS: [&str; 3] = ["a", "b", "c"];
/// Makes the first three servers masters, each with a replica on the next host.
const CREATE_CLUSTER: [&str; 2] = [
    "redis-cli --cluster create redis-{1,2,3}:6379 --cluster-yes",
    "for pair in 1:5 2:6 3:4; do
        master=redis-${pair%:*}
        redis-cli --cluster add-node redis-${pair#*:}:6379 $master:6379 --cluster-slave \
            --cluster-master-id $(redis-cli -h $master cluster myid)
    done",
];

struct Sentinel;
struct Cluster;

#[tokio::test]
async fn redis_with_sentinel_recovers_from_outages_and_keeps_acknowledged_writes() {
    let test = "redis_with_sentinel_recovers_from_outages_and_keeps_acknowledged_writes";
    let mut services = vec![client(SENTINEL_CLIENT)];
    for (host, number) in HOSTS.into_iter().zip(1..) {
        // The master is never on the clients' host, so that an outage separates it from them.
        let role =
            ["replicaof redis-2 6379\nreplica-priority 0", "", "replicaof redis-2 6379"][host];
        let name = format!("redis-{number}");
        let settings = format!("{SERVER_SETTINGS}\nreplica-announce-ip {name}\n{role}");
        services.push(server(host, name, &settings, ""));
        let name = format!("sentinel-{number}");
        let settings = format!("{SENTINEL_SETTINGS}\nsentinel announce-ip {name}");
        services.push(server(host, name, &settings, "--sentinel"));
    }
    let Some(mut lab) = Lab::start(test, PROGRAMS, &services).await else { return };
    run_outages(&mut lab, &Sentinel).await;
}

#[tokio::test]
async fn redis_cluster_recovers_from_outages_and_keeps_acknowledged_writes() {
    let test = "redis_cluster_recovers_from_outages_and_keeps_acknowledged_writes";
    let mut services = vec![client(CLUSTER_CLIENT)];
    for (host, number) in HOSTS.into_iter().cycle().zip(1..=6) {
        let name = format!("redis-{number}");
        let settings =
            format!("{SERVER_SETTINGS}\n{CLUSTER_SETTINGS}\ncluster-announce-hostname {name}");
        services.push(server(host, name, &settings, ""));
    }
    let Some(mut lab) = Lab::start(test, PROGRAMS, &services).await else { return };
    let ping =
        async || lab.run_in_client("for it in redis-{1..6}; do redis-cli -h $it ping; done").await;
    eventually("all servers respond", ping).await.unwrap();
    for step in CREATE_CLUSTER {
        lab.run_in_client(step).await.unwrap();
    }
    run_outages(&mut lab, &Cluster).await;
}

fn client(script: &str) -> Service {
    Service { host: CLIENT_HOST, name: "client".into(), script: format!("{WRITER}\n{script}") }
}

/// Redis records its role in its configuration file, so the file is written only once.
fn server(host: usize, name: String, settings: &str, flags: &str) -> Service {
    let script = format!(
        "[ -e /data/conf ] || echo '{settings}' >/data/conf; exec redis-server /data/conf {flags}"
    );
    Service { host, name, script }
}

#[expect(clippy::unused_async_trait_impl, reason = "all methods of the trait read alike")]
impl Stack for Sentinel {
    async fn choose_host(&self, lab: &Lab) -> usize {
        let master = master_name(lab).await.unwrap();
        HOSTS.into_iter().find(|host| master == format!("redis-{}", host + 1)).unwrap()
    }

    async fn check_without(&self, lab: &Lab, _: usize, _: Outage, since_s: f64) -> Result<()> {
        check_writes(lab, &["a"], since_s)
    }

    async fn check_whole(&self, lab: &Lab, since_s: f64) -> Result<()> {
        let master = master_name(lab).await?;
        let of_sentinel = [
            format!("status=ok,address={master}:6379,slaves=2,sentinels=3"),
            "sentinel_tilt:0".into(),
        ];
        for number in 1..=3 {
            let cli = format!("redis-cli -h sentinel-{number} -p 26379");
            let script = format!(
                "{cli} info sentinel; {cli} sentinel replicas main; {cli} sentinel sentinels main"
            );
            let view = lab.run_in_client(&script).await?;
            let has_absent = view.contains("s_down") || view.contains("disconnected");
            let agrees = of_sentinel.iter().all(|it| view.contains(it));
            ensure!(agrees && !has_absent, "sentinel-{number} reports {view}");
        }
        let states = replication_states(lab, 3).await?;
        ensure!(states.matches(&format!("master_host:{master}")).count() == 2, "{states}");
        check_writes(lab, &["a"], since_s)
    }

    async fn audit(&self, lab: &Lab, since_s: f64) -> Result<()> {
        audit_writes(lab, &master_name(lab).await?, &["a"], since_s).await
    }
}

#[expect(clippy::unused_async_trait_impl, reason = "all methods of the trait read alike")]
impl Stack for Cluster {
    /// Gives the second host its master back. Otherwise, its next outage would need no failover.
    async fn choose_host(&self, lab: &Lab) -> usize {
        let restore = "redis-cli -h redis-2 role | grep -qx master || { redis-cli -h redis-2 cluster failover; false; }";
        eventually("redis-2 is a master", async || lab.run_in_client(restore).await).await.unwrap();
        wait_whole(lab, self).await;
        1
    }

    async fn check_without(&self, lab: &Lab, _: usize, _: Outage, since_s: f64) -> Result<()> {
        check_writes(lab, &CLUSTER_KEYS, since_s)
    }

    async fn check_whole(&self, lab: &Lab, since_s: f64) -> Result<()> {
        let script = "for it in redis-{1..6}; do redis-cli -h $it cluster nodes; redis-cli -h $it cluster info; done";
        let views = lab.run_in_client(script).await?;
        let is_sound = |line: &&str| {
            line.contains(" connected") && !line.contains("fail") && !line.contains("noaddr")
        };
        let members: Vec<_> = views.lines().filter(|line| line.contains('@')).collect();
        ensure!(members.len() == 6 * 6 && members.iter().all(is_sound), "{members:#?}");
        ensure!(members.iter().filter(|it| it.contains("master")).count() == 6 * 3, "{members:#?}");
        ensure!(views.matches("cluster_state:ok").count() == 6, "{views}");
        let states = replication_states(lab, 6).await?;
        ensure!(states.matches("role:slave").count() == 3, "{states}");
        check_writes(lab, &CLUSTER_KEYS, since_s)
    }

    async fn audit(&self, lab: &Lab, since_s: f64) -> Result<()> {
        audit_writes(lab, "redis-1", &CLUSTER_KEYS, since_s).await
    }
}

async fn master_name(lab: &Lab) -> Result<String> {
    let script = "redis-cli -h sentinel-1 -p 26379 sentinel get-master-addr-by-name main";
    Ok(lab.run_in_client(script).await?.lines().next().context("no master")?.to_owned())
}

/// Returns the servers' reports, if each replica follows its master and has stored the master's data.
async fn replication_states(lab: &Lab, servers: usize) -> Result<String> {
    let script = format!(
        "for it in redis-{{1..{servers}}}; do redis-cli -h $it info replication persistence; done |
            grep -E '^(role|master_host|master_link_status|aof_rewrite_in_progress|aof_rewrite_scheduled):'"
    );
    let states = lab.run_in_client(&script).await?;
    let is_behind =
        ["status:down", "progress:1", "scheduled:1"].iter().any(|it| states.contains(it));
    ensure!(states.matches("role:").count() == servers && !is_behind, "{states}");
    Ok(states)
}

/// Checks that each writer has sent a write after `since_s` that was acknowledged.
fn check_writes(lab: &Lab, keys: &[&str], since_s: f64) -> Result<()> {
    for key in keys {
        let sent_s: f64 = lab.responses(key).pop().context("no write yet")?.text.parse()?;
        ensure!(sent_s > since_s, "no write to {key} is acknowledged");
    }
    Ok(())
}

async fn audit_writes(lab: &Lab, server: &str, keys: &[&str], since_s: f64) -> Result<()> {
    let (mut acknowledged, mut lost, mut stall_s) = (0, Vec::new(), 0.0);
    for key in keys {
        let writes = lab.responses(key);
        stall_s = longest_stall_s(&writes, since_s).max(stall_s);
        acknowledged += writes.iter().filter(|it| it.at_s > since_s).count();
        let members =
            lab.run_in_client(&format!("redis-cli -c -h {server} smembers {{{key}}}")).await?;
        let members: BTreeSet<_> = members.lines().collect();
        lost.extend(writes.into_iter().map(|it| it.text).filter(|it| !members.contains(&**it)));
    }
    println!(
        "  {acknowledged} writes acknowledged, {} lost; longest stall {stall_s:.1} s",
        lost.len()
    );
    if !lost.is_empty() {
        lab.print_evidence().await;
    }
    ensure!(lost.is_empty(), "the writes at these times are lost: {lost:?}");
    Ok(())
}
