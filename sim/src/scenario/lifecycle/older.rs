//! A model of the decisions in which release 0.4.0 differs: it enforces only bound rows, moves rules between the two
//! tables after a delay, and changes `allow-copies` in every host's row.

use std::time::Duration;

use netdb_gossip_core::identity::Name;
use netnode_api::compose::{Instance, Projects};
use netnode_lifecycle::service_names::{self, Command};
use netnode_plan::{
    records::{NetworkId, StoredRule},
    stored_rules::{Kind, Write},
};

use super::{daemon::Remover, replica::Replica};

/// How long a host waits before it moves a rule.
pub(super) const SYNC_DELAY: Duration = Duration::from_secs(3);
/// Replaces the separator of a time, which that release preserves without interpreting it.
const HIDDEN: char = '#';

fn write(kind: Kind, rule: &StoredRule, value: Option<&str>) -> Write {
    Write { key: (kind, rule.clone()), value: value.map(Into::into) }
}

pub(super) fn bound(replica: &Replica, network: NetworkId) -> impl Iterator<Item = &StoredRule> {
    let rows = replica.rule_rows.iter().map(|(key, _)| key);
    rows.filter(move |(kind, rule)| *kind == Kind::Bound && rule.network == network).map(|it| &it.1)
}

fn named<'a>(replica: &'a Replica, name: &'a Name) -> impl Iterator<Item = &'a StoredRule> {
    let rows = replica.rule_rows.iter().filter(move |(_, row)| row.name.as_ref() == Some(name));
    rows.filter(|((kind, _), _)| *kind == Kind::Named).map(|((_, rule), _)| rule)
}

pub(super) fn kept<'a>(
    replica: &'a Replica,
    name: &'a Name,
) -> impl Iterator<Item = &'a StoredRule> {
    named(replica, name).filter(|it| replica.tables.catalog().get(it.network).is_none())
}

/// The bound rows of the networks whose removal this host has seen.
fn orphans(replica: &Replica) -> impl Iterator<Item = (&Name, &StoredRule)> {
    let rows = replica.rule_rows.iter().filter(|((kind, _), _)| *kind == Kind::Bound);
    rows.filter_map(|((_, rule), _)| {
        Some((replica.tables.rules().name_of_removed(rule.network)?, rule))
    })
}

pub(super) fn add(rule: &StoredRule) -> Vec<Write> {
    vec![write(Kind::Bound, rule, Some(""))]
}

pub(super) fn remove(replica: &Replica, name: &Name, rule: &StoredRule) -> Vec<Write> {
    let orphans = orphans(replica).filter(|it| it.0 == name).map(|it| (Kind::Bound, it.1));
    let all = orphans
        .chain(named(replica, name).map(|it| (Kind::Named, it)))
        .chain([(Kind::Bound, rule)]);
    all.filter(|(_, it)| it.rule == rule.rule).map(|(kind, it)| write(kind, it, None)).collect()
}

pub(super) fn copy_kept_rules(replica: &Replica, network: NetworkId, name: &Name) -> Vec<Write> {
    let copies = kept(replica, name).map(|it| StoredRule { network, ..it.clone() });
    copies
        .filter(|copy| bound(replica, network).all(|it| it != copy))
        .flat_map(|it| add(&it))
        .collect()
}

pub(super) fn before_removal(
    replica: &Replica,
    (id, name): (NetworkId, &Name),
    remover: Remover,
) -> Vec<Write> {
    let is_deleted = |rule: &&StoredRule| {
        remover == Remover::User || (rule.network == id && bound(replica, id).all(|it| it != *rule))
    };
    let deletions = named(replica, name).filter(is_deleted).map(|it| write(Kind::Named, it, None));
    let rules = bound(replica, id).filter(|_| remover == Remover::Docker);
    deletions.chain(rules.map(|it| write(Kind::Named, it, Some(name.as_str())))).collect()
}

pub(super) fn after_removal(replica: &Replica, id: NetworkId) -> Vec<Write> {
    bound(replica, id).map(|it| write(Kind::Bound, it, None)).collect()
}

/// Keeps orphaned rules, and moves kept rules to the oldest network with their name.
pub(super) fn restore(replica: &Replica) -> Vec<Write> {
    let keep = |(name, rule): (&Name, _)| {
        [write(Kind::Named, rule, Some(name.as_str())), write(Kind::Bound, rule, None)]
    };
    let mut writes: Vec<_> = orphans(replica).flat_map(keep).collect();
    for (id, listed) in replica.tables.catalog().iter().filter(|(_, it)| it.conflicts.is_empty()) {
        writes.extend(copy_kept_rules(replica, id, &listed.record.name));
        writes.extend(kept(replica, &listed.record.name).map(|it| write(Kind::Named, it, None)));
    }
    writes
}

/// Hides what that release doesn't read: the times of commands, and whether data outlasts its container.
pub(super) fn read_without_times(projects: &mut Projects) {
    for it in &mut projects.instances {
        it.record.is_lasting = false;
    }
    for it in &mut projects.participants {
        let entries = it.record.allowed_copies.iter();
        it.record.allowed_copies = entries.map(|it| it.replace('@', &HIDDEN.to_string())).collect();
    }
}

/// Reverses [`read_without_times`] for a row that is written back.
pub(super) fn with_times(entry: &str) -> String {
    entry.replace(HIDDEN, "@")
}

/// The writes of `promote` and `allow-copies`, for which [`service_names::command`] has found no reason to refuse.
pub(super) fn command(
    projects: &Projects,
    command: Command,
    service: &str,
) -> Vec<service_names::Write> {
    let own = projects.instances.iter().find(|it| it.is_self && command == Command::Promote);
    let promotion = own.map(|own| {
        let first = projects.ranking(&own.record).first().map_or(0, |it| it.record.rank);
        let record = Instance { rank: first - 1, ..own.record.clone() };
        service_names::Write::Instance(own.host_id.as_str().into(), record)
    });
    let changed = projects.participants.iter().filter_map(|it| {
        let mut record = it.record.clone();
        record.allowed_copies.remove(service);
        record.allowed_copies.extend((command == Command::AllowCopies).then(|| service.to_owned()));
        (record != it.record)
            .then(|| service_names::Write::Participation(it.host_id.as_str().into(), record))
    });
    promotion.into_iter().chain(changed).collect()
}
