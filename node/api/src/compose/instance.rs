//! The record that a host has run a service with data, or a service with the label `netnode.service`.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Choice, HostRow, shell_word};

/// The record that a host has run a service which must have a single holder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Instance {
    /// The kind of thing that is held.
    pub kind: InstanceKind,
    /// The name of the Compose project. It is empty for a container outside Compose.
    pub project: String,
    /// If the project belongs to its host, its name in the cluster.
    pub host_project: Option<String>,
    /// The name of the service in the Compose file. Outside Compose, and for the kind `label`, it is the value of the
    /// label `netnode.service`, or else the container's name.
    pub service: String,
    /// The name of the netnode service, if the container has one.
    pub service_name: Option<String>,
    /// The published ports and the proxy rules through which all hosts reach the container, if its project belongs to its
    /// host. The same service of another host competes for them.
    pub entrances: BTreeSet<String>,
    /// The IDs of the cluster networks of the container and of its project.
    pub networks: BTreeSet<String>,
    /// The names of the container's networks. They outlast a network that Compose removes and creates again.
    pub network_names: BTreeSet<String>,
    /// The instance with the lowest rank has the service's names. `promote` sets a negative rank.
    pub rank: i64,
    /// How the record came about.
    pub origin: InstanceOrigin,
    /// The last `promote` or `allow-copies` that the host knows of.
    pub choice: Choice,
    /// Whether another host has a copy. If so, the record outlasts the container.
    pub has_copy: bool,
    /// For a copy, the host ID and rank of the instance that has the names.
    pub original: Option<(String, i64)>,
    /// Whether the data outlasts the container. If so, the holder's record does too.
    pub is_lasting: bool,
    /// The named volumes, unless some lasting data is elsewhere or unknown. The data is gone when they are.
    pub volumes: Option<BTreeSet<String>>,
    /// Whether the record has outlasted the container.
    pub is_removed: bool,
    /// When the container was removed, in microseconds since the Unix epoch, or 0.
    pub removed_us: i64,
    /// The container names, host names and aliases of the containers, in lower case, if they are known.
    pub names: Option<BTreeSet<String>>,
}

/// The kind of thing that an [`Instance`] holds.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum InstanceKind {
    /// A service with data, which belongs to one host.
    #[default]
    Data,
    /// A value of the label `netnode.service`, which belongs to one project.
    Label,
}

/// How an [`Instance`] came about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum InstanceOrigin {
    /// Release 0.5.0 or earlier has ranked the instance.
    #[default]
    EarlierRelease,
    /// The service had run before the upgrade, when it could answer on several hosts.
    Upgrade,
    /// The service's first container is starting.
    Starting,
    /// The service has started, or a command has reserved it.
    Start,
}

/// Identifies an [`Instance`] on its host.
pub type InstanceKey = (InstanceKind, String, String);

impl HostRow for Instance {
    const TABLE: &str = "compose-volumes";

    fn subject(&self) -> String {
        format!("{}/{}", self.project, self.service)
    }

    fn table(&self) -> &'static str {
        match self.kind {
            InstanceKind::Data => Self::TABLE,
            InstanceKind::Label => Self::LABEL_TABLE,
        }
    }
}

impl Instance {
    /// The table of the kind [`InstanceKind::Label`].
    pub const LABEL_TABLE: &str = "service-labels";

    /// The instance's key on its host.
    pub fn key(&self) -> InstanceKey {
        (self.kind, self.project.clone(), self.service.clone())
    }

    /// The project's name in the cluster.
    pub fn cluster_project(&self) -> &str {
        self.host_project.as_deref().unwrap_or(&self.project)
    }

    /// Whether the instance is a backend of the netnode service with this name, unless it is a copy.
    pub fn serves(&self, name: &str) -> bool {
        match &self.service_name {
            Some(own) => own == name,
            None => name == format!("{}_{}", self.project, self.service),
        }
    }

    /// Whether both instances hold the same thing, on any networks.
    pub fn is_same_service(&self, other: &Self) -> bool {
        let is_same_project = self.cluster_project() == other.cluster_project()
            || (self.project == other.project && !self.entrances.is_disjoint(&other.entrances));
        self.kind == other.kind
            && match self.kind {
                InstanceKind::Label => self.service == other.service,
                InstanceKind::Data => {
                    (self.service == other.service && is_same_project)
                        || (self.service_name.is_some() && self.service_name == other.service_name)
                }
            }
    }

    /// Whether a client could reach both instances by the same name.
    pub fn competes_with(&self, other: &Self) -> bool {
        self.is_same_service(other) && !self.networks.is_disjoint(&other.networks)
    }

    /// Whether both instances would compete once they use the same networks of their names.
    pub fn competes_by_name_with(&self, other: &Self) -> bool {
        self.is_same_service(other) && !self.network_names.is_disjoint(&other.network_names)
    }

    /// Whether each instance has a name that the other lacks, as the members of a database cluster do.
    pub fn has_other_names_than(&self, other: &Self) -> bool {
        let both = self.names.as_ref().zip(other.names.as_ref());
        both.is_some_and(|(own, other)| !own.is_subset(other) && !other.is_subset(own))
    }

    /// Whether `promote` has set the rank.
    pub fn is_promoted(&self) -> bool {
        self.rank < 0
    }

    /// Whether the service ran on its host before the rule applied there.
    pub fn predates_rule(&self) -> bool {
        matches!(self.origin, InstanceOrigin::EarlierRelease | InstanceOrigin::Upgrade)
    }

    /// Whether the host has a container of the service, or its data.
    pub fn is_present(&self) -> bool {
        self.is_lasting || !self.is_removed
    }

    /// The service, for a message.
    pub fn shown_service(&self) -> String {
        match (self.kind, &*self.project) {
            (InstanceKind::Label, _) => format!("service {}", self.service),
            (InstanceKind::Data, "") if self.serves(&self.service) => {
                format!("service {}", self.service)
            }
            (InstanceKind::Data, "") => format!("container {}", self.service),
            (InstanceKind::Data, project) => {
                format!("service {} of project {project}", self.service)
            }
        }
    }

    /// The command line of `promote` or `allow-copies` for this instance.
    pub fn command(&self, verb: &str) -> String {
        let service = shell_word(&self.service);
        match &*self.project {
            "" => format!("netdbctl compose {verb} --container {service}"),
            project => format!("netdbctl compose -p {} {verb} {service}", shell_word(project)),
        }
    }
}
