//! Counts the steps of background work, so that a test can wait for an amount of work instead of a time.

use std::{
    sync::{Condvar, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Result, ensure};

use crate::wait::WAIT_TIMEOUT;

/// The number of steps that a background thread has finished, such as pings or connections.
#[derive(Debug, Default)]
pub struct Progress {
    steps: Mutex<usize>,
    advanced: Condvar,
}

impl Progress {
    /// Counts one finished step.
    pub fn advance(&self) {
        *self.steps.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        self.advanced.notify_all();
    }

    /// Waits until `more` further steps are finished. Fails if the background thread stops advancing.
    pub fn wait_for(&self, more: usize) -> Result<()> {
        self.wait_with_timeout(more, WAIT_TIMEOUT)
    }

    fn wait_with_timeout(&self, more: usize, step_timeout: Duration) -> Result<()> {
        let mut steps = self.steps.lock().unwrap_or_else(PoisonError::into_inner);
        let target = *steps + more;
        while *steps < target {
            let before = *steps;
            let waited = self.advanced.wait_timeout_while(steps, step_timeout, |n| *n == before);
            steps = waited.unwrap_or_else(PoisonError::into_inner).0;
            ensure!(*steps > before, "the background work stopped at step {before} of {target}");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        thread,
    };

    use super::*;
    use crate::beside::beside;

    #[test]
    fn wait_for_ignores_steps_that_finished_before_it_was_called() {
        let progress = Progress::default();
        let advance = |over: &AtomicBool| {
            while !over.load(Ordering::Relaxed) {
                progress.advance();
                thread::yield_now();
            }
        };
        beside(advance, || progress.wait_for(10)).1.unwrap();
        progress.wait_with_timeout(1, Duration::from_millis(1)).unwrap_err();
    }
}
