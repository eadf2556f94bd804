//! Passes an archive from a program on one host to a program on another host, in chunks between the agents' messages.
//!
//! Both agents go on reading the command's heartbeats, so that neither keeps its lock for a command that has gone.

use std::{
    fs::File,
    io::{self, BufRead, Read, Write},
    os::fd::AsFd,
    process::{Child, Command, Stdio},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nix::unistd::alarm;

use super::{
    super::messages::{Reply, Request},
    SILENCE_TIMEOUT_S, receive, send,
};
use crate::{failure::Failure, text};

const MAX_CHUNK_BYTES: usize = 256 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// A program that prints this much to its standard error has failed.
const MAX_ERROR_BYTES: u64 = 600;

/// Sends the output of `command`, which is about `bytes` long. `what` names it in the progress.
pub(super) fn send_output(
    command: &mut Command,
    (what, bytes): (String, u64),
    input: &mut dyn BufRead,
) -> Result<(), Failure> {
    let mut program = Program::start(command.stdin(Stdio::null()).stdout(Stdio::piped()))?;
    let mut archive = program.child.stdout.take().ok_or(Failure::Stopped)?;
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let sender = thread::spawn(move || {
        let (mut chunk, mut sent, mut shown) = (vec![0; MAX_CHUNK_BYTES], 0, Instant::now());
        loop {
            let len = archive.read(&mut chunk).unwrap_or(0);
            send(&mut output, &Reply::Chunk(len))?;
            if len == 0 {
                return Ok::<_, Failure>(());
            }
            output.write_all(chunk.get(..len).unwrap_or_default())?;
            sent += len as u64;
            if shown.elapsed() >= PROGRESS_INTERVAL {
                let (done, all) = (text::size(sent.min(bytes)), text::size(bytes));
                send(&mut output, &Reply::Line(format!("sent {done} of {all} of {what}")))?;
                shown = Instant::now();
            }
        }
    });
    if !matches!(receive(input, true)?, Some(Request::End)) {
        // The thread may be blocked in a write, and ends with this process.
        let _ = program.child.kill();
        return Err(Failure::Closed);
    }
    sender.join().map_err(|_| Failure::Stopped)??;
    program.finish()
}

/// Writes the chunks that arrive to the input of `command`. That program has ended when this function returns.
pub(super) fn receive_input(command: &mut Command, input: &mut dyn BufRead) -> Result<(), Failure> {
    let mut program = Program::start(command.stdin(Stdio::piped()).stdout(Stdio::null()))?;
    let mut archive = program.child.stdin.take();
    let mut chunk = vec![0; MAX_CHUNK_BYTES];
    let mut pass_on = || loop {
        let bytes = match receive(input, true)? {
            Some(Request::End) => return Ok(()),
            Some(Request::Chunk(len)) => chunk.get_mut(..len).ok_or(Failure::Closed)?,
            _ => return Err(Failure::Closed),
        };
        alarm::set(SILENCE_TIMEOUT_S);
        input.read_exact(bytes)?;
        alarm::cancel();
        // After a full disk, tar would go on to the end of the archive, and fail for every file.
        if archive
            .as_mut()
            .is_some_and(|it| it.write_all(bytes).is_err() || program.errors.is_finished())
        {
            archive = None;
            // A program may succeed before the padding of its archive has arrived.
            if !program.child.wait()?.success() {
                return Err(Failure::Closed);
            }
        }
    };
    let passed = pass_on();
    alarm::cancel();
    drop(archive);
    program.finish().and(passed)
}

struct Program {
    name: String,
    child: Child,
    errors: JoinHandle<String>,
}

impl Program {
    fn start(command: &mut Command) -> Result<Self, Failure> {
        let name = command.get_program().display().to_string();
        let child = command.stderr(Stdio::piped()).spawn();
        let mut child = child.map_err(|it| Failure::Failed(format!("can't run {name}: {it}")))?;
        let errors = child.stderr.take().ok_or(Failure::Stopped)?;
        let errors = thread::spawn(move || {
            let mut said = Vec::new();
            let _ = errors.take(MAX_ERROR_BYTES).read_to_end(&mut said);
            String::from_utf8_lossy(&said).lines().next().unwrap_or_default().to_owned()
        });
        Ok(Self { name, child, errors })
    }

    fn finish(mut self) -> Result<(), Failure> {
        let status = self.child.wait()?;
        let said = self.errors.join().unwrap_or_default();
        match said.as_str() {
            _ if status.success() => Ok(()),
            "" => Err(Failure::Failed(format!("{} ended with {status}", self.name))),
            _ => Err(Failure::Failed(said)),
        }
    }
}
