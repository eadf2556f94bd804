//! Polls for a condition, with a deadline. Tests never wait for a fixed time.

use std::{env, thread, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use tokio::time::{Instant, sleep, timeout_at};

/// The default timeout. The value is generous, because load on the machine must not fail a test, and only a
/// failing test waits this long.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval between two checks of a condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The variable that `tests/vm/run` sets in its emulated machine.
const EMULATED_ENV: &str = "NETDB_EMULATED";

/// The timeout for waits and for requests to a daemon. It is longer on an emulated machine, where a container engine
/// takes minutes to start, as does netnode's first start, which makes the kernel run `modprobe` 150 times.
pub(crate) fn default_timeout() -> Duration {
    if env::var_os(EMULATED_ENV).is_some() { WAIT_TIMEOUT * 10 } else { WAIT_TIMEOUT }
}

/// Waits until `probe` succeeds; its last error explains a timeout.
pub async fn until<T>(what: &str, probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    until_in(default_timeout(), what, probe).await
}

/// Like [`until`], with a custom timeout.
pub async fn until_in<T>(
    limit: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let deadline = Instant::now() + limit;
    let mut last: Option<anyhow::Error> = None;
    loop {
        let began = Instant::now();
        match timeout_at(deadline, probe()).await {
            Ok(Ok(reached)) => return Ok(reached),
            Ok(Err(not_yet)) => last = Some(not_yet),
            Err(_) => {
                let earlier = last.unwrap_or_else(|| anyhow::anyhow!("no answer"));
                let running = began.elapsed();
                last = Some(
                    earlier.context(format!("the last attempt was cancelled after {running:.1?}")),
                );
            }
        }
        if Instant::now() >= deadline {
            let why = last.unwrap_or_else(|| anyhow::anyhow!("never looked"));
            return Err(why).with_context(|| format!("waited {limit:?} in vain until {what}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Blocks until a state is reached, checking it after each `pause`.
pub fn poll(
    limit: Duration,
    pause: Duration,
    what: &str,
    mut reached: impl FnMut() -> bool,
) -> Result<()> {
    let deadline = Instant::now() + limit;
    while !reached() {
        ensure!(Instant::now() < deadline, "waited {limit:?} in vain until {what}");
        thread::sleep(pause);
    }
    Ok(())
}

/// Waits for a future, no longer than [`until`] does.
pub async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> Result<T> {
    within(default_timeout(), what, future).await
}

/// Like [`in_time`], with a custom timeout.
pub(crate) async fn within<T>(
    limit: Duration,
    what: &str,
    future: impl Future<Output = T>,
) -> Result<T> {
    match tokio::time::timeout(limit, future).await {
        Ok(value) => Ok(value),
        Err(_) => bail!("waited {limit:?} in vain until {what}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_timed_out_wait_reports_its_description_and_the_last_error() {
        let mut looks = 0;
        let reached = until("there were three looks", async || {
            looks += 1;
            anyhow::ensure!(looks == 3, "{looks} looks");
            Ok(looks)
        });
        assert_eq!(reached.await.unwrap(), 3);
        let never = until_in(Duration::from_millis(20), "pigs fly", async || {
            anyhow::ensure!(looks == 0, "no wings");
            Ok(())
        });
        let error = format!("{:#}", never.await.unwrap_err());
        assert!(error.contains("until pigs fly") && error.contains("no wings"), "{error}");
    }
}
