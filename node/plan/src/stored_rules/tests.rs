//! Tests the decisions on single replicas. The simulator's scenario `lifecycle` tests them with replication.

use alloc::{borrow::ToOwned, vec, vec::Vec};

use super::*;
use crate::records::{Direction, Driver, NetworkOptions};

const DAY_US: u64 = 86_400_000_000;

/// A replica, and the time of its next write.
#[derive(Clone, Default)]
struct Host(StoredRules, u64);

fn web() -> Name {
    Name::new("web").unwrap()
}

fn id(number: u8) -> NetworkId {
    NetworkId([number; 16])
}

fn rule(network: u8) -> BTreeSet<StoredRule> {
    let (subject, rule) = ("db".to_owned(), "none".to_owned());
    [StoredRule { network: id(network), subject, direction: Direction::Ingress, rule }].into()
}

impl Host {
    fn write(&mut self, decide: impl FnOnce(&StoredRules, u64) -> Batches) {
        for Write { key, value } in decide(&self.0, self.1).into_iter().flatten() {
            self.1 += 1;
            let row = value.map(|value| Row::decode(&key, &value, self.1));
            self.0.handle_row(key, row);
        }
    }

    fn learn_of(&mut self, network: u8) {
        let (options, subnets) = (NetworkOptions::default(), vec![]);
        let record =
            NetworkRecord { name: web(), driver: Driver::Overlay, subnets, options, created_us: 0 };
        self.0.handle_network(id(network), Some(&record));
    }

    fn forget(&mut self, network: u8) {
        self.0.handle_network(id(network), None);
    }

    /// Stores a bound row, as an earlier release does. Only release 0.5.0 stores the time of the command.
    fn bind(&mut self, network: u8, commanded_us: Option<u64>) {
        let key = (Kind::Bound, rule(network).pop_first().unwrap());
        let value = Some(commanded_us.map_or_default(|it| it.to_be_bytes().into()));
        self.write(|_, _| vec![vec![Write { key, value }]]);
    }

    fn times(&self, kind: Kind) -> Vec<u64> {
        self.0.additions().filter(|it| it.key.0 == kind).map(|it| it.commanded_us).collect()
    }

    fn count(&self, kind: Kind) -> usize {
        self.0.rows.keys().filter(|key| key.0 == kind).count()
    }

    fn has_nothing_to_write(&self) -> bool {
        self.0.repairs(self.1).is_empty() && self.0.migration().is_empty()
    }

    fn with_bound_row(commanded_us: Option<u64>) -> Self {
        let mut host = Self(StoredRules::default(), 10);
        host.learn_of(1);
        host.bind(1, commanded_us);
        host.1 = 100;
        host
    }

    fn with_rule() -> Self {
        let mut host = Self(StoredRules::default(), 1);
        host.learn_of(1);
        host.write(|it, now| it.add(&web(), &rule(1), now));
        host
    }
}

#[test]
fn a_rule_applies_to_a_recreated_network_without_any_write() {
    let mut host = Host::with_rule();
    host.forget(1);
    assert_eq!(host.0.kept(), [(web(), rule(0))].into());
    host.learn_of(2);
    assert_eq!((host.0.applying(), host.0.kept().len()), (rule(2), 0));
    assert!(host.has_nothing_to_write());
}

#[test]
fn a_removal_cancels_the_copies_that_an_outdated_host_makes_later() {
    let (mut remover, mut outdated) = (Host::with_rule(), Host::with_rule());
    remover.write(|it, now| it.remove(&web(), &rule(1), Reach::Earlier, now));
    outdated.1 = 100;
    outdated.forget(1);
    outdated.learn_of(2);
    outdated.bind(2, outdated.times(Kind::Named).pop());
    outdated.0.rows.insert_all(&remover.0.rows);
    assert_eq!((outdated.0.applying().len(), outdated.0.kept().len()), (0, 0));
    outdated.write(StoredRules::repairs);
    assert!(outdated.0.rows.keys().map(|key| key.0).eq([Kind::Removal]));
    outdated.write(|it, now| it.add(&web(), &rule(2), now));
    assert_eq!(outdated.0.applying(), rule(2));
}

#[test]
fn a_bound_row_applies_at_once_and_is_migrated_with_the_time_of_its_command() {
    for (stored, expected) in [(Some(5), 5), (None, 11)] {
        let mut host = Host::with_bound_row(stored);
        assert_eq!(host.0.applying(), rule(1));
        host.write(StoredRules::repairs);
        assert_eq!(host.count(Kind::Named), 0, "an absent host may have deleted the bound row");
        host.write(|it, _| it.migration());
        assert_eq!([Kind::Named, Kind::Bound].map(|it| host.times(it)), [[expected]; 2]);
        assert_eq!(host.0.applying(), rule(1));
        assert!(host.has_nothing_to_write());
    }
}

#[test]
fn a_removal_cancels_a_later_migration_on_an_outdated_host() {
    for reach in [Reach::Earlier, Reach::Known] {
        let [mut remover, mut outdated] = [None; 2].map(Host::with_bound_row);
        remover.write(|it, now| it.remove(&web(), &rule(1), reach, now));
        outdated.1 = 200;
        outdated.write(|it, _| it.migration());
        remover.0.rows.insert_all(&outdated.0.rows);
        assert_eq!((remover.0.applying().len(), remover.0.migration().len()), (0, 0));
    }
}

