//! `netdbctl compose exec`, which runs `docker compose exec` on the host of a service.

use std::{os::unix::process::CommandExt, slice};

use data_encoding::HEXLOWER;
use netnode_api::client::Client;

use super::{
    hosts::Cluster,
    links::{Links, local_agent},
    messages::Execution,
};
use crate::{Io, args::compose::Exec, failure::Failure};

/// Replaces this process, so that the terminal, the signals and the exit code are the program's own.
pub(in crate::commands::compose) fn run(
    (project, exec): (&str, &Exec),
    (client, cluster): (&Client, &Cluster),
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let service = &exec.service;
    let mut hosts = cluster.running(project, slice::from_ref(service))?;
    hosts.retain(|it| exec.host.as_ref().is_none_or(|name| [&it.name, &it.id].contains(&name)));
    let host = hosts.iter().min_by_key(|it| it.address.is_none()).ok_or_else(|| {
        let name = exec.host.as_deref().unwrap_or_default();
        Failure::NotFound(format!("service {service} is not placed on host {name}"))
    })?;
    let has_terminal = !exec.no_tty && io.terminal.interactive && io.terminal.width.is_some();
    let mut words = ["compose", "-p", project, "exec"].map(String::from).to_vec();
    words.extend((!has_terminal).then(|| "-T".to_owned()));
    words.extend(exec.env.iter().map(|it| format!("--env={it}")));
    let values = [("user", &exec.user), ("workdir", &exec.workdir), ("index", &exec.index)];
    words.extend(values.iter().filter_map(|(name, it)| Some(format!("--{name}={}", it.as_ref()?))));
    words.extend(["--", service].map(String::from).into_iter().chain(exec.command.clone()));
    let request = serde_json::to_vec(&Execution { host_id: host.id.clone(), words })?;
    let argument = HEXLOWER.encode(&request);
    let mut command = if host.is_self {
        let mut command = local_agent(client.socket())?;
        command.arg(argument);
        command
    } else {
        // A first connection finds the login that works, because a failed one would already have read the input.
        let mut links = Links::new(client.socket());
        let failure = links.connect(slice::from_ref(host), io).into_values().next();
        let login = links
            .logins
            .remove(&host.id)
            .ok_or_else(|| Failure::Failed(failure.unwrap_or_default()))?;
        login.agent(
            if has_terminal { &["-t", "-oLogLevel=ERROR"] } else { &["-T"] },
            Some(&argument),
        )
    };
    Err(Failure::Failed(format!("failed to run the command: {}", command.exec())))
}
