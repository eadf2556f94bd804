//! The users' steps, and a model of Docker and of the plugin's shell around the real decisions. It never consults the
//! laws' history.

use std::{collections::BTreeSet, time::Duration};

use netdb_gossip_core::time::Time;
use netnode_api::compose::{Instance, InstanceKind, InstanceOrigin, Participation, Projects};
use netnode_lifecycle::service_names::{
    self, Activity, Command, DataContainer, Host, Target, Write,
};

use super::lab::Lab;
use crate::{broken::Outcome, scenario::lifecycle::host_id};

const PROJECT: &str = "shop";
const SERVICE: &str = "db";
/// The time between `Join` and the event that the container runs.
const START_TIME: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) network: Network,
    pub(super) content: Content,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Network {
    /// The file has `driver: netnode`. The last `down` removes the network, and `up` creates it with a new ID.
    Driver,
    /// All hosts have run `netdbctl compose`.
    Project,
    /// The user has created the network.
    External,
}

/// Why the service must have a single holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    NamedVolume,
    AnonymousVolume,
    /// Each host has another project, and all use one value of `netnode.service`.
    Label,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// `up --force-recreate`, which creates the new container before it removes the old container.
    Up,
    /// An updater removes a running container, and then creates it again.
    Update,
    Stop,
    Start,
    Down,
    DownWithVolumes,
    Promote,
    AllowCopies,
}

#[derive(Clone, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct Machine {
    pub(super) container: Option<Activity>,
    /// The cluster network that Docker has.
    pub(super) network: Option<usize>,
    has_volume: bool,
    pub(super) is_upgraded: bool,
    /// Whether the plugin's state file lists the service as having run before the upgrade.
    pub(super) predates_rule: bool,
    is_starting: bool,
    /// The deadline for the daemon's first sync, while the daemon waits for that.
    pub(super) catches_up_until: Option<Time>,
}

