//! Runs independent jobs in parallel, one per core.

use std::{
    iter,
    num::NonZero,
    panic,
    sync::{Mutex, PoisonError},
    thread,
};

/// Calls `job` for every item. Jobs start in the order of the items, and the results have the same order.
pub(crate) fn map<T: Sync, R: Send>(items: &[T], job: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let waiting = Mutex::new(items.iter().enumerate());
    let next = || waiting.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work = || iter::from_fn(next).map(|(index, item)| (index, job(item))).collect::<Vec<_>>();
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let mut results: Vec<_> = thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .flat_map(|worker| worker.join().unwrap_or_else(|panic| panic::resume_unwind(panic)))
            .collect()
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn jobs_use_every_core_and_results_keep_their_order() {
        let cores = thread::available_parallelism().unwrap().get();
        let all_running = Barrier::new(cores);
        let items: Vec<usize> = (0..cores * 3).collect();
        let results = map(&items, |item| {
            all_running.wait();
            *item
        });
        assert_eq!(results, items);
    }
}
