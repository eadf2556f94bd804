//! The hosts that a command connects to.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use netnode_api::{
    client::Client,
    compose::Projects,
    node::{Member, MemberState},
};

use super::{super::assignment::words, not_placed};
use crate::failure::Failure;

#[derive(Clone, Debug, Default)]
pub(super) struct Host {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) is_self: bool,
    /// The address outside the tunnel, or `None` if netnode doesn't run there.
    pub(super) address: Option<IpAddr>,
    pub(super) services: BTreeSet<String>,
    /// The directory of its placement's override file.
    pub(super) directory: Option<PathBuf>,
    pub(super) is_placed: bool,
}

impl Host {
    /// Refuses a host whose override file netnode doesn't write.
    pub(super) fn check_file(&self) -> Option<String> {
        (self.is_placed && self.directory.is_none()).then(|| {
            format!(
                "host {} was placed with `--print`, so its copy of the project belongs to another tool. Deploy with that \
                 tool, or run `netdbctl compose place SERVICE...` there without `--print`",
                self.name
            )
        })
    }
}

/// The cluster as this host sees it.
pub(in crate::commands::compose) struct Cluster {
    pub(in crate::commands::compose) projects: Projects,
    members: Vec<Member>,
}

impl Cluster {
    pub(in crate::commands::compose) async fn read(client: &Client) -> Result<Self, Failure> {
        let (projects, members) = tokio::try_join!(client.projects(), client.members())?;
        Ok(Self { projects, members })
    }

    /// This host, followed by the other hosts on which `project` is placed.
    pub(super) fn hosts_of(&self, project: &str) -> Result<Vec<Host>, Failure> {
        let placed = self.projects.placements.iter().filter(|it| it.record.project == project);
        let placed: Vec<_> = placed.filter(|it| !it.is_lost).collect();
        if placed.is_empty() {
            return Err(not_placed(project));
        }
        let others = placed.iter().filter(|it| !it.is_self);
        let others = others.map(|it| self.host(project, &it.host_id, &it.host));
        Ok(self.own(project).into_iter().chain(others).collect())
    }

    /// The hosts on which any of `services` is placed, or any service if none is named. This host comes first.
    pub(super) fn running(&self, project: &str, services: &[String]) -> Result<Vec<Host>, Failure> {
        let mut hosts = self.hosts_of(project)?;
        let placed: BTreeSet<_> = hosts.iter().flat_map(|it| &it.services).collect();
        if let Some(name) = services.iter().find(|it| !placed.contains(it)) {
            return Err(Failure::NotFound(format!(
                "service {name} is not placed on any host. The placed services of project {project} are: {}",
                words(placed)
            )));
        }
        hosts.retain(|host| {
            host.services.iter().any(|it| services.is_empty() || services.contains(it))
        });
        Ok(hosts)
    }

    /// Whether `name` is this host's name or ID.
    pub(in crate::commands::compose) fn is_self(&self, name: &str) -> bool {
        self.find("", name).is_ok_and(|it| it.is_self)
    }

    pub(super) fn own(&self, project: &str) -> Option<Host> {
        let own = self.members.iter().find(|it| it.is_self)?;
        Some(self.host(project, &own.id, own.name.as_deref().unwrap_or(&own.id)))
    }

    /// The host with this name or ID. A running host is preferred to its predecessor.
    pub(super) fn find(&self, project: &str, name: &str) -> Result<Host, Failure> {
        let all = self.members.iter().filter(|it| it.state != MemberState::Left);
        let named = all.clone().filter(|it| it.id == name || it.name.as_deref() == Some(name));
        let mut found: Vec<_> = named
            .map(|it| self.host(project, &it.id, it.name.as_deref().unwrap_or(name)))
            .collect();
        if found.iter().any(|it| it.address.is_some()) {
            found.retain(|it| it.address.is_some());
        }
        match found.as_slice() {
            [host] => Ok(host.clone()),
            [] => Err(Failure::NotFound(format!(
                "the cluster has no host {name}. Its hosts are: {}",
                words(all.filter_map(|it| it.name.as_ref()))
            ))),
            _ => Err(Failure::Usage(format!(
                "several hosts have the name {name}. Use one of their IDs: {}",
                words(found.iter().map(|it| &it.id))
            ))),
        }
    }

    pub(super) fn host(&self, project: &str, id: &str, name: &str) -> Host {
        let member = self.members.iter().find(|it| it.id == id);
        let running =
            member.filter(|it| !matches!(it.state, MemberState::Failed | MemberState::Left));
        let running = running.filter(|it| it.shut_down_us.is_none());
        let mut placements = self.projects.placements.iter();
        let placement = placements
            .find(|it| it.host_id == id && it.record.project == project)
            .map(|it| &it.record);
        Host {
            id: id.to_owned(),
            name: name.to_owned(),
            is_self: member.is_some_and(|it| it.is_self),
            address: running.and_then(|it| it.address.parse().ok()).map(|it: SocketAddr| it.ip()),
            services: placement.map_or_default(|it| it.services.clone()),
            directory: placement.and_then(|it| Path::new(&it.file).parent()).map(Into::into),
            is_placed: placement.is_some(),
        }
    }
}

/// The name of the project that is placed in `directory` on this host, if there is exactly one.
pub(in crate::commands::compose) fn project_in<'a>(
    projects: &'a Projects,
    directory: &Path,
) -> Option<&'a str> {
    let own = projects.placements.iter().filter(|it| it.is_self).map(|it| &it.record);
    let mut here = own.filter(|it| Path::new(&it.file).parent() == Some(directory));
    here.next().filter(|_| here.next().is_none()).map(|it| it.project.as_str())
}
