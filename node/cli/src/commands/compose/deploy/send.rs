//! Brings a project's definition to its hosts. Every host is checked before any is changed.

use std::collections::BTreeMap;

use data_encoding::{BASE64, HEXLOWER};
use netnode_api::compose::Revision;

use super::{
    definition::read_content,
    digest,
    hosts::{Cluster, Host},
    links::Links,
    messages::{Action, Inventory, Reply, Request, Update},
    refuse,
    shipment::{self, Shipment},
    stack::Stack,
    tell,
    versions::Kind,
};
use crate::{Io, failure::Failure};

/// The hosts that a command can't use, with the reasons, by ID.
pub(super) type Unreachable = BTreeMap<String, String>;

/// The hosts' copies of a project, by ID.
pub(super) type Inventories = BTreeMap<String, Inventory>;

/// Compares the hosts' copies with this one, and returns the update for each, and the shape that this host has last
/// accepted. `hosts` begins with this host.
pub(super) fn check(
    (stack, cluster): (&Stack, &Cluster),
    hosts: &[Host],
    (links, unreachable): (&mut Links, &mut Unreachable),
    io: &mut Io<'_>,
) -> Result<(BTreeMap<String, Update>, String), Failure> {
    let inventories = inspect(stack, hosts, (links, unreachable), io)?;
    compare((stack, cluster), hosts, inventories, io)
}

/// Connects to the hosts, and locks and describes their copies. Fails if this host's agent does.
pub(super) fn inspect(
    stack: &Stack,
    hosts: &[Host],
    (links, unreachable): (&mut Links, &mut Unreachable),
    io: &mut Io<'_>,
) -> Result<Inventories, Failure> {
    let mut inventories = Inventories::new();
    unreachable.extend(links.connect(hosts, io));
    // Two commands that take the locks in the same order can't block each other.
    let mut order: Vec<_> = hosts.iter().filter(|it| links.is_idle(&it.id)).collect();
    order.sort_by_key(|it| &it.id);
    for group in [order.get(..1), order.get(1..)].into_iter().flatten() {
        for host in group {
            links.send(&host.id, &Request::Inspect(shipment::inspection(stack, host)));
        }
        for (host, reply) in links.replies(io) {
            match reply {
                Reply::Inventory(inventory) => drop(inventories.insert(host, inventory)),
                reply => drop(unreachable.insert(host.clone(), links.failure(&host, reply))),
            }
        }
    }
    let failed = hosts.first().and_then(|own| unreachable.remove(&own.id));
    failed.map_or(Ok(inventories), |why| Err(Failure::Failed(why)))
}

/// The second half of [`check`].
pub(super) fn compare(
    (stack, cluster): (&Stack, &Cluster),
    hosts: &[Host],
    mut inventories: Inventories,
    io: &mut Io<'_>,
) -> Result<(BTreeMap<String, Update>, String), Failure> {
    let (own, others) = hosts.split_first().ok_or(Failure::Stopped)?;
    let local = inventories.remove(&own.id).ok_or(Failure::Stopped)?;
    let mut id = [0; 8];
    getrandom::fill(&mut id).map_err(|it| Failure::Failed(format!("no random numbers: {it}")))?;
    let id = HEXLOWER.encode(&id);
    let targets: Vec<_> =
        others.iter().filter_map(|it| Some((it, inventories.get(&it.id)?))).collect();
    let Shipment { mut updates, obstacles, notes, is_new } =
        Shipment::new(stack, (own, &local), &targets, &id);
    refuse(&obstacles)?;
    for note in &notes {
        tell(io, note);
    }
    let latest = inventories.values().chain([&local]).filter_map(|it| it.revision.clone()).max();
    let revision = latest.clone().filter(|_| !is_new).unwrap_or_else(|| {
        let rows = cluster.projects.placements.iter().map(|it| &it.record);
        let running = rows.filter(|it| it.project == stack.project.name);
        let known =
            running.flat_map(|it| it.revision.iter().chain(&it.pending_revision)).chain(&latest);
        Revision { number: known.map(|it| it.number).max().unwrap_or(0).saturating_add(1), id }
    });
    for update in updates.values_mut() {
        update.revision = revision.clone();
        add_contents(stack, update)?;
    }
    Ok((updates, local.shape))
}

fn add_contents(stack: &Stack, update: &mut Update) -> Result<(), Failure> {
    for (path, change) in &mut update.changes {
        if let Action::Put { stamp, content, .. } = &mut change.action {
            let bytes = read_content(&stack.directory.join(path), stamp.kind).ok();
            let bytes = bytes.filter(|it| digest(it) == stamp.digest).ok_or_else(|| {
                Failure::Failed(format!(
                    "{} has just been changed. Run the command again",
                    path.display()
                ))
            })?;
            *content = BASE64.encode(&bytes);
        }
    }
    Ok(())
}

/// Names the files that an update sends or removes, if there are any.
pub(super) fn summary(update: &Update) -> Option<String> {
    let files = update.changes.iter().filter(|(_, it)| match &it.action {
        Action::Keep => false,
        Action::Put { stamp, .. } => stamp.kind != Kind::Directory,
        Action::SetAside => true,
    });
    shipment::listed(&Vec::from_iter(files.map(|it| it.0)))
}

/// Applies the updates of these hosts.
pub(super) fn write(
    updates: impl IntoIterator<Item = (String, Update)>,
    (links, unreachable): (&mut Links, &mut Unreachable),
    io: &mut Io<'_>,
) {
    for (host, update) in updates {
        if let Some(files) = summary(&update) {
            tell(io, &format!("{}: updating {files}", links.name(&host)));
        }
        links.send(&host, &Request::Write(update));
    }
    unreachable.extend(links.failures(io));
}