impl Lab<'_> {
    pub(super) fn take(&mut self, host: usize, action: Action) -> Outcome {
        let Machine { container, is_upgraded, .. } = self.hosts[host];
        let is_possible = match action {
            Action::Update | Action::Stop => container == Some(Activity::Running),
            Action::Start => container == Some(Activity::Stopped),
            Action::Promote | Action::AllowCopies => is_upgraded,
            Action::Up | Action::Down | Action::DownWithVolumes => true,
        };
        if !is_possible {
            return Ok(());
        }
        self.begin_step(host, &action);
        self.history.begin(host, action);
        self.spread_networks();
        match action {
            Action::Up => self.create_and_start(host)?,
            Action::Update => {
                self.hosts[host].container = None;
                self.review(host)?;
                self.pass(START_TIME)?;
                self.create_and_start(host)?;
            }
            Action::Stop => self.hosts[host].container = Some(Activity::Stopped),
            Action::Start => self.start_container(host)?,
            Action::Down | Action::DownWithVolumes => {
                self.hosts[host].container = None;
                self.hosts[host].has_volume &= action == Action::Down;
                self.release_network(host);
            }
            Action::Promote => self.choose(host, Command::Promote)?,
            Action::AllowCopies => self.choose(host, Command::AllowCopies)?,
        }
        self.review(host)
    }

    fn create_and_start(&mut self, host: usize) -> Outcome {
        if self.hosts[host].network.is_none() {
            self.hosts[host].network = Some(self.find_or_create_network(host));
        }
        self.hosts[host].container = Some(Activity::New);
        self.hosts[host].has_volume = self.setup.content == Content::NamedVolume;
        if self.world.draws.index(2) == 0 {
            self.review(host)?;
        }
        self.start_container(host)
    }

    fn start_container(&mut self, host: usize) -> Outcome {
        if self.hosts[host].is_upgraded {
            if self.projects(host).own_instance(&self.instance(host)).is_none() {
                self.await_sync(host)?;
            }
            self.catch_up(host)?;
            let (projects, local) = (self.projects(host), self.instance(host));
            let decision = service_names::admit(&projects, &local, self.now_us(host));
            self.judge_start(host, decision.is_ok())?;
            let Ok(row) = decision else { return Ok(()) };
            self.hosts[host].is_starting = true;
            self.write(host, Vec::from_iter(row.map(|row| Write::Instance(host_id(host), row))))?;
            self.pass(START_TIME)?;
        }
        let machine = &mut self.hosts[host];
        (machine.container, machine.is_starting) = (Some(Activity::Running), false);
        Ok(())
    }

    fn choose(&mut self, host: usize, command: Command) -> Outcome {
        self.catch_up(host)?;
        let Instance { project, kind, .. } = &self.instance(host);
        let label = (*kind == InstanceKind::Label).then_some(SERVICE);
        let target = Target { project, service: SERVICE, label, ..Target::default() };
        let (projects, now_us) = (self.projects(host), self.now_us(host));
        let writes = service_names::command(&projects, &host_id(host), (command, target), now_us);
        self.judge_command(host, command, writes.is_ok())?;
        self.write(host, writes.unwrap_or_default())
    }

    /// Brings a host's rows up to date, and checks whether its container has the names.
    pub(super) fn review(&mut self, host: usize) -> Outcome {
        let Machine { container, has_volume, is_upgraded, is_starting, .. } = self.hosts[host];
        if !is_upgraded {
            return Ok(());
        }
        let (projects, instance) = (self.projects(host), self.instance(host));
        let stored = projects.own_instance(&instance).and_then(|it| it.record.volumes.as_ref());
        let is_released = !has_volume && stored.is_some_and(|it| !it.is_empty());
        let local = Host {
            id: host_id(host),
            starting: is_starting.then(|| instance.key()).into_iter().collect(),
            released: is_released.then(|| instance.key()).into_iter().collect(),
            containers: Vec::from_iter(
                container.map(|activity| DataContainer { instance, activity }),
            ),
        };
        if let Some(has_names) = self.has_names(host, &projects) {
            self.judge_names(host, has_names)?;
        }
        if !self.may_write(host) {
            return Ok(());
        }
        self.write(host, service_names::record(&projects, &local, self.now_us(host)))
    }

    /// Whether the service's names lead to a host's container, if one runs under the new release.
    pub(super) fn has_names(&self, host: usize, projects: &Projects) -> Option<bool> {
        let Machine { container, is_upgraded, .. } = self.hosts[host];
        (is_upgraded && container == Some(Activity::Running))
            .then(|| projects.names_of_copy(&self.instance(host)).is_none())
    }

    fn instance(&self, host: usize) -> Instance {
        let Machine { network, predates_rule, .. } = self.hosts[host];
        let (kind, project) = match self.setup.content {
            Content::Label => (InstanceKind::Label, format!("{PROJECT}{host}")),
            Content::NamedVolume | Content::AnonymousVolume => (InstanceKind::Data, PROJECT.into()),
        };
        let is_lasting = self.setup.content == Content::NamedVolume;
        Instance {
            kind,
            project,
            service: SERVICE.into(),
            networks: network.iter().map(ToString::to_string).collect(),
            network_names: ["shop_default".into()].into(),
            origin: if predates_rule { InstanceOrigin::Upgrade } else { InstanceOrigin::Start },
            is_lasting,
            volumes: Some(is_lasting.then(|| "shop_data".into()).into_iter().collect()),
            ..Instance::default()
        }
    }

    /// Creates a network that outlasts `down`.
    pub(super) fn prepare_network(&mut self) -> Outcome {
        if self.setup.network == Network::Driver {
            return Ok(());
        }
        let network = self.find_or_create_network(0);
        for host in 0..self.hosts.len() {
            self.hosts[host].network = Some(network);
            if self.setup.network == Network::Project {
                let row = Participation {
                    project: PROJECT.into(),
                    services: [(SERVICE.into(), "postgres".into())].into(),
                    networks: [network.to_string()].into(),
                    ..Participation::default()
                };
                self.write(host, vec![Write::Participation(host_id(host), row)])?;
            }
        }
        Ok(())
    }

    fn find_or_create_network(&mut self, host: usize) -> usize {
        if let Some((network, _)) = self.networks.iter().find(|it| it.1.contains(&host)) {
            return *network;
        }
        self.created_networks += 1;
        self.world.note(format_args!("network   n{host} creates {}", self.created_networks));
        self.networks.push((self.created_networks, [host].into()));
        self.spread_networks();
        self.created_networks
    }

    /// An unused network waits for an absent host that has it.
    fn release_network(&mut self, host: usize) {
        if self.setup.network != Network::Driver {
            return;
        }
        self.hosts[host].network = None;
        let mut networks = std::mem::take(&mut self.networks);
        networks.retain(|(network, hosts)| {
            hosts
                .iter()
                .any(|it| !self.is_in_reach(host, *it) || self.hosts[*it].network == Some(*network))
        });
        self.networks = networks;
    }

    /// Tells each host of the networks that the hosts in its reach know.
    pub(super) fn spread_networks(&mut self) {
        for index in 0..self.networks.len() {
            let knows =
                |host: &usize| self.networks[index].1.iter().any(|it| self.is_in_reach(*host, *it));
            let learners: BTreeSet<_> = self.world.running().into_iter().filter(knows).collect();
            self.networks[index].1.extend(learners);
        }
    }
}
