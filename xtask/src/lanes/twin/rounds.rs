//! The rounds of the twin test. Each round starts an outage of netnode, lets an event happen, and ends the outage.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::seq::{IndexedRandom, SliceRandom};
use rand_chacha::{ChaCha8Rng, rand_core::SeedableRng};

use super::{
    checks::{self, RECOVERY_TIME, eventually},
    site::{BRIDGE, CONFIG_FILE, Host, NETNODE, Site, VALID_CONFIG},
};

/// The time within which the watchdog fires, and within which Docker stops waiting for a missing plugin.
const TIMEOUTS: Duration = Duration::from_mins(3);
const MISTAKES: [&str; 3] =
    ["log_level = debug", "log_levl = \"debug\"", "socket_group = \"nosuch\""];
/// The state files to damage, in addition to `endpoints.json`.
const STATE_FILES: [&str; 6] = [
    "docker.json",
    "docker-containers.json",
    "networks.json",
    "contacts.json",
    "events.jsonl",
    "last-valid.toml",
];
const DROP_IN: &str = "/run/systemd/system/netnode.service.d";
/// Restarts netnode while a container keeps resolving a name that only netnode knows. The resolver tries only once.
const RESTART_UNDER_QUERIES: &str = r#"rm -f /run/restarted
pid=$(docker inspect --format '{{.State.Pid}}' overlay-web-1)
(sleep 0.2; systemctl restart netnode; touch /run/restarted) &
until [ -e /run/restarted ]; do
  nsenter --net --mount --target "$pid" /bin/nslookup -type=a -retry=1 -timeout=20 db.netnode.internal || exit
