//! Passes an archive from a program on one host to a program on another host, in chunks between the agents' messages.
//!
//! Both agents go on reading the command's heartbeats, so that neither keeps its lock for a command that has gone.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    os::fd::{AsFd, OwnedFd},
    process::{Child, Command, Stdio},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nix::unistd::alarm;
use rustix::io::ioctl_fionread;

use super::{
    super::{
        messages::{Reply, Request},
        pipes,
    },
    SILENCE_TIMEOUT_S, receive, send,
};
use crate::{failure::Failure, text};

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
    let archive = program.child.stdout.take().ok_or(Failure::Stopped)?;
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    pipes::enlarge(&archive);
    pipes::enlarge(&output);
    let sender = thread::spawn(move || {
        let archive = File::from(OwnedFd::from(archive));
        let (mut reader, mut sent, mut shown) = (BufReader::new(&archive), 0, Instant::now());
        loop {
            // A chunk is what the program has written so far, which the size of its pipe limits.
            let buffered = reader.fill_buf().map_or(0, <[u8]>::len);
            let piped = ioctl_fionread(&archive).map_or(0, |it| it.try_into().unwrap_or(0));
            let len = buffered + piped;
            send(&mut output, &Reply::Chunk(len))?;
            if len == 0 {
                return Ok::<_, Failure>(());
            }
            let mut left = len;
            pipes::forward((&mut reader, &archive), &mut output, &mut left, drop)?;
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

/// Writes the chunks that arrive to the input of `command`, and passes their sizes to `count`. `input` must be the
/// standard input. The program has ended when this function returns.
pub(super) fn receive_input(
    command: &mut Command,
    input: &mut dyn BufRead,
    mut count: impl FnMut(usize),
) -> Result<(), Failure> {
    let mut program = Program::start(command.stdin(Stdio::piped()).stdout(Stdio::null()))?;
    let mut archive = program.child.stdin.take().inspect(|it| pipes::enlarge(it));
    pipes::enlarge(io::stdin());
    let mut pass_on = || loop {
        let mut left = match receive(input, true)? {
            Some(Request::End) => return Ok(()),
            Some(Request::Chunk(len)) => len,
            _ => return Err(Failure::Closed),
        };
        count(left);
        // After a full disk, tar would go on to the end of the archive, and fail for every file.
        if archive.as_mut().is_some_and(|it| {
            pipes::forward((input, io::stdin()), it, &mut left, limit_silence).is_err()
                || program.errors.is_finished()
        }) {
            archive = None;
            // A program may succeed before the padding of its archive has arrived.
            if !program.child.wait()?.success() {
                return Err(Failure::Closed);
            }
        }
        if left > 0 {
            limit_silence(true);
            if io::copy(&mut input.take(left as u64), &mut io::sink())? < left as u64 {
                return Err(Failure::Closed);
            }
        }
    };
    let passed = pass_on();
    alarm::cancel();
    drop(archive);
    program.finish().and(passed)
}

/// A slow disk is no silence of the command, so only a wait for the input has a time limit.
fn limit_silence(awaits_input: bool) {
    if awaits_input {
        alarm::set(SILENCE_TIMEOUT_S);
    } else {
        alarm::cancel();
    }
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
