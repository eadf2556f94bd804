//! `netdbctl compose agent`, which answers the requests of a command on any host.
//!
//! It has the privileges of the user who has logged in, and ends with its standard input.

mod checkout;
mod config;
mod containers;
mod moves;
mod output;
mod paths;
mod placement;
mod services;
mod stream;
mod tree;
mod writeback;

use std::{
    env,
    io::{self, BufRead, Read, Write},
    os::unix::process::CommandExt,
    process::Command,
};

use data_encoding::HEXLOWER;
use netnode_api::client::{Client, ClientError};
use nix::{
    errno::Errno,
    unistd::{AccessFlags, Uid, access, alarm},
};
use serde::Serialize;

pub(in crate::commands::compose) use self::moves::carriers::create as create_carriers;
use self::{checkout::Checkout, moves::Mover, output::Lines, services::Services};
use super::{
    super::engine,
    messages::{AS_ROOT, Execution, Greeting, PROTOCOL, Reply, Request},
    shipment::listed,
};
use crate::{Io, failure::Failure};

const SILENCE_TIMEOUT_S: u32 = 30;
/// The part of a large request that must arrive within that time.
const CHUNK_BYTES: u64 = 16 << 10;

pub(in crate::commands::compose) async fn run(
    argument: Option<&str>,
    client: &Client,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let status = client.status().await;
    let is_denied = matches!(&status, Err(ClientError::Unreachable { source, .. })
        if source.kind() == io::ErrorKind::PermissionDenied);
    let lacks_docker = env::var_os("DOCKER_HOST").is_none()
        && access(engine::DEFAULT_SOCKET, AccessFlags::W_OK) == Err(Errno::EACCES);
    if (is_denied || lacks_docker || argument == Some(AS_ROOT)) && !Uid::effective().is_root() {
        return Err(become_root(argument));
    }
    let status = status?;
    if let Some(argument) = argument.filter(|it| *it != AS_ROOT) {
        return Err(execute(argument, &status.node));
    }
    // The login shell's startup files may have left a line unfinished.
    writeln!(io.out)?;
    let greeting =
        Greeting { netdbctl_protocol: PROTOCOL, host_id: status.node.clone(), host: status.name };
    send(io.out, &greeting)?;
    let mut agent = Agent { client, host_id: status.node, copy: None, services: None, mover: None };
    while let Some(request) = receive(io.input, agent.copy.is_some())? {
        // A step that has begun is completed even if the command has gone, so that no service stays down.
        let lines = &mut |line| drop(send(io.out, &Reply::Line(line)));
        match agent.handle(request, io.input, lines).await {
            Ok(reply) => send(io.out, &reply)?,
            // The rest of the input may be part of an archive.
            Err(why) => return send(io.out, &Reply::Failed(why.to_string())),
        }
    }
    Ok(())
}

/// Reads the next request. While the agent holds a lock, `SIGALRM` ends it if even the heartbeats stop, because `sshd`
/// needs hours to notice that the command's host has gone.
fn receive(input: &mut dyn BufRead, has_lock: bool) -> Result<Option<Request>, Failure> {
    let mut line = Vec::new();
    while line.trim_ascii().is_empty() || !line.ends_with(b"\n") {
        if has_lock {
            alarm::set(SILENCE_TIMEOUT_S);
        }
        if input.take(CHUNK_BYTES).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
    }
    alarm::cancel();
    Ok(Some(serde_json::from_slice(&line)?))
}

fn send(output: &mut dyn Write, message: &impl Serialize) -> Result<(), Failure> {
    output.write_all((serde_json::to_string(message)? + "\n").as_bytes())?;
    Ok(output.flush()?)
}

/// Replaces this process. Returns only if that fails.
fn become_root(argument: Option<&str>) -> Failure {
    let sudo = |options: &[&str]| {
        let mut command = Command::new("sudo");
        command.arg("-n").args(options).arg(env::current_exe().unwrap_or("netdbctl".into()));
        command.args(["compose", "agent"]).args(argument);
        command
    };
    if sudo(&["-l"]).output().is_ok_and(|it| it.status.success()) {
        let _ = sudo(&[]).exec();
    }
    let user = env::var("USER").unwrap_or_else(|_| Uid::current().to_string());
    Failure::Failed(if argument == Some(AS_ROOT) {
        format!(
            "only root can copy data with its owners, and `sudo -n netdbctl` fails for user {user}. Use root, or allow \
             that command without a password"
        )
    } else {
        format!(
            "user {user} can't use netnode and Docker, and `sudo -n netdbctl` fails. Log in as root, allow that command \
             without a password, or add the user to the group docker and to netnode's `socket_group`"
        )
    })
}

/// Replaces this process. Returns only if that fails.
fn execute(argument: &str, host_id: &str) -> Failure {
    let bytes = HEXLOWER.decode(argument.as_bytes()).unwrap_or_default();
    match serde_json::from_slice::<Execution>(&bytes) {
        Ok(it) if it.host_id == host_id => {
            let error = output::docker_without_files(&it.words).exec();
            Failure::Failed(format!("can't run docker: {error}"))
        }
        _ => Failure::Failed("the request is meant for another host or release".into()),
    }
}

struct Agent<'a> {
    client: &'a Client,
    host_id: String,
    copy: Option<Checkout>,
    services: Option<Services>,
    mover: Option<Mover>,
}

impl Agent<'_> {
    async fn handle(
        &mut self,
        request: Request,
        input: &mut dyn BufRead,
        lines: Lines<'_>,
    ) -> Result<Reply, Failure> {
        let Self { client, host_id, copy, services, mover } = self;
        Ok(match (request, copy.as_mut(), services.as_mut()) {
            (Request::Logs(words), ..) => {
                output::follow(&mut output::docker_without_files(&words), lines)?;
                Reply::Done
            }
            (Request::Inspect(inspection), None, _) => {
                let (opened, inventory) = Checkout::open(&inspection, client.socket(), lines)?;
                *copy = Some(opened);
                Reply::Inventory(inventory)
            }
            (Request::Write(update), Some(copy), _) => {
                copy.write(update, lines)?;
                Reply::Done
            }
            (Request::Place { project, words }, Some(copy), _) => {
                copy.follow(&containers::of_project(&project)?);
                let placed = copy.netdbctl(&words, None, lines);
                if placed.is_err() && client.projects().await?.own_placement(&project).is_none() {
                    copy.withdraw();
                }
                Reply::Placed(placed?)
            }
            (Request::Prepare(preparation), Some(copy), _) => {
                *services =
                    Some(placement::prepare(preparation, copy, (client, host_id), lines).await?);
                Reply::Done
            }
            (Request::Start(batch), Some(copy), Some(services)) => {
                copy.release(&batch.keys().cloned().collect(), lines)?;
                Reply::Outcomes(services.start(&batch, copy, client, lines).await?)
            }
            (Request::Await(names), _, Some(services)) => {
                Reply::Outcomes(services.reached(&names, client, lines).await?)
            }
            (Request::Finish(is_complete), Some(copy), Some(services)) => {
                if let Some(paths) = listed(&Vec::from_iter(copy.unreleased())) {
                    lines(format!(
                        "kept the old version of {paths} for the services that are left unchanged"
                    ));
                }
                placement::finish((services, is_complete), copy, (client, host_id)).await?;
                Reply::Done
            }
            (Request::Move(step), Some(copy), _) => {
                let mover = mover.get_or_insert_default();
                Reply::Answer(mover.run(step, (copy, client, host_id), input, lines).await?)
            }
            _ => return Err(Failure::Failed("the agent got a request out of order".into())),
        })
    }
}
