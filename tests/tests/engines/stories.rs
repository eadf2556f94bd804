//! Replays the simulator's stories on real Docker, to check that its model of Docker and Compose is faithful.
//!
//! `netdb-sim story` prints the steps of a seed, and the state that the model predicts on each host after each step.
//! `NETDB_SEED=N` replays only that seed.

use std::{collections::BTreeSet, env, fmt::Write, ops::RangeInclusive, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use netdb_tests::{
    agreement::wait_agreed,
    binaries::build_directory,
    command::run,
    effort::few_or_many,
    engines::{Engines, Machine},
    json_socket,
    node::Node,
    wait::{until, until_in},
};
use netnode_api::{compose::InstanceOrigin, node::MemberState};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::process::Command;

use crate::{
    guides::{save, shell_in},
    life::use_fast_detection,
    vendor_networks::start,
};

/// The file of the project `shop`, which is used with `netdbctl compose`. Its volume stays empty, as in the model.
const UNEDITED_FILE: &str = r#"services: { db: { image: bb, stop_signal: KILL, volumes: ["data:/data"] } }
volumes: { data: {} }
"#;
/// After a partition, the plugin can take 30 seconds to try again to remove an unused network.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(1);
const PROJECT_LABEL: &str = "com.docker.compose.project";

#[derive(Deserialize)]
struct Story {
    steps: Vec<Step>,
}

#[derive(Deserialize)]
struct Step {
    host: usize,
    action: Action,
    project: Option<String>,
    /// An ingress rule for the subject `any`, as `CLIENT:PORTS`, or the subnet of an edited file.
    argument: Option<String>,
    /// Whether the step's command exits with 0.
    succeeds: bool,
    /// The state of each host once the step has settled.
    hosts: Vec<HostState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Action {
    Up,
    Stop,
    Down,
    Prune,
    Edit,
    Compose,
    Place,
    Undo,
    ForceUndo,
    Promote,
    AllowCopies,
    PolicyAdd,
    PolicyRm,
    Keep,
    KeepOff,
    Attach,
    Detach,
    Restart,
    Partition,
    Heal,
}

/// The state that the model predicts. All lists are sorted.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct HostState {
    /// The names of the Docker networks with netnode's driver.
    docker_networks: Vec<String>,
    /// The projects whose container is running.
    running: Vec<String>,
    /// The names of the projects' cluster networks, including duplicates.
    cluster_networks: Vec<String>,
    /// The rules that commands have added, as `NETWORK RULE`.
    rules: Vec<String>,
    /// The indices of the hosts whose instance of `db` in `shop` is not a copy.
    holders: Vec<usize>,
}

#[tokio::test]
async fn real_docker_reaches_the_states_that_the_simulator_predicts() {
    for seed in seeds() {
        let test = "real_docker_reaches_the_states_that_the_simulator_predicts";
        let Some(engines) = start(test).await else { return };
        let story = story(seed).await.unwrap();
        let mut replay = Replay::new(engines, &story).await;
        let mut history = String::new();
        for (step, number) in story.steps.iter().zip(1..) {
            let Step { host, action, project, argument, .. } = step;
            let arguments =
                [project, argument].map(|it| it.as_deref().unwrap_or_default()).join(" ");
            writeln!(history, "{number:3}. host {host}: {action:?} {}", arguments.trim()).unwrap();
            if let Err(error) = replay.take(step).await {
                panic!("NETDB_SEED={seed} differs from the model after\n{history}{error:#}");
            }
        }
    }
}

fn seeds() -> RangeInclusive<usize> {
    let chosen = env::var("NETDB_SEED").ok().map(|seed| seed.parse().unwrap());
    chosen.map_or(1..=few_or_many(3, 20), |seed| seed..=seed)
}

async fn story(seed: usize) -> Result<Story> {
    // The simulator comes from this build, even if `$NETDB_BINARIES` names the programs of a release.
    let mut simulator = Command::new(build_directory()?.join("netdb-sim"));
    simulator.args(["story", "--seed", &seed.to_string(), "--nodes", "2"]);
    let story: Story = serde_json::from_str(&run(&mut simulator).await?.succeeded()?.stdout)?;
    ensure!(!story.steps.is_empty(), "seed {seed} has no steps");
    Ok(story)
}

/// Two real hosts that follow a story.
struct Replay {
    engines: Engines,
    is_partitioned: bool,
}

impl Replay {
    async fn new(mut engines: Engines, story: &Story) -> Self {
        let [a, b] = &engines.machines[..] else { panic!("two hosts") };
        save([a, b], "shop/compose.yml", UNEDITED_FILE);
        save([a, b], "blog/compose.yml", &blog_file(None));
        if story.steps.iter().any(|step| step.action == Action::Partition) {
            use_fast_detection(&mut engines).await;
        }
        Self { engines, is_partitioned: false }
    }

    /// Performs a step, and waits until the hosts have the predicted state.
    async fn take(&mut self, step: &Step) -> Result<()> {
        if step.action == Action::Restart {
            let node = &mut self.engines.cluster.nodes[step.host];
            node.kill()?;
            node.start().await?;
        } else {
            self.run_command(step).await?;
        }
        self.wait_membership().await?;
        for (machine, node) in self.engines.machines.iter().zip(&self.engines.cluster.nodes) {
            until("the plugin has recorded `db`", async || check_recorded(machine, node).await)
                .await?;
        }
        self.wait_state(&step.hosts).await?;
        if self.is_partitioned {
            return Ok(());
        }
        // The model also replicates the rows that the compared state doesn't show, before the next step can cut the link.
        wait_agreed(&Vec::from_iter(&self.engines.cluster.nodes), "_cluster").await?;
        self.wait_state(&step.hosts).await
    }

    async fn run_command(&mut self, step: &Step) -> Result<()> {
        let mut host = step.host;
        if matches!(step.action, Action::Partition | Action::Heal) {
            // Both actions must switch the same interface.
            host = 0;
            self.is_partitioned = step.action == Action::Partition;
        }
        let (command, directory) = (command(step)?, step.project.as_deref().unwrap_or("shop"));
        // Print the exit code, so that a timeout is not mistaken for a predicted failure.
        let script = format!("{command} 2>&1; printf '\\nexit code %s' $?");
        let output = shell_in(&self.engines.machines[host], directory, &script).await?;
        let expected = if step.succeeds { "succeed" } else { "fail" };
        ensure!(
            output.ends_with("exit code 0") == step.succeeds,
            "`{command}` should {expected}:\n{output}"
        );
        Ok(())
    }

    /// Waits until each host has noticed whether it can reach the other host.
    async fn wait_membership(&self) -> Result<()> {
        for node in &self.engines.cluster.nodes {
            if !self.is_partitioned {
                node.wait_alive(2).await?;
                continue;
            }
            until(&format!("{} has noticed the partition", node.name()), async || {
                let states: Vec<_> =
                    node.client().members().await?.iter().map(|it| it.state).collect();
                ensure!(states.contains(&MemberState::Failed), "{states:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    async fn wait_state(&self, predicted: &[HostState]) -> Result<()> {
        let Engines { machines, cluster, .. } = &self.engines;
        ensure!(predicted.len() == machines.len(), "the step has {} hosts", predicted.len());
        until_in(SETTLE_TIMEOUT, "the hosts have the predicted state", async || {
            let mut differences = String::new();
            for (index, model) in predicted.iter().enumerate() {
                let real = observe(&machines[index], &cluster.nodes[index], &cluster.nodes).await?;
                let (real, model) = (serde_json::to_value(real)?, serde_json::to_value(model)?);
                for (field, real) in real.as_object().into_iter().flatten() {
                    let model = &model[field];
                    if real != model {
                        write!(
                            differences,
                            "\nhost {index}, {field}: {real}, but the model has {model}"
                        )?;
                    }
                }
            }
            ensure!(differences.is_empty(), "{differences}");
            Ok(())
        })
        .await
    }
}

/// The file of the project `blog`, whose network has netnode's driver. It has no volume, so that it can run on both hosts.
fn blog_file(subnet: Option<&str>) -> String {
    let ipam = subnet.map_or_else(
        || r#"driver: "null""#.into(),
        |it| format!("driver: netnode, config: [subnet: {it}]"),
    );
    let services = "services: { db: { image: bb, stop_signal: KILL } }";
    format!("{services}\nnetworks: {{ default: {{ driver: netnode, ipam: {{ {ipam} }} }} }}")
}

/// Returns the shell command of a step.
fn command(step: &Step) -> Result<String> {
    let network = || step.project.as_ref().map(|it| format!("{it}_default")).context("no project");
    let rule = || step.argument.as_deref().context("no rule");
    Ok(match step.action {
        Action::Up => "docker compose up -d --force-recreate".into(),
        Action::Stop => "docker compose stop".into(),
        Action::Down => "docker compose down".into(),
        Action::Prune => "docker network prune -f".into(),
        Action::Edit => {
            let file = blog_file(step.argument.as_deref());
            format!("docker compose down && echo '{file}' > compose.yml")
        }
        Action::Compose => "netdbctl compose".into(),
        Action::Place => "netdbctl compose place db".into(),
        Action::Undo => "netdbctl compose undo".into(),
        Action::ForceUndo => "netdbctl compose undo --force".into(),
        Action::Promote => "netdbctl compose promote db".into(),
        Action::AllowCopies => "netdbctl compose allow-copies db".into(),
        Action::PolicyAdd => {
            let (client, ports) = rule()?.split_once(':').context("the rule has no port")?;
            format!("netdbctl policy allow {} {client} any:{ports}", network()?)
        }
        Action::PolicyRm => format!("netdbctl policy rm {} any --allow {}", network()?, rule()?),
        Action::Keep => format!("netdbctl network keep {}", network()?),
        Action::KeepOff => format!("netdbctl network keep --off {}", network()?),
        Action::Attach => format!(
            "{{ test -e /run/netns/job || ip netns add job; }} && \
             netdbctl endpoint attach --network {} --netns /run/netns/job --name job",
            network()?
        ),
        Action::Detach => "netdbctl endpoint detach job".into(),
        Action::Partition => "ip link set eth0 down".into(),
        Action::Heal => "ip link set eth0 up".into(),
        Action::Restart => bail!("a restart has no command"),
    })
}

/// Checks that the host's record of `db` in `shop` has caught up with Docker. The predicted state doesn't show copies,
/// but the result of `promote` depends on their records.
async fn check_recorded(machine: &Machine, node: &Node) -> Result<()> {
    let containers = docker_list(machine, "/containers/json?all=1")?;
    let container = containers.iter().find(|it| it["Labels"][PROJECT_LABEL] == "shop");
    let projects = node.client().projects().await?;
    let own = projects.instances.iter().find(|it| it.is_self).map(|it| &it.record);
    ensure!(own.is_none_or(|it| it.origin != InstanceOrigin::Starting), "a start is pending");
    // A refused container has never run, and counts as removed.
    let Some(container) = container.filter(|it| it["State"] != "created") else {
        ensure!(own.is_none_or(|it| it.is_removed), "the record still has a container");
        ensure!(projects.copies().all(|(copy, _)| !copy.is_self), "a removed copy has a record");
        return Ok(());
    };
    let networks = docker_list(machine, "/networks")?;
    let is_on_netnode =
        networks.iter().any(|it| it["Name"] == "shop_default" && it["Driver"] == "netnode");
    if is_on_netnode && container["State"] == "running" {
        ensure!(own.is_some_and(|it| !it.is_removed), "the container has no record");
    }
    Ok(())
}

async fn observe(machine: &Machine, node: &Node, all_nodes: &[Node]) -> Result<HostState> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let docker_networks =
        docker_list(machine, "/networks")?.into_iter().filter(|it| it["Driver"] == "netnode");
    let running = docker_list(machine, "/containers/json")?.into_iter();
    let networks = node.client().networks().await?.into_iter().map(|it| it.name);
    let policies = node.client().policies(None).await?.policies;
    let rules = policies.iter().filter(|it| it.origin == "command").flat_map(|policy| {
        policy.rules.iter().map(move |rule| format!("{} {rule}", policy.network))
    });
    let projects = node.client().projects().await?;
    let holders = projects
        .instances
        .iter()
        .filter(|it| it.record.project == "shop" && projects.copies().all(|(copy, _)| copy != *it));
    let holders = holders.map(|it| {
        let index = all_nodes.iter().position(|node| node.name() == it.host);
        index.with_context(|| format!("an instance is on the unknown host {}", it.host))
    });
    Ok(HostState {
        docker_networks: sorted(docker_networks.map(|it| text(&it["Name"]))),
        running: sorted(running.map(|it| text(&it["Labels"][PROJECT_LABEL]))),
        cluster_networks: sorted(networks.filter(|name| name.ends_with("_default"))),
        rules: Vec::from_iter(rules.collect::<BTreeSet<_>>()),
        holders: sorted(holders.collect::<Result<Vec<_>>>()?),
    })
}

fn docker_list(machine: &Machine, path: &str) -> Result<Vec<Value>> {
    Ok(serde_json::from_value(json_socket::get(&machine.folder().join("docker.sock"), path)?)?)
}

fn sorted<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    items.sort();
    items
}
