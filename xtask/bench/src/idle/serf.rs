//! Compares the memory and CPU time of netnode and Serf, which run on the same three hosts without containers.

use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use netdb_tests::{namespaces::by_hand, wait::until};
use tokio::try_join;
use xtask::process;

use super::{cpu_share, per_host, site::Site};
use crate::lines::{Line, Unit};

pub(super) struct SerfHosts {
    agents: Vec<Agent>,
    site: Site,
}

/// A Serf agent, which is killed when it is dropped.
struct Agent(Child);

impl SerfHosts {
    pub(super) async fn start() -> Result<Self> {
        let site = Site::start(3).await?;
        let first = site.hosts.hosts.first().context("the cluster has no host")?;
        // netnode always encrypts its gossip, so Serf must encrypt too.
        let key = by_hand(&first.namespace, "serf keygen")?;
        let mut agents = Vec::new();
        for host in &site.hosts.hosts {
            let address = host.address.to_string();
            let mut serf = Command::new("serf");
            serf.args(["agent", "-node", &address, "-bind", &address, "-encrypt", key.trim()]);
            agents.push(Agent(host.spawn(serf.stdout(Stdio::null()))?));
            let join = format!("serf join {}", first.address);
            until("Serf has joined", async || by_hand(&host.namespace, &join)).await?;
        }
        Ok(Self { agents, site })
    }

    pub(super) async fn costs(&self) -> Result<[Line; 3]> {
        let ours = (0..self.agents.len()).map(|host| self.site.processes(host));
        let ours = ours.collect::<Result<Vec<_>>>()?;
        let theirs: Vec<_> = self.agents.iter().map(|agent| vec![agent.0.id()]).collect();
        let line = |what, unit, (netnode, serf)| {
            Line::new(what, unit, &[netnode]).beside(serf, "Serf, same run")
        };
        let memory = |what, read: fn(u32) -> Result<u64>| -> Result<Line> {
            Ok(line(what, Unit::BinaryBytes, (per_host(&ours, read)?, per_host(&theirs, read)?)))
        };
        let cpu = try_join!(cpu_share(&ours), cpu_share(&theirs))?;
        let lines = [
            line("CPU", Unit::Millionths, cpu),
            memory("resident memory", process::resident)?,
            memory("anonymous memory", process::anonymous)?,
        ];
        for host in &self.site.hosts.hosts {
            let alive = by_hand(&host.namespace, "serf members -status alive")?;
            ensure!(alive.lines().count() == theirs.len(), "Serf has lost a member: {alive}");
        }
        Ok(lines)
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // An error only means that the agent has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
