//! Runs a background thread for the duration of a test step.

use std::{
    panic,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

/// Stops the background thread when the work ends, also by a panic: the test would otherwise hang
/// instead of failing.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `beside` in a thread while `work` runs. The flag passed to `beside` is set when `work` ends.
pub fn beside<A: Send, B>(
    beside: impl FnOnce(&AtomicBool) -> A + Send,
    work: impl FnOnce() -> B,
) -> (A, B) {
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        let running = scope.spawn(|| beside(&over));
        let done = {
            let _over = StopOnDrop(&over);
            work()
        };
        (running.join().unwrap_or_else(|panic| panic::resume_unwind(panic)), done)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_on_the_test_thread_stops_the_background_thread() {
        let until_over = |over: &AtomicBool| {
            while !over.load(Ordering::Relaxed) {
                thread::yield_now();
            }
        };
        assert_eq!(beside(until_over, || 7), ((), 7));
        panic::catch_unwind(|| beside(until_over, || panic!("as a failed test does"))).unwrap_err();
    }
}
