//! Remembers which sandboxes have looked up a name that stays with another project's data. Only such a lookup shows
//! that the name matters to a sandbox outside the projects.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use netnode_runtime::lock;
use tokio::time::Instant;

/// The maximum number of recorded pairs of name and sandbox. At the limit, the oldest pair is dropped.
const MAX_ASKERS: usize = 256;
/// How long a lookup counts once its sandbox is gone. A proxy may exit because the name has no address.
const EXITED_TIMEOUT: Duration = Duration::from_mins(2);

/// The time of each sandbox's latest lookup of each name.
#[derive(Debug, Default)]
pub(super) struct Askers(Mutex<BTreeMap<Asker, Instant>>);

/// A sandbox that has looked up a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Asker {
    pub(super) network: String,
    pub(super) name: String,
    /// The path of the network namespace.
    pub(super) sandbox: String,
    /// The name of the container, if it is a Docker container.
    pub(super) container: Option<String>,
}

impl Askers {
    pub(super) fn record(
        &self,
        (network, name): (&str, &str),
        sandbox: &str,
        container: Option<&str>,
    ) {
        let [network, name, sandbox] = [network, name, sandbox].map(str::to_owned);
        let mut all = lock(&self.0);
        let container = container.map(str::to_owned);
        all.insert(Asker { network, name, sandbox, container }, Instant::now());
        if all.len() > MAX_ASKERS
            && let Some(oldest) = all.iter().min_by_key(|(_, at)| **at).map(|it| it.0.clone())
        {
            all.remove(&oldest);
        }
    }

    /// Lists the lookups that still count. `exists` takes the path of a sandbox.
    pub(super) fn list(&self, exists: impl Fn(&str) -> bool) -> Vec<Asker> {
        let mut all = lock(&self.0);
        all.retain(|it, at| exists(&it.sandbox) || at.elapsed() < EXITED_TIMEOUT);
        all.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lookups_are_bounded_and_expire_after_their_sandbox_is_gone() {
        let askers = Askers::default();
        for number in 0..=MAX_ASKERS {
            askers.record(("shared", "db"), &number.to_string(), None);
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        let all = askers.list(|_| false);
        assert!(all.len() == MAX_ASKERS && all.iter().all(|it| it.sandbox != "0"));
        tokio::time::advance(EXITED_TIMEOUT).await;
        assert_eq!(askers.list(|it| it == "7").len(), 1);
    }
}
