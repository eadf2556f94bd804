//! Reads a process's CPU time, scheduling delays and memory from /proc.

use std::{fs, time::Duration};

use anyhow::{Context, Result};

/// The clock ticks per second in which `proc_pid_stat(5)` reports CPU time, on every supported system.
const TICKS_PER_SECOND: u64 = 100;

/// The CPU time of a process since its start, user and system, in steps of 10 ms.
pub fn cpu(pid: u32) -> Result<Duration> {
    let stat = read(pid, "stat")?;
    let ticks = ticks_in(&stat).with_context(|| format!("reading the CPU time of {pid}"))?;
    Ok(Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND))
}

/// The resident memory in bytes.
pub fn resident(pid: u32) -> Result<u64> {
    let status = read(pid, "status")?;
    memory_in(&status, "VmRSS:").with_context(|| format!("reading the memory of {pid}"))
}

/// The anonymous memory in bytes: the part of the resident memory that no file backs.
pub fn anonymous(pid: u32) -> Result<u64> {
    let status = read(pid, "status")?;
    memory_in(&status, "RssAnon:").with_context(|| format!("reading the memory of {pid}"))
}

/// The number of open file descriptors.
pub fn descriptors(pid: u32) -> Result<usize> {
    let open = fs::read_dir(format!("/proc/{pid}/fd"))
        .with_context(|| format!("looking for the descriptors of {pid}"))?;
    Ok(open.count())
}

/// The CPU time of a process's threads, and the time that they waited for a core.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scheduled {
    /// The time on a core.
    pub ran: Duration,
    /// The time in the run queue.
    pub waited: Duration,
}

/// Sums the scheduler statistics of a process's current threads.
pub fn scheduled(pid: u32) -> Result<Scheduled> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .with_context(|| format!("looking for the threads of {pid}"))?;
    let mut sum = Scheduled::default();
    for thread in threads.filter_map(Result::ok) {
        // The thread may have ended meanwhile.
        let text = fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
        if let Some(one) = scheduled_in(&text) {
            sum = Scheduled { ran: sum.ran + one.ran, waited: sum.waited + one.waited };
        }
    }
    Ok(sum)
}

/// The load average of the last minute.
pub fn load() -> Option<f64> {
    fs::read_to_string("/proc/loadavg").ok()?.split(' ').next()?.parse().ok()
}

fn read(pid: u32, file: &str) -> Result<String> {
    let path = format!("/proc/{pid}/{file}");
    fs::read_to_string(&path).with_context(|| format!("reading {path}"))
}

/// Returns the sum of user and system CPU ticks, fields 14 and 15 of `/proc/PID/stat`. Counts from the last `)`,
/// because the process name may contain spaces and parentheses.
fn ticks_in(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let (user, system): (u64, u64) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    Some(user + system)
}

fn memory_in(status: &str, label: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(label))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

/// Parses a `schedstat` file, whose fields are nanoseconds on a CPU, nanoseconds in the run queue, and the number of
/// time slices.
fn scheduled_in(text: &str) -> Option<Scheduled> {
    let mut numbers = text.split_whitespace().map(str::parse);
    let mut next = || numbers.next()?.ok().map(Duration::from_nanos);
    Some(Scheduled { ran: next()?, waited: next()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_status_and_schedstat_are_parsed() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 1 0 0 0 30 12 0 0 20 0 4 0 99 1 2 3";
        assert_eq!(ticks_in(stat), Some(42));
        assert_eq!(ticks_in("7"), None);
        assert_eq!(memory_in("Name:\tx\nVmRSS:\t    1024 kB\n", "VmRSS:"), Some(1 << 20));
        assert_eq!(memory_in("Name:\tx\n", "VmRSS:"), None);
        let expected = Scheduled { ran: Duration::from_nanos(5), waited: Duration::from_nanos(7) };
        assert_eq!(scheduled_in("5 7 9\n"), Some(expected));
        assert_eq!(scheduled_in(""), None);
    }

    #[test]
    fn resource_usage_of_the_current_process_is_readable() {
        let own = std::process::id();
        assert!(resident(own).unwrap() > 0 && descriptors(own).unwrap() > 2);
        assert!(anonymous(own).unwrap() > 0);
        assert!(cpu(own).is_ok() && scheduled(own).is_ok());
        assert!(cpu(u32::MAX).is_err());
    }
}
