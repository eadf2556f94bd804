//! Runs a program to completion and captures its output.

use std::{
    process::{Child, Output, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{process::Command, task::spawn_blocking};

use crate::wait::{default_timeout, in_time, within};

/// The exit status and output of a finished program.
#[derive(Clone, Debug)]
pub struct Ended {
    /// The command line, for error messages.
    pub line: String,
    /// The exit code; `None` if a signal killed the program.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Ended {
    fn new(line: String, output: &Output) -> Self {
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        Self {
            line,
            code: output.status.code(),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        }
    }

    /// Returns itself if the program succeeded, else an error with all its output.
    pub fn succeeded(self) -> Result<Self> {
        ensure!(self.code == Some(0), "{}", self.describe());
        Ok(self)
    }

    /// Returns itself if the program failed with this code.
    pub fn failed_with(self, code: i32) -> Result<Self> {
        ensure!(self.code == Some(code), "exit code {code} was expected of {}", self.describe());
        Ok(self)
    }

    /// The command line, the exit code and the output, for messages.
    pub fn describe(&self) -> String {
        let Self { line, code, stdout, stderr } = self;
        format!("`{line}` ended with {code:?}\nstdout: {stdout}\nstderr: {stderr}")
    }
}

/// Runs a program to completion, with empty standard input.
pub async fn run(command: &mut Command) -> Result<Ended> {
    run_within(default_timeout(), command).await
}

/// Like [`run`], with a custom timeout.
pub(crate) async fn run_within(limit: Duration, command: &mut Command) -> Result<Ended> {
    let line = shown(command.as_std());
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = within(limit, &format!("`{line}` ended"), command.output()).await?;
    let output = output.with_context(|| format!("starting `{line}`"))?;
    Ok(Ended::new(line, &output))
}

/// Waits for a child with piped output to exit, and kills it on timeout.
pub(crate) async fn wait(line: String, child: Child) -> Result<Ended> {
    let process = Pid::from_raw(i32::try_from(child.id())?);
    let output = spawn_blocking(move || child.wait_with_output());
    let output = in_time(&format!("`{line}` ended"), output).await;
    let output = output.inspect_err(|_| _ = kill(process, Signal::SIGKILL))???;
    Ok(Ended::new(line, &output))
}

pub(crate) fn shown(command: &std::process::Command) -> String {
    let program = std::path::Path::new(command.get_program()).file_name().unwrap_or_default();
    let words = std::iter::once(program).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}
