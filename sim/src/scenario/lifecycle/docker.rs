//! A model of Docker and Compose, with two projects that each have one network and one service. Only the service of
//! `shop` has a volume, which stays empty. A placement can give a host another service instead, which has no volume.

use std::collections::BTreeMap;

use netnode_lifecycle::{
    docker::{self, COMPOSE_PROJECT, EngineNetwork, Ipam, IpamConfig, Spec},
    ids::DockerId,
    service_names::Activity,
    stored::Role,
};
use netnode_plan::records::NetworkId;

use super::{
    daemon::parse,
    lab::{Done, Halt, Lab, refused},
};
use crate::broken::Outcome;

pub(super) const DRIVER: &str = "netnode";
pub(super) const SERVICE: &str = "db";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Project {
    /// The file gives the network netnode's driver.
    Blog,
    /// The file is unedited, and is used with `netdbctl compose`.
    Shop,
}

impl Project {
    pub(super) const ALL: [Self; 2] = [Self::Blog, Self::Shop];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Blog => "blog",
            Self::Shop => "shop",
        }
    }

    pub(super) fn network(self) -> String {
        format!("{}_default", self.name())
    }
}

/// The subnet in a host's file of the project `blog`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Subnet {
    #[default]
    Allocated,
    Fixed(u8),
}

impl Subnet {
    pub(super) fn text(self) -> Option<String> {
        let Self::Fixed(number) = self else { return None };
        Some(format!("172.30.{number}.0/24"))
    }
}

#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) has_db: bool,
    pub(super) network: DockerId,
    pub(super) network_name: String,
    pub(super) activity: Activity,
    /// Whether the container was running when the host was switched off.
    restarts: bool,
    /// The cluster network on which it was running then.
    pub(super) restarts_on: Option<NetworkId>,
    /// The cluster network on which the container runs.
    pub(super) endpoint: Option<NetworkId>,
}

impl Container {
    fn is_running(&self) -> bool {
        self.activity == Activity::Running
    }

    fn stop(&mut self) {
        if self.is_running() {
            self.activity = Activity::Stopped;
        }
        self.endpoint = None;
    }
}

#[derive(Debug)]
pub(super) struct Docker {
    pub(super) networks: Vec<EngineNetwork>,
    pub(super) containers: BTreeMap<Project, Container>,
    pub(super) subnet: Subnet,
    /// Whether the override file of `netdbctl compose place` takes the database off this host.
    pub(super) omits_db: bool,
}

impl Default for Docker {
    fn default() -> Self {
        let spec = Spec { name: "none".into(), enable_v4: Some(true), ..Spec::default() };
        let none = EngineNetwork { id: "none".into(), spec, ..EngineNetwork::default() };
        Self {
            networks: vec![none],
            containers: BTreeMap::new(),
            subnet: Subnet::Allocated,
            omits_db: false,
        }
    }
}

impl Docker {
    pub(super) fn network(&self, id: &DockerId) -> Option<&EngineNetwork> {
        self.networks.iter().find(|it| it.id == *id)
    }

    pub(super) fn network_of(&self, project: Project) -> Option<&EngineNetwork> {
        self.networks.iter().find(|it| it.spec.name == project.network())
    }

    pub(super) fn has_no_cluster_network(&self) -> bool {
        self.networks.iter().all(|it| it.driver != DRIVER)
    }

    pub(super) fn has_endpoint_on(&self, network: NetworkId) -> bool {
        self.containers.values().any(|it| it.endpoint == Some(network))
    }

    pub(super) fn is_running(&self, project: Project) -> bool {
        self.containers.get(&project).is_some_and(Container::is_running)
    }

    pub(super) fn runs_db(&self) -> bool {
        self.containers.get(&Project::Shop).is_some_and(|it| it.is_running() && it.has_db)
    }

    pub(super) fn list_containers(&self) -> Vec<docker::Container> {
        let describe = |(project, it): (&Project, &Container)| docker::Container {
            project: Some(project.name().into()),
            is_running: it.is_running(),
            networks: [it.network.to_string(), it.network_name.clone()].into(),
        };
        self.containers.iter().map(describe).collect()
    }

    pub(super) fn stop(&mut self, project: Project) {
        if let Some(it) = self.containers.get_mut(&project) {
            (it.restarts, it.restarts_on) = (false, None);
            it.stop();
        }
    }

    pub(super) fn power_off(&mut self) {
        for it in self.containers.values_mut() {
            (it.restarts, it.restarts_on) = (it.is_running(), it.endpoint);
            it.stop();
        }
    }
}

