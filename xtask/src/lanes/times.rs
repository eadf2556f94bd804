//! Measures where the time of a lane goes, and appends the result to a file, so that a slow run can be explained.
//!
//! The CPU times are those of the whole machine, because tests start daemons that are not their children.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
    time::{Duration, SystemTime},
};

use super::Row;

/// The name of the file in the target directory.
pub(super) const FILE: &str = "lane-times.tsv";
/// The unit of `/proc/stat`.
const TICK_MS: u64 = 10;

/// Times that are summed over all cores.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CpuTimes {
    pub(super) busy: Duration,
    /// The time for which a core waited for the disk or for the hypervisor.
    pub(super) stalled: Duration,
}

impl CpuTimes {
    /// The times since the machine started, or zero if the kernel doesn't report them.
    pub(super) fn now() -> Self {
        fs::read_to_string("/proc/stat").ok().and_then(|it| Self::parse(&it)).unwrap_or_default()
    }

    pub(super) fn since(self, earlier: Self) -> Self {
        Self {
            busy: self.busy.saturating_sub(earlier.busy),
            stalled: self.stalled.saturating_sub(earlier.stalled),
        }
    }

    fn parse(stat: &str) -> Option<Self> {
        let ticks = stat.split_whitespace().skip(1).map_while(|it| it.parse::<u64>().ok());
        let times: Vec<_> = ticks.map(|it| Duration::from_millis(it * TICK_MS)).collect();
        let [user, nice, system, _idle, disk, irq, softirq, stolen] = *times.first_chunk()?;
        Some(Self { busy: user + nice + system + irq + softirq, stalled: disk + stolen })
    }
}

/// Appends a lane's times in seconds. Each lane is written when it ends, so that an aborted run keeps its record.
pub(super) fn append(path: &Path, Row { lane, result, took, cpu, .. }: &Row) -> io::Result<()> {
    let mut file = File::options().create(true).append(true).open(path)?;
    if file.metadata()?.len() == 0 {
        writeln!(file, "ended\tlane\tresult\tseconds\tcpu\tstalled")?;
    }
    let ended = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let [ended, took, busy, stalled] = [ended, *took, cpu.busy, cpu.stalled].map(|it| it.as_secs());
    writeln!(file, "{ended}\t{lane}\t{result}\t{took}\t{busy}\t{stalled}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lane_adds_a_line_with_its_busy_and_stalled_time() {
        let before = CpuTimes::parse("cpu  100 0 0 50 0 0 0 100 0 0\ncpu0 1 2").unwrap();
        let after = CpuTimes::parse("cpu  500 100 200 9000 100 0 100 300 0 0\ncpu0 1 2").unwrap();
        let (took, cpu) = (Duration::from_secs(50), after.since(before));
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        for lane in ["unit", "vm"] {
            append(&path, &Row { lane, result: "passed", took, cpu, notes: Vec::new() }).unwrap();
        }
        let text = fs::read_to_string(path).unwrap();
        let rows: Vec<_> = text.lines().skip(1).map(|it| it.split_once('\t').unwrap().1).collect();
        assert_eq!(rows, ["unit\tpassed\t50\t8\t3", "vm\tpassed\t50\t8\t3"]);
    }
}
