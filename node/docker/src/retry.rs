//! Retries with a constant delay.

use std::time::Duration;

use netnode_api::{client::ClientError, error::Code};
use tokio::time::sleep;

use crate::error::{CallError, Result};

const CREATE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Repeats `attempt` until it succeeds. `attempt` reports its own errors.
pub(crate) async fn until_ok<T, E, F>(delay: Duration, attempt: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, E>>,
{
    loop {
        if let Ok(value) = attempt().await {
            return value;
        }
        sleep(delay).await;
    }
}

/// Repeats `create` while another host is creating the same object, whose row has not arrived yet.
pub(crate) async fn while_exists<T, F>(max_retries: usize, create: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    for _ in 0..max_retries {
        match create().await {
            Err(CallError::Node(ClientError::Refused(why))) if why.code == Code::Exists => {}
            created => return created,
        }
        sleep(CREATE_RETRY_DELAY).await;
    }
    create().await
}
