//! Runs programs whose output goes to the command on another host.

use std::{
    io::{self, BufRead, BufReader},
    os::fd::AsFd,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::super::variables::command_in;
use crate::failure::Failure;

/// Receives the lines that the user sees while a request runs.
pub(super) type Lines<'a> = &'a mut dyn FnMut(String);

/// Compose's progress is shown only for a step that takes a while, such as a pull, and at most once in this time.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Makes Compose find a project by the labels of its containers, instead of by files.
pub(super) fn docker_without_files(words: &[String]) -> Command {
    let mut command = command_in("/".as_ref(), "docker");
    command.args(words).env_remove("COMPOSE_FILE").stdin(Stdio::inherit());
    command
}

/// Starts a command whose standard output and standard error arrive as one sequence of lines.
fn spawn(command: &mut Command) -> io::Result<(Child, impl Iterator<Item = String> + use<>)> {
    let (reader, writer) = io::pipe()?;
    let child = command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).spawn();
    // The pipe ends only when the command no longer holds it either.
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let lines = BufReader::new(reader).split(b'\n').map_while(Result::ok);
    Ok((child?, lines.map(|it| String::from_utf8_lossy(&it).into_owned())))
}

/// Runs a step of Compose. An error is the last line that it has printed.
pub(super) fn step(command: &mut Command, lines: Lines<'_>) -> Result<(), String> {
    let (mut child, output) = spawn(command).map_err(|it| format!("can't run docker: {it}"))?;
    let (mut shown, mut last) = (Instant::now(), String::new());
    for line in output.filter(|it| !it.trim().is_empty()) {
        line.trim().clone_into(&mut last);
        if shown.elapsed() >= PROGRESS_INTERVAL {
            lines(last.clone());
            shown = Instant::now();
        }
    }
    match child.wait() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) if last.is_empty() => Err(format!("docker ended with {status}")),
        _ => Err(last),
    }
}

/// Passes on all output, until the program ends or the command closes the agent's input.
pub(super) fn follow(command: &mut Command, lines: Lines<'_>) -> Result<(), Failure> {
    let failed = |why: &dyn std::fmt::Display| {
        Failure::Failed(format!("`docker compose logs` failed: {why}"))
    };
    let (mut child, output) = spawn(command).map_err(|it| failed(&it))?;
    let running = Arc::new(Mutex::new(i32::try_from(child.id()).ok().map(Pid::from_raw)));
    let watched = Arc::clone(&running);
    thread::spawn(move || {
        let input = io::stdin();
        let _ = poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE);
        // Docker passes this signal on to Compose.
        let _ = watched.lock().map(|it| it.map(|pid| kill(pid, Signal::SIGTERM)));
    });
    output.for_each(lines);
    // Once it is reaped, another process may get its ID.
    let _ = running.lock().map(|mut it| it.take());
    let status = child.wait().map_err(|it| failed(&it))?;
    if status.success() { Ok(()) } else { Err(failed(&status)) }
}
