//! Checks whether network policies can be enforced for an endpoint.
//!
//! Only a new endpoint is refused, so its container doesn't start. Refusing the rules of a running container
//! would leave it open, so those rules are always stored, and `doctor` reports any obstacle.

use std::time::Duration;

use netdb::Name;
use netnode_plan::{
    access::{Rule, Rules, Target},
    host::{links::HOST, planner::Local},
    records::{Feature, NetworkRecord},
};
use tokio::{task::spawn_blocking, time::timeout};

use super::{AttachError, Endpoints};
use crate::{
    features::{self, Unsupported},
    kernel::{bridge_tracking, has_conntrack_labels},
};

/// How long a starting container waits for its rules. Docker abandons a request after 30 s.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Why rules can't be enforced.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unenforceable {
    #[error(
        "network {0} does not support policies; use an overlay that is neither routed nor the ingress network"
    )]
    Network(Name),
    #[error(
        "policies apply only to containers; use the host's firewall to restrict the host's own endpoint"
    )]
    Host,
    #[error(
        "this host's kernel cannot enforce ingress rules, because it cannot track connections on a bridge; run \
         `modprobe nf_conntrack_bridge` (Linux 5.3 or later), and restart netnode"
    )]
    Kernel,
    #[error(
        "domain rules allow nothing on this host, because its kernel lacks CONFIG_NF_CONNTRACK_LABELS; use a \
         kernel with that option, or replace the domains with address blocks"
    )]
    Domains,
    #[error(
        "failed to install the container's policy rules: {0}; run `netdbctl doctor`, and start the container again"
    )]
    NotInstalled(String),
    #[error(transparent)]
    OldHosts(#[from] Unsupported),
}

impl Unenforceable {
    /// Checks that a network is of a kind that supports rules.
    pub(crate) fn check_network(record: &NetworkRecord) -> Result<(), Self> {
        if record.supports_policies() { Ok(()) } else { Err(Self::Network(record.name.clone())) }
    }

    /// Checks that the kernel can enforce these egress rules.
    pub(crate) async fn check_egress(rules: Option<Rules<Target>>) -> Result<(), Self> {
        let has_domains = rules.is_some_and(|rules| rules.valid.iter().any(Rule::is_domain));
        let is_supported =
            !has_domains || spawn_blocking(has_conntrack_labels).await.is_ok_and(|it| it);
        if is_supported { Ok(()) } else { Err(Self::Domains) }
    }
}

impl Endpoints {
    /// Refuses a new endpoint whose rules would not be enforced.
    pub(super) async fn admit_policy(&self, local: &Local) -> Result<(), AttachError> {
        self.check_policy(local).await?;
        if local.policy.has_rules() {
            let supported = features::require_of_running(&self.db, Feature::Policies).await?;
            supported.map_err(Unenforceable::from)?;
        }
        Ok(())
    }

    /// Waits until the kernel has the rules of a restricted endpoint. Docker creates a container's gateway
    /// interface itself, so only an error keeps the container from starting without its rules.
    pub(super) async fn confirm_enforcement(&self, local: &Local) -> Result<(), Unenforceable> {
        let workload = local.workload(&self.networks.catalog());
        if !workload.is_pending && workload.ingress.is_none() && workload.egress.is_none() {
            return Ok(());
        }
        let mut snapshots = self.planning.watch();
        let installed = snapshots.wait_for(|it| it.settled && it.filter_error.is_none());
        if timeout(INSTALL_TIMEOUT, installed).await.is_ok_and(|it| it.is_ok()) {
            return Ok(());
        }
        let why = self.planning.snapshot().filter_error.clone();
        Err(Unenforceable::NotInstalled(why.unwrap_or_else(|| "the update timed out".into())))
    }

    /// Checks that this host can enforce the rules that apply to an endpoint.
    pub(crate) async fn check_policy(&self, local: &Local) -> Result<(), Unenforceable> {
        let (catalog, has_rules) = (self.networks.catalog(), local.policy.has_rules());
        if local.netns == HOST && !local.handed_over {
            return if has_rules { Err(Unenforceable::Host) } else { Ok(()) };
        }
        if let Some(listed) = catalog.get(local.network).filter(|_| has_rules) {
            Unenforceable::check_network(&listed.record)?;
        }
        let workload = local.workload(&catalog);
        if workload.ingress.is_some() {
            self.check_ingress_support().await?;
        }
        Unenforceable::check_egress(workload.egress).await
    }

    /// Checks that the kernel can enforce ingress rules. A daemon without privileges has no containers to protect.
    pub(crate) async fn check_ingress_support(&self) -> Result<(), Unenforceable> {
        let is_supported = self.planning.check_kernel().is_err()
            || spawn_blocking(bridge_tracking).await.is_ok_and(|it| it.is_some());
        if is_supported { Ok(()) } else { Err(Unenforceable::Kernel) }
    }
}
