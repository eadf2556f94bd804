//! Records which Kubernetes cluster netnode's state directory belongs to, and moves the state to a backup directory if
//! the node has joined a different Kubernetes cluster. `kubeadm reset` keeps the state directory, and a node must not
//! connect its new pods to its former cluster.

use std::{
    fs, io,
    path::Path,
    time::{Duration, SystemTime},
};

use netnode_kernel::Namespace;
use netnode_plan::host::links::HOST;
use serde::{Deserialize, Serialize};

use super::{api::ApiServer, directory::Entry, file_failure};
use crate::{
    Failure,
    dataplane::planning::store::Store,
    runtime::{
        state_dir::StateEntry,
        state_file::{Recovery, StateFile},
    },
};

/// The name prefix of the backup directories that hold the state from a former Kubernetes cluster.
const FORMER_PREFIX: &str = "former-cluster-";

/// Identifies the Kubernetes cluster that the state belongs to. The default value matches no cluster.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    uid: String,
    /// The Kubernetes cluster's CA certificate. If the pod has the same certificate, it is in the same cluster, so the
    /// daemon can start without asking the API server.
    ca: String,
}

pub(super) struct Origin<'a> {
    api: ApiServer,
    state_dir: &'a Path,
    file: StateFile,
}

impl<'a> Origin<'a> {
    pub(super) fn new(root: &Path, state_dir: &'a Path) -> Self {
        Self {
            api: ApiServer::new(root),
            state_dir,
            file: StateFile::new(state_dir, StateEntry::Kubernetes, Recovery::Rebuild),
        }
    }

    /// Whether to consult the API server before the daemon starts. That is necessary if the pod's certificate authority
    /// has changed. It is also done if no running pod needs the daemon, because the node may have been off.
    pub(super) fn needs_check(&self) -> bool {
        self.api.account_file("ca.crt").is_ok_and(|ca| {
            !self.load().is_ok_and(|stored| stored.ca == ca) || matches!(self.has_pods(), Ok(false))
        })
    }

    /// Whether the state, which belongs to the netnode cluster `cluster`, is from another Kubernetes cluster.
    pub(super) async fn is_foreign(&self, cluster: Option<&str>) -> Result<bool, Failure> {
        let current =
            Record { uid: self.api.cluster_uid().await?, ca: self.api.account_file("ca.crt")? };
        let (stored, is_recorded) =
            (self.load()?, self.state_dir.join(StateEntry::Kubernetes).exists());
        if is_recorded && stored.uid != current.uid {
            return Ok(true);
        }
        // Release 0.2.0 didn't record the Kubernetes cluster, so compare the netnode cluster's ID with the IDs that the
        // other nodes have published.
        if let Some(cluster) = cluster.filter(|_| !is_recorded) {
            let directory = self.api.directory().await?;
            let members: Vec<_> = directory.entries.values().filter_map(Entry::member).collect();
            if !members.is_empty() && members.iter().all(|it| it.cluster != cluster) {
                return Ok(!self.has_pods()?);
            }
        }
        if stored != current {
            self.save(&current)?;
        }
        Ok(false)
    }

    /// Moves the contents of the state directory into a backup subdirectory. The file that records their Kubernetes
    /// cluster is deleted last, so that the next pod detects and finishes an interrupted move.
    pub(super) fn set_aside(&self) -> Result<(), Failure> {
        self.save(&Record::default())?;
        let seconds = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let former = self.state_dir.join(format!("{FORMER_PREFIX}{seconds}"));
        let move_files = || -> io::Result<()> {
            fs::create_dir_all(&former)?;
            for entry in fs::read_dir(self.state_dir)? {
                let name = entry?.file_name();
                if name != StateEntry::Kubernetes.name()
                    && name != StateEntry::Turn.name()
                    && !name.to_string_lossy().starts_with(FORMER_PREFIX)
                {
                    fs::rename(self.state_dir.join(&name), former.join(&name))?;
                }
            }
            fs::remove_file(self.state_dir.join(StateEntry::Kubernetes))
        };
        move_files().map_err(file_failure("move the state to", &former))?;
        tracing::warn!(
            "this node has joined another Kubernetes cluster; its former state is in {}",
            former.display()
        );
        Ok(())
    }

    fn has_pods(&self) -> Result<bool, Failure> {
        let (locals, _) =
            Store::new(self.state_dir, Duration::ZERO).load().map_err(Failure::new)?;
        Ok(locals.values().any(|it| it.netns != HOST && Namespace::open(&it.netns).is_ok()))
    }

    fn load(&self) -> Result<Record, Failure> {
        self.file.load().map_err(Failure::new)
    }

    fn save(&self, record: &Record) -> Result<(), Failure> {
        self.file.save(record).map_err(Failure::new)
    }
}
