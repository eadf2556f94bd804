//! The steps that users take, and a model of `netdbctl compose`.

use netnode_api::{
    compose::{PROJECT_LABEL, Participation},
    networks::CreateNetwork,
};
use netnode_lifecycle::{
    docker::COMPOSE_PROJECT,
    mirroring::Undo,
    service_names::{self, Command, Write},
};

use super::{
    daemon::{Remover, parse},
    docker::{DRIVER, Project, SERVICE},
    lab::{Done, Lab, refused},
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
    Compose,
    Undo,
    Promote,
    AllowCopies,
    PolicyAdd(&'static str),
    PolicyRm(&'static str),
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
        let (docker, draws) = (&lab.hosts[host].docker, &mut lab.world.draws);
        let (project, rule) = (Project::ALL[draws.index(2)], RULES[draws.index(RULES.len())]);
        let action = match (project, draws.index(20)) {
            // Usually leave or avoid the bridge, on which nothing happens that concerns netnode.
            (Project::Shop, 2..) if !takes_part && docker.network_of(project).is_some() => {
                Action::Down
            }
            (Project::Shop, 2..) if !takes_part => Action::Compose,
            (Project::Shop, 5) => Action::Compose,
            (Project::Shop, 6 | 7) if docker.is_running(project) => Action::Promote,
            (Project::Shop, 6 | 7) => Action::Undo,
            (Project::Shop, 8) => Action::AllowCopies,
            (_, 0..=6) => Action::Up,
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
        let result = self.operate(host, |lab| match action {
            Action::Up => lab.compose_up(host, project),
            Action::Stop => {
                lab.hosts[host].docker.stop(project);
                Ok(())
            }
            Action::Down => lab.compose_down(host, project),
            Action::Prune => lab.prune(host),
            Action::Compose => lab.take_part(host),
            Action::Undo => lab.undo(host),
            Action::Promote => lab.choose_holder(host, Command::Promote),
            Action::AllowCopies => lab.choose_holder(host, Command::AllowCopies),
            Action::PolicyAdd(rule) => lab.add_rule(host, &name, rule),
            Action::PolicyRm(rule) => {
                let network = replica.find(name.as_str()).map(|it| parse(&it.id)).transpose()?;
                lab.remove_rule(host, (network, &name), rule)
            }
        })?;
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

    /// `netdbctl compose`.
    fn take_part(&mut self, host: usize) -> Done {
        let (project, replica) = (Project::Shop, self.replica(host));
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
    fn undo(&mut self, host: usize) -> Done {
        let (project, replica) = (Project::Shop, self.replica(host));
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
        if let Some(own) = replica.projects().own(project.name()) {
            self.set_row(host, &host_id(host), own, false)?;
            self.history.set_participation(host, false);
        }
        local.iter().try_for_each(|id| self.docker_remove(host, id))?;
        undo.from_cluster.iter().try_for_each(|it| self.remove_network(host, &it.id, Remover::User))
    }

    /// `netdbctl compose promote` and `allow-copies`.
    fn choose_holder(&mut self, host: usize, command: Command) -> Done {
        let (replica, now_us) = (self.replica(host), self.now_us(host).cast_signed());
        let writes = service_names::command(
            replica.projects(),
            command,
            (Project::Shop.name(), SERVICE),
            now_us,
        );
        self.write_holders(host, writes.or_else(|it| refused(&it))?)
    }
}
