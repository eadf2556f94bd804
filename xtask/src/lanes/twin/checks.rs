//! Compares the stack on netnode with its twin, during and after an outage.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, ensure};
use netdb_tests::wait::poll;
use netnode_api::doctor::{Diagnosis, Finding, Place};

use super::site::{ADDRESS_OF_A, BRIDGE, Host, NETNODE, Site, Stack, outside};

/// The time within which the stack must recover once netnode is running.
pub(super) const RECOVERY_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints a line for each thing that the containers of `$STACK` can do. It enters their namespaces, because Docker
/// blocks `docker exec` while it waits for a missing plugin.
const PROBE: &str = r#"for from in web db agent; do
  id=$(docker ps --quiet --no-trunc --filter "name=$STACK-$from-1")
  pid=$(head -1 "/sys/fs/cgroup/system.slice/docker-$id.scope/cgroup.procs")
  [ "$pid" ] || continue
  echo "$from runs"
  for to in $NAMES; do
    timeout 3 nsenter --net --mount --target "$pid" /bin/wget -qO- "http://$to" | grep -q "^$to" &&
      echo "$from reaches $to" &
  done
done 2>/dev/null; wait"#;
const LOCAL_NAMES: &str = "web db outside.example";
const PUBLISHED: &str = "the published port works";

/// Checks that the stack recovers by itself, or after the commands that `doctor` suggests.
pub(super) fn recovers(site: &Site) -> Result<()> {
    let mut expected = eventually(RECOVERY_TIME, || {
        let twin = abilities(site, BRIDGE, LOCAL_NAMES)?;
        let basics = ["web reaches db", "db reaches web", "db reaches outside.example", PUBLISHED];
        ensure!(basics.iter().all(|it| twin.contains(*it)), "the twin itself fails: {twin:?}");
        Ok(twin)
    })?;
    let mut names = LOCAL_NAMES.to_owned();
    if site.b.is_on() {
        names.push_str(" remote");
        expected.extend(["web reaches remote".to_owned(), "db reaches remote".to_owned()]);
    }
    let matches_twin = || require(&expected, &abilities(site, NETNODE, &names)?);
    // Waiting can't help a container that Docker has abandoned, or that has lost its endpoint.
    if site.a.run("netdbctl status | grep -E 'docker (re)?start'").is_ok() {
        follow_advice(site, |command| command.contains("docker "))?;
    }
    if let Err(error) = eventually(RECOVERY_TIME, matches_twin) {
        ensure!(follow_advice(site, |_| true)?, "doctor suggests no command, but {error:#}");
        eventually(RECOVERY_TIME, matches_twin).context("after following doctor's advice")?;
    }
    Ok(())
}

/// Checks that netnode doesn't start Docker through `docker.socket`, either while Docker stops its containers or later.
pub(super) fn stopped_docker_stays_stopped(host: &Host) -> Result<()> {
    let state = host.run(
        "systemctl is-active --quiet docker.socket && systemctl stop docker.service 2>/dev/null &&
        { netdbctl doctor >/dev/null 2>&1; systemctl show --value --property ActiveState docker.service; }",
    )?;
    ensure!(state.trim() == "inactive", "after `systemctl stop`, Docker is {state}");
    Ok(())
}

/// Checks that netnode uses an engine that replaces the socket of `docker.socket`, as the usual override for a TCP port does.
pub(super) fn docker_may_bind_its_own_socket(host: &Host) -> Result<()> {
    host.run(
        "mkdir -p /run/systemd/system/docker.service.d && cd /run/systemd/system/docker.service.d &&
        printf '[Service]\\nExecStart=\\nExecStart=dockerd -H unix:///var/run/docker.sock\\n' >own.conf &&
        systemctl daemon-reload && systemctl start docker",
    )?;
    let run =
        format!("docker run --rm --network {}_default busybox nslookup -type=a db.", NETNODE.name);
    eventually(RECOVERY_TIME, || host.run(&run)).map(drop)
}

/// Checks that the running containers keep their names and connections while netnode is down.
pub(super) fn survives(site: &Site) -> Result<()> {
    eventually(RECOVERY_TIME, || {
        let found = abilities(site, NETNODE, LOCAL_NAMES)?;
        let running = ["web", "db"].into_iter().filter(|it| found.contains(&format!("{it} runs")));
        let mut expected = BTreeSet::new();
        for from in running.clone() {
            let targets = running.clone().chain(["outside.example"]);
            expected.extend(targets.map(|to| format!("{from} reaches {to}")));
            expected.extend((from == "web").then(|| PUBLISHED.to_owned()));
        }
        require(&expected, &found)
    })
    .context("while netnode is down")
}

/// Checks that host `b` reports a fault if netnode stays down on host `a`.
pub(super) fn other_host_notices(site: &Site) -> Result<()> {
    // The limit covers the interval between two probes of a silent host, and the time allowed for a restart.
    eventually(RECOVERY_TIME * 2, || {
        if site.b.is_on() && site.a.run("timeout 2 netdbctl network ls").is_err() {
            let status = site.b.run("netdbctl status")?;
            ensure!(
                status.contains("netnode on host a is not running"),
                "host b reports:\n{status}"
            );
        }
        Ok(())
    })
}

/// Runs the selected commands that `doctor` suggests for the hosts that are on. Returns whether there were any.
fn follow_advice(site: &Site, is_selected: fn(&str) -> bool) -> Result<bool> {
    let mut has_advice = false;
    for host in [&site.a, &site.b].into_iter().filter(|it| it.is_on()) {
        let local = faults(host)?.into_iter().filter(|it| it.place == Some(Place::Here));
        for command in local.filter_map(|it| it.command).filter(|it| is_selected(it)) {
            println!("seed {}: following doctor's advice: {command}", site.seed);
            host.run(&command)?;
            has_advice = true;
        }
    }
    Ok(has_advice)
}

pub(super) fn faults(host: &Host) -> Result<Vec<Finding>> {
    let output = host.run("netdbctl doctor --json || true")?;
    let diagnosis: Diagnosis = serde_json::from_str(&output).context(output.clone())?;
    Ok(diagnosis.findings.into_iter().filter(|it| it.is_fault).collect())
}

/// Repeats `check` until it succeeds. After `limit`, returns its last error.
pub(super) fn eventually<T>(limit: Duration, check: impl Fn() -> Result<T>) -> Result<T> {
    let mut last = None;
    // The last error explains a timeout better.
    let _ = poll(limit, POLL_INTERVAL, "the check passes", || last.insert(check()).is_ok());
    last.context("the check never ran")?
}

fn abilities(site: &Site, Stack { name, port }: Stack, names: &str) -> Result<BTreeSet<String>> {
    let lines = site.a.run(&format!("STACK={name} NAMES='{names}'; {PROBE}"))?;
    let page = outside(&format!("curl --silent --noproxy * --max-time 2 {ADDRESS_OF_A}:{port}"));
    let published = page.is_ok_and(|it| it.trim() == "web").then_some(PUBLISHED);
    Ok(lines.lines().chain(published).map(str::to_owned).collect())
}

fn require(expected: &BTreeSet<String>, found: &BTreeSet<String>) -> Result<()> {
    ensure!(expected.is_subset(found), "the stack on netnode lacks {:?}", expected - found);
    Ok(())
}
