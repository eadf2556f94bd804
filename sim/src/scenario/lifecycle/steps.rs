//! The steps that users take, and a model of `netdbctl compose`.

use netnode_api::{
    compose::{PROJECT_LABEL, Participation, Placement},
    networks::{CreateNetwork, PODMAN_CLAIMS_TABLE, RemovalIntent},
};
use netnode_lifecycle::{
    cluster::KEPT_TABLE,
    docker::COMPOSE_PROJECT,
    mirroring::Undo,
    service_names::{self, Activity, Command, Target, Write},
};

use super::{
    daemon::parse,
    docker::{DRIVER, Project, SERVICE, Subnet},
    lab::{Done, Lab, Machine, refused},
    replica::host_id,
};
use crate::broken::Outcome;

pub(super) const RULES: [&str; 2] = ["any:5432", "any:80"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Up,
    Stop,
    Down,
    Prune,
    /// `down`, and a change of the Compose file.
    Edit(Subnet),
    Compose,
    /// `netdbctl compose place`, for the database or for another service.
    Place {
        has_db: bool,
    },
    Undo,
    /// `netdbctl compose undo --force`.
    ForceUndo,
    Promote,
    AllowCopies,
    PolicyAdd(&'static str),
    PolicyRm(&'static str),
    /// `netdbctl network keep`, or the same with `--off`.
    Keep(bool),
    /// `netdbctl network create` and `rm`.
    NetworkCreate,
    NetworkRm,
    /// `netdbctl endpoint attach` and `detach`.
    Attach,
    Detach,
    /// A change of the setting `host_access`.
    HostAccess(bool),
    /// Podman creates its own network for the cluster's.
    Podman,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) host: usize,
    pub(super) project: Project,
    pub(super) action: Action,
}

impl Step {
    pub(super) fn random(lab: &mut Lab<'_>, host: usize) -> Self {
        let takes_part = lab.replica(host).projects().own(Project::Shop.name()).is_some();
        let (Machine { docker, files, .. }, draws) = (&lab.hosts[host], &mut lab.world.draws);
        let (project, rule) = (Project::ALL[draws.index(2)], RULES[draws.index(RULES.len())]);
        let action = match (project, draws.index(26)) {
            // Usually leave or avoid the bridge, on which nothing happens that concerns netnode.
            (Project::Shop, 2..) if !takes_part && docker.network_of(project).is_some() => {
                Action::Down
            }
            (Project::Shop, 2..) if !takes_part => Action::Compose,
            (Project::Shop, 5) => Action::Compose,
            (Project::Shop, 6 | 7) if docker.is_running(project) => Action::Promote,
            (Project::Shop, 6) => Action::Undo,
            (Project::Shop, 7) => Action::ForceUndo,
            (Project::Shop, 8) => Action::AllowCopies,
            (Project::Shop, 9) => Action::Promote,
            (Project::Shop, 20 | 21) => Action::Place { has_db: draws.index(2) == 0 },
            (Project::Blog, 20) => Action::Keep(draws.index(2) == 0),
            (Project::Blog, 21) => Action::NetworkRm,
            (Project::Blog, 22) => Action::HostAccess(draws.index(2) == 0),
            (Project::Blog, 23) if files.outside_docker.is_some() => Action::Detach,
            (Project::Blog, 23) => Action::Attach,
            (Project::Blog, 24..) => Action::Edit(
                [Subnet::Allocated, Subnet::Fixed(1), Subnet::Fixed(2)][draws.index(3)],
            ),
            (Project::Shop, 22..) | (_, 0..=6) => Action::Up,
            (_, 7..=11) => Action::Down,
            (_, 12) => Action::Stop,
            (_, 13) => Action::Prune,
            (_, 14..=16) => Action::PolicyAdd(rule),
            _ => Action::PolicyRm(rule),
        };
        Self { host, project, action }
    }
}

impl Lab<'_> {
    /// Takes a step, and returns whether its command succeeded.
    pub(super) fn take(&mut self, step: Step) -> Outcome<bool> {
        let Step { host, project, action } = step;
        self.world.note(format_args!("step      n{host} {action:?} {project:?}"));
        let (name, replica) = (self.world.name(&project.network())?, self.replica(host));
        self.history.begin(step, self.has_named_volume);
        self.history.removals.begin(step);
        let result = self.operate(host, |lab| match action {
            Action::Up => lab.compose_up(host, project),
            Action::Stop => {
                lab.hosts[host].docker.stop(project);
                Ok(())
            }
            Action::Down => lab.compose_down(host, project),
            Action::Prune => lab.prune(host),
            Action::Edit(subnet) => {
                lab.hosts[host].docker.subnet = subnet;
                lab.compose_down(host, project)
            }
            Action::Compose => lab.take_part(host, !lab.hosts[host].docker.omits_db),
            Action::Place { has_db } => lab.place(host, has_db),
            Action::Undo | Action::ForceUndo => lab.undo(host, action == Action::ForceUndo),
            Action::Promote => lab.choose_holder(host, Command::Promote),
            Action::AllowCopies => lab.choose_holder(host, Command::AllowCopies),
            Action::PolicyAdd(rule) => lab.add_rule(host, &name, rule),
            Action::PolicyRm(rule) => {
                let network = replica.find(name.as_str()).map(|it| parse(&it.id)).transpose()?;
                lab.remove_rule(host, (network, &name), rule)
            }
            Action::Keep(is_kept) => {
                let network = lab.find_network(host, project)?;
                lab.write(host, KEPT_TABLE, &network, is_kept.then_some(""))
            }
            Action::NetworkCreate => {
                let definition =
                    CreateNetwork { name: project.network(), ..CreateNetwork::default() };
                lab.create_network(host, &definition).map(drop)
            }
            Action::NetworkRm => {
                let network = lab.find_network(host, project)?;
                for rule in RULES {
                    lab.history.changing_rule(name.as_str(), rule, false);
                }
                lab.remove_network(host, &network, RemovalIntent::Requested)
            }
            Action::Attach => lab.attach_outside_docker(host),
            Action::Detach => {
                let detached = lab.hosts[host].files.outside_docker.take();
                detached.map_or_else(|| refused("there is no such endpoint"), |_| Ok(()))
            }
            Action::HostAccess(is_on) => {
                lab.hosts[host].has_host_access = is_on;
                Ok(())
            }
            Action::Podman => {
                let key = format!("{}/{host}", lab.find_network(host, project)?);
                lab.write(host, PODMAN_CLAIMS_TABLE, &key, Some(""))
            }
        })?;
        self.advertise_uses(host)?;
        self.history.end(step, result, replica.called(name.as_str()).count());
        Ok(result == Some(true))
    }

    /// Removes a rule from every network with the project's name.
    pub(super) fn remove_rule_everywhere(
        &mut self,
        project: Project,
        rule: &'static str,
    ) -> Outcome {
        let (host, name) = (self.hosts.len() - 1, self.world.name(&project.network())?);
        let step = Step { host, project, action: Action::PolicyRm(rule) };
        self.take(step)?;
        for network in self.replica(host).called(name.as_str()) {
            self.operate(host, |lab| {
                lab.remove_rule(host, (Some(parse(&network.id)?), &name), rule)
            })?;
        }
        self.history.end(step, None, 0);
        Ok(())
    }

    /// Detaches the endpoints outside Docker, and stops keeping networks.
    pub(super) fn end_uses_besides_containers(&mut self) -> Outcome {
        for host in 0..self.hosts.len() {
            for action in [Action::Keep(false), Action::Detach, Action::HostAccess(false)] {
                self.take(Step { host, project: Project::Blog, action })?;
            }
        }
        Ok(())
    }

    /// The ID of the network that the project's name selects.
    fn find_network(&mut self, host: usize, project: Project) -> Done<String> {
        let found = self.replica(host).find(&project.network()).map(|it| it.id.clone());
        found.map_or_else(|| refused("there is no such network"), Ok)
    }

    /// `netdbctl compose place`.
    fn place(&mut self, host: usize, has_db: bool) -> Done {
        if !has_db && self.has_run_db(host) {
            return refused("the database has data on this host");
        }
        self.take_part(host, has_db)?;
        let [services, removed] =
            if has_db { [SERVICE, "web"] } else { ["web", SERVICE] }.map(|it| [it.into()].into());
        let row = Placement {
            project: Project::Shop.name().into(),
            services,
            removed,
            networks: [Project::Shop.network()].into(),
            ..Placement::default()
        };
        self.set_row(host, &host_id(host), &row, true)?;
        self.hosts[host].docker.omits_db = !has_db;
        Ok(())
    }

    fn has_run_db(&mut self, host: usize) -> bool {
        self.data_container(host).is_some_and(|it| it.activity != Activity::New)
            || self.replica(host).projects().instances.iter().any(|it| it.is_self)
    }

    /// `netdbctl compose`.
    fn take_part(&mut self, host: usize, has_db: bool) -> Done {
        let (project, replica) = (Project::Shop, self.replica(host));
        let mut holders = replica.projects().remote_holders(project.name());
        if has_db && self.has_run_db(host) && holders.any(|it| !it.record.is_promoted()) {
            return refused("the database has run on this host, and another host holds it");
        }
        if self.hosts[host].docker.network_of(project).is_some_and(|it| it.driver != DRIVER) {
            return refused("Docker already has a bridge with the network's name");
        }
        let (name, projects) = (project.network(), replica.projects());
        if replica
            .called(&name)
            .any(|it| projects.takes_part(&it.id) && it.older_namesake().is_some())
        {
            return refused("another host created the network while this host could not reach it");
        }
        let labels =
            [PROJECT_LABEL, COMPOSE_PROJECT].map(|it| (it.into(), project.name().into())).into();
        let network =
            self.create_network(host, &CreateNetwork { name, labels, ..CreateNetwork::default() })?;
        let mut own = projects.own(project.name()).cloned().unwrap_or_default();
        own.networks.retain(|id| replica.cluster.networks.iter().any(|it| it.id == *id));
        own.networks.insert(network.id);
        let services = [(SERVICE.into(), "postgres".into())].into();
        let own = Participation { project: project.name().into(), services, ..own };
        self.write_holders(host, vec![Write::Participation(host_id(host), own)])?;
        self.history.set_participation(host, true);
        self.reconcile_networks(host)?;
        self.hosts[host]
            .docker
            .network_of(project)
            .map_or_else(|| refused("the network did not appear"), |_| Ok(()))
    }

    /// `netdbctl compose undo`.
    fn undo(&mut self, host: usize, is_forced: bool) -> Done {
        let (project, replica) = (Project::Shop, self.replica(host));
        if !is_forced && !service_names::needed_elsewhere(replica.projects(), |_| false).is_empty()
        {
            return refused("this host holds a service that other hosts use");
        }
        let cluster = &replica.cluster;
        let undo =
            Undo::new(project.name(), replica.projects(), &cluster.networks, cluster.is_synced);
        let docker = &self.hosts[host].docker;
        let local = docker
            .network_of(project)
            .filter(|it| it.driver == DRIVER && !undo.from_docker.is_empty());
        let local = local.map(|it| it.id.clone());
        if local.is_some() && docker.is_running(project) {
            return refused("a container is running");
        }
        for network in undo.from_cluster.iter().flat_map(|it| replica.called(&it.name)) {
            if !self.enforced_rules(host, parse(&network.id)?).is_empty() {
                return refused("the network has rules that would be lost");
            }
        }
        self.hosts[host].docker.omits_db = false;
        if let Some(own) = replica.projects().own_placement(project.name()) {
            self.set_row(host, &host_id(host), own, false)?;
        }
        if let Some(own) = replica.projects().own(project.name()) {
            self.set_row(host, &host_id(host), own, false)?;
            self.history.set_participation(host, false);
        }
        local.iter().try_for_each(|id| self.docker_remove(host, id))?;
        undo.from_cluster
            .iter()
            .try_for_each(|it| self.remove_network(host, &it.id, RemovalIntent::Requested))
    }

    /// `netdbctl compose promote` and `allow-copies`.
    fn choose_holder(&mut self, host: usize, command: Command) -> Done {
        let (replica, now_us) = (self.replica(host), self.now_us(host).cast_signed());
        let target =
            Target { project: Project::Shop.name(), service: SERVICE, ..Target::default() };
        let writes =
            service_names::command(replica.projects(), &host_id(host), (command, target), now_us);
        self.write_holders(host, writes.or_else(|it| refused(&it))?)
    }
}
