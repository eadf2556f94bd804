//! The simulator suite that every code change must pass. It runs the `churn` scenario with several cluster sizes and
//! loss rates, the randomised scenarios with several seeds, and every other scenario once.
//! Each scenario also runs with two and three hosts, unless it needs more.

use std::collections::BTreeSet;

use crate::{
    scenario::{self, SMALL_SIZES, Scenario},
    seed,
};

/// The default number of seeds for the `churn` scenario.
pub const SEEDS: u64 = 1_000;
/// The number of seeds in a quick run.
pub const QUICK_SEEDS: u64 = 90;
/// The cluster sizes with which the `churn` scenario runs.
pub const SIZES: [usize; 3] = [5, 10, 25];
/// The packet loss rates with which the `churn` scenario runs, in percent.
pub const LOSSES: [u32; 3] = [0, 5, 20];
/// The maximum cluster size in a quick run. Larger scenarios would use too much of the one-minute budget.
pub const QUICK_NODES: usize = 50;
const CHURN: &str = "churn";
/// The scenarios besides `churn` that choose their steps at random, and therefore run with several seeds.
const RANDOM: [&str; 8] = [
    "address-reuse",
    "containers",
    "forgeries",
    "holders",
    "lifecycle",
    "removal",
    "routers",
    "shared-names",
];
/// The number of churn runs per run of each `RANDOM` scenario.
const CHURN_FOR_EACH: u64 = 18;

/// The parameters of one run of the suite.
#[derive(Clone, Copy)]
pub struct Run {
    /// The scenario.
    pub scenario: Scenario,
    /// The number of hosts.
    pub nodes: usize,
    /// Datagrams lost, in percent.
    pub loss: u32,
    /// The seed.
    pub seed: u64,
}

/// Lists the runs of the suite. The `churn` scenario runs with `seeds` seeds starting at `first`, and with half as many
/// in small clusters. The `RANDOM` scenarios run with a fraction of those seeds, and every other scenario runs once per
/// size. Runs of scenarios other than `churn` are skipped if they have more than `largest` nodes.
pub fn runs(first: u64, seeds: u64, largest: usize) -> Vec<Run> {
    let mut runs = churn_runs(first, seeds, &SIZES);
    runs.extend(churn_runs(first, seeds / 2, &SMALL_SIZES));
    for scenario in scenario::all().into_iter().filter(|scenario| scenario.name != CHURN) {
        let count = if RANDOM.contains(&scenario.name) { seeds / CHURN_FOR_EACH } else { 1 };
        let mut sizes = BTreeSet::from(SMALL_SIZES);
        sizes.insert(scenario.nodes);
        sizes.retain(|&nodes| nodes <= largest && scenario::check_size(&scenario, nodes).is_ok());
        for nodes in sizes {
            let own = seed::seeds(first, count.max(1));
            runs.extend(own.map(|seed| Run { scenario, nodes, loss: 0, seed }));
        }
    }
    runs
}

/// Lists one run of `churn` per seed, cycling through the cluster sizes and loss rates.
fn churn_runs(first: u64, seeds: u64, sizes: &[usize]) -> Vec<Run> {
    let Some(scenario) = scenario::named(CHURN) else { return Vec::new() };
    let mixes = sizes.iter().flat_map(|nodes| LOSSES.map(|loss| (*nodes, loss)));
    let turns = seed::seeds(first, seeds).zip(mixes.cycle());
    turns.map(|(seed, (nodes, loss))| Run { scenario, nodes, loss, seed }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suite_runs_every_scenario_and_all_combinations_of_cluster_size_and_loss() {
        let all = runs(1, 36, usize::MAX);
        let churn: Vec<_> = all.iter().filter(|run| run.scenario.name == CHURN).collect();
        let seeds: BTreeSet<_> = churn.iter().map(|run| run.seed).collect();
        let mixes: BTreeSet<_> = churn.iter().map(|run| (run.nodes, run.loss)).collect();
        assert_eq!((churn.len(), seeds.len(), mixes.len()), (54, 36, 15));
        let names: BTreeSet<_> = all.iter().map(|run| run.scenario.name).collect();
        assert_eq!(names.len(), scenario::all().len());
        let random = all.iter().filter(|run| RANDOM.contains(&run.scenario.name));
        assert_eq!(random.count(), 38);
        for scenario in scenario::all() {
            let own = all.iter().filter(|run| run.scenario.name == scenario.name);
            let sizes: BTreeSet<_> = own.map(|run| run.nodes).collect();
            for nodes in [2, 3, scenario.nodes] {
                let is_possible = scenario::check_size(&scenario, nodes).is_ok();
                assert_eq!(sizes.contains(&nodes), is_possible, "{} with {nodes}", scenario.name);
            }
        }
    }

    #[test]
    fn a_quick_run_leaves_out_large_scenarios() {
        let quick = runs(1, 9, QUICK_NODES);
        assert!(quick.iter().all(|run| run.nodes <= QUICK_NODES));
        assert!(quick.iter().any(|run| run.scenario.name != CHURN));
    }
}