#[test]
fn the_bound_row_of_a_removed_network_survives_an_interruption_of_its_migration() {
    let mut start = Host::with_bound_row(None);
    start.forget(1);
    start.learn_of(2);
    let writes = start.0.repairs(start.1).concat();
    for done in 0..=writes.len() {
        let mut host = start.clone();
        host.write(|_, _| vec![writes.iter().take(done).cloned().collect()]);
        assert_eq!(host.0.applying(), rule(2));
        host.write(StoredRules::repairs);
        assert_eq!((host.times(Kind::Named), host.times(Kind::Bound)), (vec![11], vec![]));
        host.0.removed.remove(&id(1));
        assert_eq!(host.0.applying(), rule(2));
    }
}

#[test]
fn a_copy_is_neither_migrated_nor_deleted_while_its_network_exists() {
    let mut host = Host::with_rule();
    let time = host.times(Kind::Named).pop();
    for network in 1..4 {
        host.bind(network, time);
        assert!(host.has_nothing_to_write());
        host.forget(network);
        host.learn_of(network + 1);
        host.write(StoredRules::repairs);
        assert_eq!((host.count(Kind::Named), host.times(Kind::Bound)), (1, vec![]));
    }
}

#[test]
fn the_placeholder_precedes_the_first_rule_and_lasts_as_long_as_any_rule() {
    let mut host = Host(StoredRules::default(), 1);
    host.learn_of(1);
    host.write(|it, now| {
        vec![it.add(&web(), &rule(1), now).concat().into_iter().take(1).collect()]
    });
    assert_eq!((host.count(Kind::Bound), host.0.applying().len(), host.0.kept().len()), (1, 0, 0));
    let placeholder = host.0.rows.keys().next().cloned().unwrap();
    host.write(|it, now| it.add(&web(), &rule(1), now));
    host.forget(1);
    // Another host has removed the only rule that it knew.
    host.0.handle_row(placeholder, None);
    host.write(StoredRules::repairs);
    assert_eq!(host.count(Kind::Bound), 1);
    host.write(|it, now| it.remove(&web(), &rule(0), Reach::Earlier, now));
    host.write(StoredRules::repairs);
    assert_eq!(host.count(Kind::Bound), 0);
}

#[test]
fn adding_a_rule_spares_the_rows_of_networks_that_have_not_arrived() {
    let mut host = Host::with_rule();
    for network in 2..6 {
        host.write(|it, now| it.add(&web(), &rule(network), now));
    }
    host.write(|it, now| it.add(&web(), &rule(1), now));
    (2..6).for_each(|network| host.learn_of(network));
    assert_eq!(host.0.applying(), (1..6).flat_map(rule).collect());
}

#[test]
fn two_networks_with_one_name_have_separate_rules() {
    let mut host = Host::with_rule();
    host.learn_of(2);
    assert_eq!(host.0.applying(), rule(1));
    host.write(|it, now| it.add(&web(), &rule(2), now));
    host.write(|it, now| it.remove(&web(), &rule(1), Reach::Earlier, now));
    assert_eq!(host.0.applying(), rule(2));
}

#[test]
fn removing_a_network_spares_an_earlier_rule_of_an_unknown_namesake() {
    let (mut other, mut remover) = (Host::with_rule(), Host(StoredRules::default(), 100));
    remover.learn_of(2);
    remover.write(|it, now| it.add(&web(), &rule(2), now));
    remover.write(|it, now| it.remove(&web(), &rule(2), Reach::Known, now));
    other.0.rows.insert_all(&remover.0.rows);
    assert_eq!(other.0.applying(), rule(1));
}

#[test]
fn adding_a_rule_again_changes_its_rows_because_watchers_ignore_a_repeated_value() {
    let host = Host::with_rule();
    for Write { key, value } in host.0.add(&web(), &rule(1), 0).concat() {
        assert_ne!(host.0.rows.get(&key), Some(&Row::decode(&key, &value.unwrap(), 0)));
    }
}

#[test]
fn the_number_of_rows_stays_small_however_often_a_network_is_recreated() {
    for adds_again in [false, true] {
        let mut host = Host::with_rule();
        let first = host.0.rows.keys().find(|key| key.0 == Kind::Named).cloned().unwrap();
        for network in 1..40 {
            host.forget(network);
            host.learn_of(network + 1);
            if adds_again {
                host.write(|it, now| it.add(&web(), &rule(network + 1), now));
            }
            assert_eq!(host.0.applying(), rule(network + 1));
            assert!(host.0.rows.contains_key(&first), "an absent host has only this row");
            assert!(host.0.rows.len() <= 4, "{:?}", host.0.rows);
        }
    }
}

#[test]
fn a_removal_expires_after_90_days() {
    let mut host = Host::with_rule();
    host.write(|it, now| it.remove(&web(), &rule(1), Reach::Earlier, now));
    host.write(StoredRules::repairs);
    assert_eq!((host.count(Kind::Removal), host.0.repairs(89 * DAY_US)), (1, Batches::new()));
    host.write(|it, _| it.repairs(91 * DAY_US));
    assert!(host.0.rows.is_empty());
}

#[test]
fn only_removed_networks_with_rules_are_remembered_beyond_the_limit() {
    let mut host = Host::with_rule();
    host.forget(1);
    for number in 1..=2 * MAX_REMOVED_NAMES as u128 {
        host.0.remember(NetworkId(number.to_be_bytes()), web());
    }
    assert!(host.0.removed.len() <= MAX_REMOVED_NAMES);
    assert_eq!(host.0.names_to_save(), [(id(1), web())].into());
}
