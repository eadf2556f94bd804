//! An in-memory kernel, for tests of the code that drives the real one.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use netnode_kernel::{Changed, Failure, Kernel, KernelError};
use netnode_plan::{
    host::{
        firewall::{Edit, Expr, SeenFirewall},
        links::{Netns, Seen, SeenLink},
        policy,
        reconcile::{Action, Model},
    },
    records::{Family, LinkName},
};

/// Applies actions to a model of the host.
#[derive(Clone, Debug)]
pub(crate) struct Fake {
    /// The simulated kernel state.
    pub(crate) model: Model,
    /// Number of calls of `look`.
    pub(crate) looks: u32,
    /// The number of sandboxes that `look` has read.
    pub(crate) sandbox_reads: usize,
    /// The number of reads of the host's ruleset.
    pub(crate) host_ruleset_reads: u32,
    /// Simulates a kernel that lacks this nftables expression: any transaction that uses it is rejected.
    pub(crate) unsupported: Option<Expr>,
    /// The next notification about a change by another program.
    pub(crate) notification: Option<Changed>,
}

impl Default for Fake {
    fn default() -> Self {
        let mut model = Model::default();
        model.seen.insert(Netns::Host, [].into());
        Self {
            model,
            looks: 0,
            sandbox_reads: 0,
            host_ruleset_reads: 0,
            unsupported: None,
            notification: None,
        }
    }
}

impl Fake {
    fn is_unsupported(&self, action: &Action) -> bool {
        let (Action::Filter { edits, .. }, Some(expr)) = (action, &self.unsupported) else {
            return false;
        };
        edits.values().flatten().any(|edit| matches!(edit, Edit::SetRules(_, rules) if rules.iter().any(|it| it.contains(expr))))
    }
}

impl Kernel for Fake {
    fn look(&mut self, sandboxes: &BTreeSet<String>) -> Result<Seen, KernelError> {
        self.looks += 1;
        self.sandbox_reads += sandboxes.len();
        let mut seen = self.model.seen.clone();
        seen.retain(|at, _| !matches!(at, Netns::Sandbox(path) if !sandboxes.contains(path)));
        Ok(seen)
    }

    fn look_into(
        &mut self,
        sandbox: &str,
    ) -> Result<Option<BTreeMap<LinkName, SeenLink>>, KernelError> {
        Ok(self.model.seen.get(&Netns::Sandbox(sandbox.to_owned())).cloned())
    }

    fn firewall(&mut self, at: &Netns) -> Result<SeenFirewall, KernelError> {
        self.host_ruleset_reads += u32::from(*at == Netns::Host);
        Ok(self.model.firewalls.entry(at.clone()).or_default().clone())
    }

    fn policy(&mut self, _: &BTreeMap<LinkName, SeenLink>) -> Result<policy::Seen, KernelError> {
        Ok(self.model.policy.clone())
    }

    fn is_unchanged(&mut self, at: &Netns, generation: u32) -> bool {
        self.model.firewalls.get(at).is_some_and(|there| there.generation == generation)
    }

    fn forward(&mut self, _: &BTreeSet<Family>, _: &Seen) -> Result<(), KernelError> {
        Ok(())
    }

    async fn changed_by_others(&mut self) -> Changed {
        match self.notification.take() {
            Some(changed) => changed,
            None => std::future::pending().await,
        }
    }

    fn act(&mut self, actions: &[Action]) -> Vec<Failure> {
        let mut failures: Vec<Failure> = Vec::new();
        for action in actions {
            let blocked = failures.iter().any(|failure| failure.blocks(action));
            if blocked || self.is_unsupported(action) || self.model.apply(action).is_err() {
                let error = io::Error::other("refused");
                failures.push(Failure { action: action.clone(), error });
            }
        }
        failures
    }
}
