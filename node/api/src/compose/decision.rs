//! The record of a `promote` or `allow-copies`.

use serde::{Deserialize, Serialize};

use super::{Choice, HostRow, Instance, InstanceKind, OnHost, Projects};

/// The last command that a host has run for a service. Only a command writes this row. A host that was restored from a
/// backup can replace its [`Instance`] with an outdated one, but can't undo a command that it doesn't know of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Decision {
    kind: InstanceKind,
    project: String,
    service: String,
    rank: i64,
    choice: Choice,
}

impl From<&Instance> for Decision {
    fn from(of: &Instance) -> Self {
        let (kind, project, service) = of.key();
        Self { kind, project, service, rank: of.rank, choice: of.choice }
    }
}

impl HostRow for Decision {
    const TABLE: &str = "service-decisions";

    fn subject(&self) -> String {
        let suffix = if self.kind == InstanceKind::Label { ":label" } else { "" };
        format!("{}/{}{suffix}", self.project, self.service)
    }
}

impl Projects {
    /// Applies each command again to an instance that has lost it.
    pub fn restore_decisions(&mut self, decisions: &[OnHost<Decision>]) {
        for OnHost { host_id, record: decision, .. } in decisions {
            let Decision { kind, project, service, rank, choice } = decision;
            let all = self.instances.iter_mut().chain(&mut self.label_uses);
            let mut own = all.filter(|it| it.host_id == *host_id).map(|it| &mut it.record);
            let found =
                own.find(|it| (it.kind, &it.project, &it.service) == (*kind, project, service));
            let Some(instance) = found else { continue };
            if *rank < 0 && *rank < instance.rank {
                (instance.rank, instance.original) = (*rank, None);
            }
            if instance.choice.at_us < choice.at_us {
                instance.choice = *choice;
            }
        }
    }
}
