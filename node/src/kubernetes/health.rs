//! Reports whether this node's pod network works (the *verdict*) to Kubernetes and to the CNI plugin, and reports
//! lesser problems to `doctor`. Only faults of this node count, so a host that is off never affects another node.

use std::{path::Path, time::Duration};

use data_encoding::HEXLOWER;
use netnode_api::{
    client::{Client, ClientError},
    doctor::PluginWarnings,
    error::Code,
    evict::ExportAuthority,
    files::{self, Fsync},
    start_failure::network_fault_file,
};
use netnode_kernel::has_nat_chain;
use tokio::time::Instant;

use super::{
    api::ApiServer, cni, daemon_failure, directory::Entry, explain, file_failure, node_object,
    options::Options, schedule::Schedule,
};
use crate::{Failure, runtime::state_file::remove_file};

/// How long a fault must last before it affects the node. An unready node loses its Services' traffic, and later its pods.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
const FLANNEL_CHAIN: &str = "FLANNEL-POSTRTG";

pub(super) struct Health<'a> {
    options: &'a Options,
    client: &'a Client,
    api: ApiServer,
    failing_since: Option<Instant>,
    /// Limits how often an unchanged health report is sent. The report consists of the pod network's fault, if any, and
    /// whether the node has Flannel's rules.
    report: Schedule<(Option<String>, bool)>,
    /// The exported authority key. It is cached because each export is slow and is recorded as an event.
    authority: Option<String>,
}

impl<'a> Health<'a> {
    pub(super) fn new(options: &'a Options, client: &'a Client) -> Self {
        let (api, report) = (ApiServer::new(&options.root), Schedule::default());
        Self { options, client, api, failing_since: None, report, authority: None }
    }

    /// Fails if a fault on this node keeps its pods from reaching other pods.
    pub(super) async fn check(&self) -> Result<(), Failure> {
        cni::check_precedence(&self.options.root)?;
        let outages = match self.client.outages(&self.options.pod_network).await {
            // During an upgrade, the daemon can be older than this pod.
            Err(ClientError::Refused(problem)) if problem.code == Code::NotFound => Vec::new(),
            outages => outages.map_err(daemon_failure)?,
        };
        outages.first().map_or(Ok(()), |it| Err(Failure::new(it.told())))
    }

    /// Publishes the result of the health check. A fault is published only after it has outlasted the grace period,
    /// unless it `is_lasting`. `cluster` is the netnode cluster's ID.
    pub(super) async fn publish(
        &mut self,
        verdict: Option<String>,
        is_lasting: bool,
        cluster: &str,
    ) {
        self.failing_since =
            verdict.as_ref().map(|_| self.failing_since.unwrap_or_else(Instant::now));
        let state = (verdict, has_nat_chain(FLANNEL_CHAIN));
        if self.failing_since.is_some_and(|since| !is_lasting && since.elapsed() < GRACE_PERIOD)
            || !self.report.is_due(&state)
        {
            return;
        }
        let reported = self.report(state.0.as_deref(), state.1, cluster).await;
        self.report.record(state, reported.is_ok());
        if let Err(failure) = reported {
            tracing::warn!(
                "failed to report this node's state to Kubernetes: {}",
                explain(&failure)
            );
        }
    }

    async fn report(
        &mut self,
        fault: Option<&str>,
        has_flannel: bool,
        cluster: &str,
    ) -> Result<(), Failure> {
        write_fault(&network_fault_file(self.client.socket()), fault)?;
        let name = self.options.node_name.as_str();
        let node = self.api.node(name).await?;
        let updated = node_object::update(&self.api, (name, &node), cluster, fault).await;
        let flannel = has_flannel.then(|| {
            format!(
                "the iptables chain {FLANNEL_CHAIN} hides the addresses of clients from pods. Reboot the node, or run \
                 `iptables-save -t nat | grep -v FLANNEL | iptables-restore` there"
            )
        });
        let subnets = node_object::check_subnets(&node, self.options).err().map(|it| explain(&it));
        let warnings = PluginWarnings {
            source: "Kubernetes".into(),
            messages: subnets.into_iter().chain(flannel).collect(),
        };
        self.client.set_warnings(&warnings).await.map_err(daemon_failure)?;
        updated.and(self.store_authority(cluster).await)
    }

    /// Copies the authority key to Kubernetes, so that it survives a reinstallation of this node.
    async fn store_authority(&mut self, cluster: &str) -> Result<(), Failure> {
        if !self.client.authority().await.map_err(daemon_failure)?.here {
            return Ok(());
        }
        // The founder of a former cluster must not overwrite the key of the current cluster.
        let directory = self.api.directory().await?;
        let own = directory.entries.get(&self.options.node_name).and_then(Entry::member);
        if own.is_none_or(|own| own.cluster != cluster) {
            return Ok(());
        }
        if self.authority.is_none() {
            let mut random = [0; 16];
            getrandom::fill(&mut random).map_err(Failure::new)?;
            let request = ExportAuthority { passphrase: HEXLOWER.encode(&random) };
            let exported = self.client.export_authority(&request).await.map_err(daemon_failure)?;
            self.authority =
                Some(format!("{}\n\n{}\n", exported.text.trim_end(), request.passphrase));
        }
        self.api.store_authority(self.authority.as_deref().unwrap_or_default()).await
    }
}

/// Writes or removes a file that describes a fault to the CNI plugin or to the daemon.
pub(super) fn write_fault(path: &Path, fault: Option<&str>) -> Result<(), Failure> {
    let written = match fault {
        Some(fault) => files::replace(path, fault.as_bytes(), Fsync::FileAndDirectory),
        None => remove_file(path),
    };
    written.map_err(file_failure("update", path))
}
