//! Tests the decisions on single replicas. The simulator's scenario `lifecycle` tests them with replication.

use alloc::{borrow::ToOwned, vec};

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

    fn up(&mut self, network: u8) {
        self.write(|it, _| it.before_creation(id(network), &web()));
        self.learn_of(network);
    }

    fn down(&mut self, network: u8) {
        self.write(|it, _| it.before_removal(id(network)));
        self.0.handle_network(id(network), None);
        self.write(|it, _| it.after_removal(id(network)));
    }

    fn with_rule() -> Self {
        let mut host = Self(StoredRules::default(), 1);
        host.up(1);
        host.write(|it, now| it.add(&web(), &rule(1), now));
        host
    }
}

#[test]
fn a_rule_applies_to_a_recreated_network_without_any_write() {
    let mut host = Host::with_rule();
    host.0.handle_network(id(1), None);
    assert_eq!(host.0.kept(), [(web(), rule(0))].into());
    host.learn_of(2);
    assert_eq!((host.0.applying(), host.0.kept().len()), (rule(2), 0));
    host.write(StoredRules::repairs);
    assert_eq!(host.0.applying(), rule(2));
    assert_eq!(host.0.repairs(0), Batches::new());
}

#[test]
fn a_removal_cancels_the_copies_that_an_outdated_host_makes_later() {
    let (mut remover, mut outdated) = (Host::with_rule(), Host::with_rule());
    remover.write(|it, now| it.remove(&web(), &rule(1), Reach::Earlier, now));
    outdated.1 = 100;
    outdated.down(1);
    outdated.up(2);
    outdated.0.rows.insert_all(&remover.0.rows);
    assert_eq!((outdated.0.applying().len(), outdated.0.kept().len()), (0, 0));
    outdated.write(StoredRules::repairs);
    assert!(outdated.0.rows.keys().map(|key| key.0).eq([Kind::Removal]));
    outdated.write(|it, now| it.add(&web(), &rule(2), now));
    assert_eq!(outdated.0.applying(), rule(2));
}

#[test]
fn an_interrupted_addition_survives_the_network_removal_of_an_outdated_host() {
    let mut host = Host(StoredRules::default(), 1);
    host.up(1);
    host.write(|it, now| it.add(&web(), &rule(1), now).into_iter().take(1).collect());
    assert_eq!(host.0.applying(), rule(1));
    host.0.handle_network(id(1), None);
    host.0.handle_row((Kind::Bound, rule(1).pop_first().unwrap()), None);
    assert_eq!(host.0.kept(), [(web(), rule(0))].into());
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
    remover.up(2);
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
            host.down(network);
            host.up(network + 1);
            if adds_again {
                host.write(|it, now| it.add(&web(), &rule(network + 1), now));
            }
            assert_eq!(host.0.applying(), rule(network + 1));
            assert!(host.0.rows.contains_key(&first), "an absent host has only this row");
            assert!(host.0.rows.len() <= 5, "{:?}", host.0.rows);
        }
    }
}

#[test]
fn a_removal_expires_after_90_days() {
    let mut host = Host::with_rule();
    host.write(|it, now| it.remove(&web(), &rule(1), Reach::Earlier, now));
    assert_eq!(host.0.repairs(89 * DAY_US), Batches::new());
    host.write(|it, _| it.repairs(91 * DAY_US));
    assert!(host.0.rows.is_empty());
}

#[test]
fn only_removed_networks_with_rules_are_remembered_beyond_the_limit() {
    let mut host = Host::with_rule();
    host.0.handle_network(id(1), None);
    for number in 0..2 * MAX_REMOVED_NAMES as u128 {
        host.0.remember(NetworkId(number.to_be_bytes()), web());
    }
    assert!(host.0.removed.len() <= MAX_REMOVED_NAMES);
    assert_eq!(host.0.names_to_save(), [(id(1), web())].into());
}
