//! `netdbctl compose place --host`, which sends a project's definition to a host, and runs `place` there.

use std::path::PathBuf;

use netnode_api::client::Client;

use super::{
    super::{
        assignment::{choose, renames::default_name},
        sources::Sources,
    },
    hosts::{Cluster, Host},
    links::Links,
    messages::{Reply, Request},
    send::{self, Unreachable},
    stack::Stack,
    tell,
};
use crate::{
    Io,
    args::compose::{Compose, PlaceServices},
    failure::Failure,
    text,
};

pub(in crate::commands::compose) fn run(
    (options, request, name): (&Compose, &PlaceServices, &str),
    (client, cluster): (&Client, &Cluster),
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let (mut links, mut unreachable) = (Links::new(client.socket()), Unreachable::new());
    links.dial(&cluster.find("", name)?);
    let stack = Stack::read(&options.files, &Sources::find(&options.files)?)?;
    let mut host = cluster.find(&stack.project.name, name)?;
    let current = host.is_placed.then_some(&host.services);
    host.services = choose(&stack.project, current, Some(request))?.unwrap_or_default();
    let host = with_directory(host, request.directory.as_deref(), &stack)?;
    let id = host.id.clone();
    let hosts: Vec<_> = cluster.own(&stack.project.name).into_iter().chain([host]).collect();
    let (mut updates, _) =
        send::check((&stack, cluster), &hosts, (&mut links, &mut unreachable), io)?;
    let stop_if_failed = |unreachable: &mut Unreachable| {
        unreachable.pop_first().map_or(Ok(()), |it| Err(Failure::Failed(it.1)))
    };
    stop_if_failed(&mut unreachable)?;
    let remote = updates.remove_entry(&id);
    if !options.dry_run {
        for updates in [updates, remote.into_iter().collect()] {
            send::write(updates, (&mut links, &mut unreachable), io);
            stop_if_failed(&mut unreachable)?;
        }
    } else if let Some(files) = remote.and_then(|it| send::summary(&it.1)) {
        tell(io, &format!("{name}: would update {files}, and then check the placement"));
        return Ok(());
    }
    links
        .send(&id, &Request::Place { project: stack.project.name, words: words(options, request) });
    match links.next_reply(io) {
        Some((_, Reply::Placed(output))) => Ok(output
            .lines()
            .try_for_each(|it| writeln!(io.out, "{}", text::escape_controls(it)))?),
        reply => Err(Failure::Failed(reply.map_or_default(|it| links.failure(&id, it.1)))),
    }
}

/// The host with the value of `--directory`.
pub(super) fn with_directory(
    host: Host,
    wanted: Option<&str>,
    stack: &Stack,
) -> Result<Host, Failure> {
    let wanted = wanted.map(PathBuf::from);
    if wanted.as_ref().is_some_and(|it| it.is_relative()) {
        return Err(Failure::Usage("--directory must be an absolute path".into()));
    }
    let is_named_by_directory = default_name(&stack.directory) == stack.project.name
        && !stack.compose.iter().any(|it| it == "-p");
    if let Some(wanted) =
        wanted.as_ref().filter(|it| is_named_by_directory && default_name(it) != stack.project.name)
    {
        return Err(Failure::Usage(format!(
            "Compose names a project after its directory, so {} must end with /{}",
            wanted.display(),
            stack.project.name
        )));
    }
    match (&host.directory, wanted) {
        (Some(known), Some(wanted)) if *known != wanted => Err(Failure::Failed(format!(
            "host {} already has the project in {}, where its data may be. Leave out --directory",
            host.name,
            known.display()
        ))),
        (known, wanted) => Ok(Host { directory: known.clone().or(wanted), ..host }),
    }
}

/// The words after `netdbctl compose` on the host.
fn words(options: &Compose, request: &PlaceServices) -> Vec<String> {
    let flags = [
        (options.dry_run, "--dry-run"),
        (options.json, "--json"),
        (options.share || request.share, "--share"),
        (request.no_pins, "--no-pins"),
        (request.ordered, "--ordered"),
    ];
    let mut words = vec!["place".to_owned()];
    words.extend(flags.into_iter().filter(|it| it.0).map(|it| it.1.to_owned()));
    words.extend(request.drop.iter().map(|it| format!("--drop={it}")));
    words.into_iter().chain(["--".to_owned()]).chain(request.services.clone()).collect()
}
