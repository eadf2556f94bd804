//! Runs the commands of lanes: echoes each command, and kills it at the lane's deadline. Standard input is
//! empty.
//!
//! Descendants are killed too: a hanging test must not leave daemons behind.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    process::{self, Command, ExitStatus, Stdio},
    sync::mpsc::{RecvTimeoutError, sync_channel},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use netdb_tests::{binaries::Binaries, wait::poll};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// Cargo's options for the programs of a cluster.
pub(crate) const NODE_PROGRAMS: [&str; 4] =
    ["--bin=netnode", "--bin=netdbctl", "--bin=netnode-cni", "--bin=netnode-tunnel"];
/// The environment variable that marks the commands of a shell, and the processes that they start.
const OWNER_ENV: &str = "XTASK_SHELL";
/// The server that a user's compiler wrapper may start. Other builds share it, so it is no leftover.
const COMPILER_CACHE: &str = "sccache";
/// The time that processes get to exit after the command that started them has ended.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs commands until a deadline.
pub struct Shell {
    deadline: Instant,
    long: bool,
    aside: bool,
    is_incremental: bool,
    /// The value of [`OWNER_ENV`].
    owner: String,
    skips: PathBuf,
}

impl Shell {
    /// A shell for one lane; its commands are ended at the deadline.
    pub fn new(lane: &str, deadline: Instant, long: bool) -> Self {
        let skips = target_dir().join(format!("skips-{lane}.txt"));
        // Remove the file of an earlier run, if any.
        let _ = fs::remove_file(&skips);
        let owner = format!("{}-{lane}", process::id());
        Self { deadline, long, aside: false, is_incremental: false, owner, skips }
    }

    /// Echoes commands to standard error instead, which keeps standard output free for results.
    #[must_use]
    pub fn aside(self) -> Self {
        Self { aside: true, ..self }
    }

    /// Makes Cargo compile the workspace incrementally. Cargo keeps these builds apart from the other builds, and shares
    /// the dependencies between both.
    #[must_use]
    pub fn incremental(self) -> Self {
        Self { is_incremental: true, ..self }
    }

    /// Returns the lines, of the form `test: reason`, that this lane's skipped tests have written to `$NETDB_SKIPS`.
    pub fn skips(&self) -> Vec<String> {
        fs::read_to_string(&self.skips).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    /// Whether this is a long run, as before a release.
    pub fn long(&self) -> bool {
        self.long
    }

    /// Runs a command from the root of the tree; fails unless the command succeeds.
    pub fn run(&self, command: &mut Command) -> Result<()> {
        let line = shown(command);
        if self.aside {
            eprintln!("$ {line}");
        } else {
            println!("$ {line}");
        }
        let mut child = command
            .current_dir(root())
            .env("NETDB_SKIPS", &self.skips)
            .env(OWNER_ENV, &self.owner)
            .envs(self.is_incremental.then_some(("CARGO_INCREMENTAL", "1")))
            .stdin(Stdio::null())
            .spawn()
            .with_context(|| format!("`{line}` could not be started"))?;
        let pid = child.id();
        let (done, ended) = sync_channel(1);
        thread::spawn(move || done.send(child.wait()));
        let left = self.deadline.saturating_duration_since(Instant::now());
        let status: ExitStatus = match ended.recv_timeout(left) {
            Ok(status) => status.with_context(|| format!("`{line}` was lost"))?,
            Err(RecvTimeoutError::Timeout) => {
                kill_process_tree(pid);
                bail!("`{line}` was still running when the lane's time was up");
            }
            Err(RecvTimeoutError::Disconnected) => bail!("`{line}` was lost"),
        };
        if status.success() { Ok(()) } else { bail!("`{line}`: {status}") }
    }

    /// Kills the processes that have outlived this shell's commands, and returns their names.
    ///
    /// A daemon's parent is no longer the command that started it, so the processes are found by their environment.
    pub fn kill_leftovers(&self) -> Vec<String> {
        let marker = format!("{OWNER_ENV}={}", self.owner);
        let is_marked = |pid: &u32| {
            let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            environment.split(|byte| *byte == 0).any(|variable| variable == marker.as_bytes())
        };
        let name = |pid| Some((pid, fs::read_to_string(format!("/proc/{pid}/comm")).ok()?));
        let leftovers = || -> Vec<_> {
            let running = parents().into_keys().filter(is_marked).filter_map(name);
            running.filter(|(_, name)| name.trim() != COMPILER_CACHE).collect()
        };
        // A timeout only means that there is something to kill.
        let _ = poll(EXIT_TIMEOUT, Duration::from_millis(50), "", || leftovers().is_empty());
        let named = leftovers();
        for (pid, _) in &named {
            kill_process_tree(*pid);
        }
        named.iter().map(|(_, name)| name.trim().to_owned()).collect()
    }

    /// Builds the programs of a cluster, and nothing else.
    pub fn build_nodes(&self) -> Result<Binaries> {
        self.build(&NODE_PROGRAMS)
    }

    /// Builds all programs, examples and tests.
    pub fn build_all(&self) -> Result<Binaries> {
        self.build(&["--bins", "--examples", "--tests"])
    }

    /// Always builds the whole workspace. Cargo unifies the features of the selected packages, so building a subset
    /// would change some dependencies' features and rebuild everything that depends on them.
    fn build(&self, what: &[&str]) -> Result<Binaries> {
        self.run(cargo(["build", "--workspace"]).args(what))?;
        Binaries::within(&target_dir().join("debug"))
    }
}

/// The path of the xtask executable, for re-executing it. If a rebuild has replaced the file since xtask started, the
/// path refers to the new file.
pub fn xtask_path() -> Result<PathBuf> {
    let path = env::current_exe().context("finding this program")?;
    let former = path.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from);
    Ok(former.unwrap_or(path))
}

