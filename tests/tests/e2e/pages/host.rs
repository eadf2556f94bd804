//! A simulated host for the manual's commands: a shell in its own namespaces, which are destroyed when the shell exits.

use std::{
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc::{Receiver, sync_channel},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

/// The script that sets up the shell's namespaces to look like a real host.
const SETUP: &str = include_str!("host.sh");
/// The marker character that starts the line with a command's exit status.
const ENDED: char = '\u{1e}';
/// How long a command may take.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(1);
/// The maximum number of output lines that are buffered.
const LINES: usize = 1024;

pub(super) struct Host {
    shell: Child,
    keyboard: ChildStdin,
    screen: Receiver<String>,
}

/// A command's output and exit status.
pub(super) struct Said {
    pub(super) lines: Vec<String>,
    pub(super) status: i32,
}

impl Host {
    /// Starts the shell in a network namespace. `programs` is the folder with the binaries to install.
    pub(super) fn new(name: &str, namespace: &Path, programs: &Path) -> Result<Self> {
        let mut shell = Command::new("nsenter");
        shell.arg(format!("--net={}", namespace.display()));
        shell.args(["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child"]);
        shell.args(["--mount-proc", "--propagation", "private", "bash", "--norc", "-s"]);
        shell.env("HOST", name).env("BUILT", programs).env("VERSION", env!("CARGO_PKG_VERSION"));
        let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let keyboard = shell.stdin.take().context("it has an input")?;
        let output = BufReader::new(shell.stdout.take().context("it has an output")?);
        let (screen, lines) = sync_channel(LINES);
        thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| screen.send(line))
        });
        let mut host = Self { shell, keyboard, screen: lines };
        let said = host.enter(SETUP)?;
        ensure!(said.status == 0, "no host {name}: {}", said.lines.join("\n"));
        Ok(host)
    }

    /// Types a command and waits for its end.
    pub(super) fn enter(&mut self, command: &str) -> Result<Said> {
        // Redirect the command's input from `/dev/null`, so that it can't consume the commands that are sent to the
        // shell afterwards.
        writeln!(self.keyboard, "{{ {command}\n}} </dev/null\nprintf '{ENDED}%d\\n' $?")?;
        let mut lines = Vec::new();
        loop {
            let Ok(line) = self.screen.recv_timeout(COMMAND_TIMEOUT) else {
                bail!("`{command}` does not end; it said:\n{}", lines.join("\n"));
            };
            match line.split_once(ENDED) {
                Some((last, status)) => {
                    lines.extend((!last.is_empty()).then(|| last.to_owned()));
                    return Ok(Said { lines, status: status.parse()? });
                }
                None => lines.push(line),
            }
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Killing the first process of the PID namespace kills all others too.
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}