impl Lab<'_> {
    pub(super) fn docker_create(&mut self, host: usize, spec: Spec, role: Role) -> Done<DockerId> {
        let id = DockerId::from(&*format!("d{}", self.next_number()));
        let is_bridge = spec.ipam.driver.is_empty();
        if !is_bridge {
            self.plugin_create(host, &id, &spec, role)?;
        }
        let driver = if is_bridge { "bridge" } else { DRIVER }.into();
        let network = EngineNetwork { id: id.clone(), driver, spec, ..EngineNetwork::default() };
        self.hosts[host].docker.networks.push(network);
        Ok(id)
    }

    pub(super) fn docker_remove(&mut self, host: usize, id: &DockerId) -> Done {
        if self.hosts[host]
            .docker
            .containers
            .values()
            .any(|it| it.is_running() && it.network == *id)
        {
            return refused("the network has active endpoints");
        }
        let deleted = self.plugin_delete(host, id);
        // Whether Docker keeps the network after a failed request depends on its version.
        if deleted.is_ok()
            || (matches!(deleted, Err(Halt::Killed)) && self.world.draws.index(2) == 0)
        {
            self.hosts[host].docker.networks.retain(|it| it.id != *id);
        }
        deleted
    }

    /// `docker compose up -d --force-recreate`.
    pub(super) fn compose_up(&mut self, host: usize, project: Project) -> Done {
        let network = if let Some(found) = self.hosts[host].docker.network_of(project) {
            found.id.clone()
        } else {
            let ipam = match (project, self.hosts[host].docker.subnet.text()) {
                (Project::Shop, _) => Ipam::default(),
                (Project::Blog, None) => Ipam { driver: "null".into(), ..Ipam::default() },
                (Project::Blog, Some(subnet)) => {
                    let config = vec![IpamConfig { subnet, ..IpamConfig::default() }];
                    Ipam { driver: DRIVER.into(), config, ..Ipam::default() }
                }
            };
            let labels = [(COMPOSE_PROJECT.into(), project.name().into())].into();
            let spec = Spec { name: project.network(), labels, ipam, ..Spec::default() };
            self.docker_create(host, spec, Role::Own)?
        };
        let container = Container {
            has_db: project == Project::Shop && !self.hosts[host].docker.omits_db,
            network,
            network_name: project.network(),
            activity: Activity::New,
            restarts: false,
            restarts_on: None,
            endpoint: None,
        };
        self.hosts[host].docker.containers.insert(project, container);
        self.start_container(host, project)
    }

    fn start_container(&mut self, host: usize, project: Project) -> Done {
        let docker = &self.hosts[host].docker;
        let network = docker.containers.get(&project).and_then(|it| docker.network(&it.network));
        let Some(EngineNetwork { id, driver, .. }) = network.cloned() else {
            return refused("the container's network is gone");
        };
        let endpoint =
            if driver == DRIVER { Some(parse(&self.plugin_attach(host, &id)?)?) } else { None };
        if let Some(network) = endpoint {
            self.join(host, project, network)?;
        }
        if let Some(it) = self.hosts[host].docker.containers.get_mut(&project) {
            it.activity = Activity::Running;
        }
        if endpoint.is_some() && project == Project::Shop && self.hosts[host].docker.runs_db() {
            self.history.started(host);
        }
        self.publish_endpoints(host)?;
        self.advertise_uses(host)?;
        Ok(self.check_host(host)?)
    }

    /// The endpoint exists while the plugin decides on a new container. A restart is not checked.
    fn join(&mut self, host: usize, project: Project, network: NetworkId) -> Done {
        let Some(it) = self.hosts[host].docker.containers.get_mut(&project) else { return Ok(()) };
        it.endpoint = Some(network);
        self.history.removals.attached(host, network, self.world.now());
        if !it.has_db || it.activity != Activity::New {
            return Ok(());
        }
        self.publish_endpoints(host)?;
        self.admit_database(host).inspect_err(|_| self.hosts[host].docker.stop(project))
    }

    pub(super) fn restart_containers(&mut self, host: usize) -> Outcome {
        for project in Project::ALL {
            if self.hosts[host].docker.containers.get(&project).is_some_and(|it| it.restarts) {
                self.operate(host, |lab| lab.start_container(host, project))?;
            }
        }
        Ok(())
    }

    pub(super) fn compose_down(&mut self, host: usize, project: Project) -> Done {
        self.hosts[host].docker.containers.remove(&project);
        self.publish_endpoints(host)?;
        let network = self.hosts[host].docker.network_of(project).map(|it| it.id.clone());
        network.map_or(Ok(()), |id| self.docker_remove(host, &id))
    }

    /// `docker network prune`, which spares only the networks of running containers.
    pub(super) fn prune(&mut self, host: usize) -> Done {
        let docker = &self.hosts[host].docker;
        let unused = Project::ALL.into_iter().filter(|it| !docker.is_running(*it));
        let unused: Vec<_> =
            unused.filter_map(|it| Some(docker.network_of(it)?.id.clone())).collect();
        unused.iter().try_for_each(|id| self.docker_remove(host, id))
    }
}