/// A command for the same Cargo that runs xtask, so that a toolchain chosen with `+name` is kept.
pub fn cargo<const N: usize>(args: [&str; N]) -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(args);
    // `cargo run` sets these variables for xtask. ring's build script watches them, so it would be built again after
    // each direct call of Cargo.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// The standard output of a command. If the command fails, the error contains its standard error.
pub fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed ({}): {stderr}", output.status);
    String::from_utf8(output.stdout).with_context(|| format!("reading the output of {command:?}"))
}

/// Whether a command runs and succeeds.
pub fn works(command: &mut Command) -> bool {
    command
        .current_dir(root())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

/// The root of the tree that this program was built from.
pub fn root() -> &'static Path {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().unwrap_or(xtask)
}

/// Cargo's target directory: the only place in the tree for generated files.
pub fn target_dir() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

fn shown(command: &Command) -> String {
    let program = Path::new(command.get_program()).file_name().unwrap_or_default();
    let words: Vec<_> = [program]
        .into_iter()
        .chain(command.get_args())
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    words.join(" ")
}

/// Kills a process and all its descendants.
pub fn kill_process_tree(pid: u32) {
    for pid in with_descendants(pid, &parents()) {
        if let Ok(pid) = i32::try_from(pid) {
            // The process may have exited already.
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

/// A process and all its descendants, parents first.
fn with_descendants(pid: u32, parents: &BTreeMap<u32, u32>) -> Vec<u32> {
    let mut family = vec![pid];
    let mut next = 0;
    while let Some(&parent) = family.get(next) {
        family.extend(parents.iter().filter(|(_, of)| **of == parent).map(|(child, _)| *child));
        next += 1;
    }
    family
}

/// The parent of every process, from /proc.
fn parents() -> BTreeMap<u32, u32> {
    let Ok(processes) = fs::read_dir("/proc") else { return BTreeMap::new() };
    processes
        .filter_map(|entry| {
            let entry = entry.ok()?;
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
            Some((pid, parent_in(&stat)?))
        })
        .collect()
}

/// Parses the parent's process ID, the fourth field of `proc_pid_stat(5)`. The second field, the process name, may
/// contain spaces and parentheses.
fn parent_in(stat: &str) -> Option<u32> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parent_pid_is_parsed_despite_parentheses_in_the_process_name() {
        assert_eq!(parent_in("17 (a) b (c)) S 4 17 17 0 -1"), Some(4));
        assert_eq!(parent_in("17"), None);
    }

    #[test]
    fn a_process_tree_contains_exactly_the_process_and_its_descendants() {
        let parents = BTreeMap::from([(2, 1), (3, 2), (4, 2), (5, 3), (9, 1)]);
        assert_eq!(with_descendants(2, &parents), [2, 3, 4, 5]);
    }

    #[test]
    fn a_hanging_command_is_killed_with_its_children() {
        let shell = Shell::new("hang", Instant::now() + Duration::from_millis(300), false);
        let mut hangs = Command::new("sh");
        hangs.args(["-c", "sleep 7654.25 & wait"]);
        let error = shell.run(&mut hangs).unwrap_err().to_string();
        assert!(error.contains("time was up"), "{error}");
        await_sleepers("7654.25", 0);
    }

    #[test]
    fn a_daemon_that_outlives_its_command_is_killed_only_by_its_own_shell() {
        let deadline = Instant::now() + Duration::from_mins(1);
        let [own, other] = ["leaks", "other"].map(|lane| Shell::new(lane, deadline, false));
        own.run(Command::new("sh").args(["-c", "setsid sleep 7654.5 >/dev/null 2>&1 &"])).unwrap();
        await_sleepers("7654.5", 1);
        assert!(other.kill_leftovers().is_empty());
        assert_eq!(own.kill_leftovers(), ["sleep"]);
        await_sleepers("7654.5", 0);
    }

    fn await_sleepers(span: &str, count: usize) {
        let line = format!("sleep\0{span}\0");
        let sleeps =
            |pid| fs::read(format!("/proc/{pid}/cmdline")).ok() == Some(line.clone().into());
        let limit = Instant::now() + Duration::from_secs(10);
        while parents().into_keys().filter(|pid| sleeps(*pid)).count() != count {
            assert!(Instant::now() < limit, "not {count} of them");
            thread::yield_now();
        }
    }
}