done"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Round(Outage, Event);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    Restart,
    Stop,
    Kill,
    Freeze,
    /// The configuration file contains this line.
    BrokenConfig(&'static str),
    /// The configuration file is broken, and netnode has no copy to fall back on.
    BrokenConfigWithoutCopy,
    DamagedFile(&'static str),
    /// Each netnode process is killed shortly after it has started.
    CrashLoop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Nothing,
    /// The database of both stacks crashes.
    ContainerCrash,
    DockerRestart,
    Reboot,
    PowerCut,
    /// The other host is switched off, or on again.
    SwitchOtherHost,
}

/// Returns a sequence that contains every kind of outage and of event.
pub(super) fn sequence(seed: u64) -> Vec<Round> {
    use Event::{ContainerCrash, DockerRestart, Nothing, PowerCut, Reboot, SwitchOtherHost};
    let rng = &mut ChaCha8Rng::seed_from_u64(seed);
    let mut outages = vec![
        Outage::Restart,
        Outage::Stop,
        Outage::Kill,
        Outage::Freeze,
        Outage::BrokenConfigWithoutCopy,
        Outage::DamagedFile("endpoints.json"),
        Outage::CrashLoop,
    ];
    outages.extend(MISTAKES.choose(rng).copied().map(Outage::BrokenConfig));
    outages.extend(STATE_FILES.choose(rng).copied().map(Outage::DamagedFile));
    let mut events = [Nothing, ContainerCrash, SwitchOtherHost].repeat(2);
    events.extend([DockerRestart, Reboot, PowerCut]);
    outages.shuffle(rng);
    events.shuffle(rng);
    outages.into_iter().zip(events).map(|(outage, event)| Round(outage, event)).collect()
}

impl Round {
    pub(super) fn play(self, site: &mut Site) -> Result<()> {
        let Self(outage, event) = self;
        // A frozen daemon may hold queries.
        let check_names =
            |site: &Site| if outage == Outage::Freeze { Ok(()) } else { checks::survives(site) };
        outage.begin(&site.a)?;
        check_names(site)?;
        event.happen(site)?;
        // A container that starts during a crash loop may be attached only in part, and each process gossips.
        if outage != Outage::CrashLoop {
            check_names(site)?;
            checks::other_host_notices(site)?;
        }
        outage.end(site)?;
        eventually(TIMEOUTS, || site.a.run("timeout 5 netdbctl hosts"))?;
        checks::recovers(site)
    }
}

impl Outage {
    fn begin(self, host: &Host) -> Result<()> {
        let script = match self {
            Self::Restart => RESTART_UNDER_QUERIES.to_owned(),
            Self::Stop => "systemctl stop netnode".to_owned(),
            Self::Kill => signal("KILL"),
            Self::Freeze => signal("STOP"),
            Self::BrokenConfig(line) => format!(
                "echo '{line}' >>{CONFIG_FILE} && ! systemctl reload netnode && systemctl restart netnode"
            ),
            Self::BrokenConfigWithoutCopy => format!(
                "echo mistake >{CONFIG_FILE} && rm -f /var/lib/netnode/last-valid.toml && systemctl restart netnode"
            ),
            Self::DamagedFile(name) => {
                format!(
                    "{} && echo '{{' >/var/lib/netnode/{name} && {}",
                    signal("STOP"),
                    signal("KILL")
                )
            }
            // The longer delay between restarts exceeds the probes' timeout, so that queued queries count as lost.
            Self::CrashLoop => format!(
                "mkdir -p {DROP_IN} && cd {DROP_IN} && echo '[Service]\nRestartSec=5\n\
                 ExecStartPost=/bin/kill -KILL $MAINPID' >crash.conf && systemctl daemon-reload && {} &&
                 count() {{ systemctl show --value --property NRestarts netnode; }} && end=$(($(count) + 2)) &&
                 until [ $(count) -ge $end ]; do sleep 0.2; done",
                signal("KILL")
            ),
        };
        host.run(&script).map(drop)
    }

    /// Does what the user must do to get netnode running again.
    fn end(self, site: &Site) -> Result<()> {
        let correct_config = format!("echo '{VALID_CONFIG}' >{CONFIG_FILE}");
        let script = match self {
            Self::Restart | Self::Kill | Self::Freeze => return Ok(()),
            Self::Stop => "systemctl start netnode".to_owned(),
            Self::BrokenConfig(_) => {
                checks::recovers(site).context("with the broken file")?;
                check_config_fault(&site.a)?;
                format!("{correct_config} && systemctl reload netnode")
            }
            Self::BrokenConfigWithoutCopy => {
                format!("{correct_config} && systemctl restart netnode")
            }
            Self::DamagedFile(name) => format!(
                "netdbctl hosts || {{ netdbctl doctor 2>&1 | grep '{name}.*move the file aside' && \
                 mv /var/lib/netnode/{name} /root && systemctl restart netnode; }}"
            ),
            Self::CrashLoop => {
                format!("rm -rf {DROP_IN} && systemctl daemon-reload && systemctl restart netnode")
            }
        };
        eventually(RECOVERY_TIME, || site.a.run(&script)).map(drop)
    }
}

impl Event {
    fn happen(self, site: &mut Site) -> Result<()> {
        match self {
            Self::Nothing => Ok(()),
            Self::ContainerCrash => [BRIDGE, NETNODE]
                .iter()
                .try_for_each(|stack| crash(&site.a, &format!("{}-db-1", stack.name))),
            Self::DockerRestart => site.a.run("systemctl restart docker").map(drop),
            Self::Reboot | Self::PowerCut => {
                site.a.switch_off(self == Self::Reboot)?;
                site.a.switch_on()
            }
            Self::SwitchOtherHost if site.b.is_on() => site.b.switch_off(site.seed % 4 < 2),
            Self::SwitchOtherHost => site.b.switch_on(),
        }
    }
}

/// Kills a container's process, and waits until Docker has restarted or abandoned the container.
fn crash(host: &Host, container: &str) -> Result<()> {
    let inspect = |format| host.run(&format!("docker inspect --format '{format}' {container}"));
    let process = inspect("{{.State.Pid}}")?;
    ensure!(process.trim() != "0", "{container} is not running");
    host.run(&format!("kill -KILL {process}"))?;
    eventually(TIMEOUTS, || {
        let is_restarting = inspect("{{.State.Pid}}")? == process
            || inspect("{{.State.Restarting}}")?.trim() == "true";
        ensure!(!is_restarting, "Docker is still restarting {container}");
        Ok(())
    })
}

fn check_config_fault(host: &Host) -> Result<()> {
    let faults = checks::faults(host)?;
    ensure!(faults.iter().any(|it| it.what.contains(VALID_CONFIG)), "doctor reports {faults:?}");
    for command in ["systemctl status --lines 0 --full netnode", "netdbctl status"] {
        host.run(&format!("{command} | grep 'not in force'"))?;
    }
    Ok(())
}

fn signal(name: &str) -> String {
    format!("systemctl kill --kill-whom=main --signal={name} netnode")
}
