//! Tests of the supervisor. `node/tests/daemon/supervision.rs` tests the real process.

use tokio::sync::mpsc;

use super::*;

fn is_reported(name: &str) -> bool {
    recent_panics().iter().any(|message| message.starts_with(name))
}

#[tokio::test(start_paused = true)]
async fn a_panicked_task_is_restarted_with_backoff_and_keeps_its_state() {
    let (sender, mut starts) = mpsc::channel(8);
    let task = restartable("the flaky task", (0, sender), |(runs, sender)| {
        Box::pin(async move {
            *runs += 1;
            sender.send(Instant::now()).await.unwrap();
            if *runs == 4 {
                sleep(RECOVERY_TIME).await;
            }
            assert!(*runs == 5, "run {runs} fails");
        })
    });
    task.await.unwrap();
    let starts: Vec<_> = std::iter::from_fn(|| starts.try_recv().ok()).collect();
    let delays: Vec<_> = starts.windows(2).map(|pair| pair[1] - pair[0]).collect();
    let first = MIN_RESTART_DELAY;
    assert_eq!(delays, [first, first * 2, first * 4, RECOVERY_TIME + first]);

    assert!(is_reported("the flaky task failed with an internal error: run 4 fails"));
    sleep(RECOVERY_TIME).await;
    assert!(!is_reported("the flaky task"));
}

#[tokio::test(start_paused = true)]
async fn an_essential_task_that_returns_stops_the_daemon() {
    essential("the short task", async {});
    sleep(UNWIND_TIME / 2).await;
    assert!(failure_so_far().is_some(), "a stop signal at this time must not hide the failure");
    assert_eq!(fatal_failure().await, "the short task stopped unexpectedly");
}

#[tokio::test(start_paused = true)]
async fn the_fatal_error_names_the_panic_rather_than_the_task_exit_that_it_causes() {
    let (sender, mut receiver) = mpsc::channel::<()>(1);
    essential("the consumer", async move { receiver.recv().await });
    essential("the producer", async move {
        // Simulate a panic that closes the channel first, so that the consumer returns while the producer is still
        // unwinding.
        drop(sender);
        sleep(Duration::from_millis(100)).await;
        panic!("a bug");
    });
    assert_eq!(fatal_failure().await, "the producer failed with an internal error: a bug");
}
