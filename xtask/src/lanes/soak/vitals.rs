//! Detects leaks in the soak test by tracking memory, file descriptors and log lines.

use anyhow::{Context, Result, ensure};
use netdb_tests::{cluster::Cluster, node::Node};

use super::faults::Faults;
use crate::process;

/// The allowed memory growth in percent. `MEMORY_BYTES` is allowed on top of that. Some growth is normal, because
/// allocators keep freed memory.
const MEMORY_PERCENT: u64 = 20;
const MEMORY_BYTES: u64 = 2 << 20;
/// The allowed growth in open file descriptors. One more is allowed for each other node, because an idle connection to
/// a peer stays open for half a minute.
const DESCRIPTORS: usize = 16;
/// The number of log lines that each node may write for starting up. `LINES_PER_FAULT` more are allowed for each fault
/// injected into the cluster.
const STARTUP_LINES: usize = 60;
const LINES_PER_FAULT: usize = 5;

/// The resource usage of the running nodes.
pub(crate) struct Vitals {
    /// The memory use in bytes: the median over all nodes, and the maximum.
    memory: [u64; 2],
    descriptors: usize,
    /// The number of processes.
    nodes: usize,
}

impl Vitals {
    /// Measures the resource usage of all nodes that currently have no injected fault.
    pub(crate) fn of(cluster: &Cluster, faults: &Faults) -> Result<Self> {
        let well = cluster.nodes.iter().enumerate().filter(|(place, _)| !faults.affect(*place));
        let (mut memory, mut descriptors) = (Vec::new(), 0);
        for pid in well.filter_map(|(_, node)| node.pid()) {
            memory.push(process::resident(pid)?);
            descriptors = descriptors.max(process::descriptors(pid)?);
        }
        let nodes = memory.len();
        memory.sort_unstable();
        let middle = memory.get(memory.len() / 2).context("nobody runs")?;
        let largest = memory.last().context("nobody runs")?;
        Ok(Self { memory: [*middle, *largest], descriptors, nodes })
    }

    /// Formats each measurement as (label, value in `self`, value in `after`), for a before-and-after table.
    pub(crate) fn beside(&self, after: &Self) -> [(&'static str, String, String); 3] {
        let ([middle, largest], [middle_now, largest_now]) = (self.memory, after.memory);
        [
            ("memory, median node", mib(middle), mib(middle_now)),
            ("memory, largest node", mib(largest), mib(largest_now)),
            ("descriptors, most", self.descriptors.to_string(), after.descriptors.to_string()),
        ]
    }

    /// Fails if a figure has grown.
    pub(crate) fn check(&self, after: &Self) -> Result<()> {
        for (was, is) in self.memory.into_iter().zip(after.memory) {
            let most = was + was * MEMORY_PERCENT / 100 + MEMORY_BYTES;
            ensure!(is <= most, "memory has grown from {} to {}", mib(was), mib(is));
        }
        let (was, is) = (self.descriptors, after.descriptors);
        let most = was + after.nodes + DESCRIPTORS;
        ensure!(is <= most, "there were {was} descriptors, and are {is}, more than {most}");
        Ok(())
    }
}

/// The number of lines in all logs.
pub(crate) fn log_lines(cluster: &Cluster) -> usize {
    cluster.nodes.iter().map(Node::log).map(|log| log.lines().count()).sum()
}

/// The maximum number of lines in all logs together.
pub(crate) fn lines_allowed(nodes: usize, faults: usize) -> usize {
    nodes * (STARTUP_LINES + faults * LINES_PER_FAULT)
}

fn mib(bytes: u64) -> String {
    let tenths = (bytes * 10) >> 20;
    format!("{}.{} MiB", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excessive_memory_or_descriptor_growth_is_reported() {
        let vitals = |mib: u64, descriptors| Vitals {
            memory: [mib << 20, (mib + 1) << 20],
            descriptors,
            nodes: 10,
        };
        assert!(vitals(10, 20).check(&vitals(13, 46)).is_ok());
        let grown = vitals(10, 20).check(&vitals(15, 20)).unwrap_err().to_string();
        assert!(grown.contains("from 10.0 MiB to 15.0 MiB"), "{grown}");
        assert!(vitals(10, 20).check(&vitals(10, 47)).is_err());
    }
}
