//! A model of the Docker plugin's shell, which fetches snapshots and applies the real decisions.

use std::{collections::BTreeSet, time::Duration};

use netnode_api::{
    compose::{Instance, InstanceOrigin},
    networks::{CreateNetwork, Network, RemovalIntent},
};
use netnode_lifecycle::{
    admission::{self, Admission, Applicant},
    cluster::CLAIMS_TABLE,
    docker::{PROVISIONAL_PREFIX, Spec, create_request, definition, wanted_name, with_subnet},
    ids::{ClusterId, DockerId},
    mirroring::{self, Snapshot, Step, is_unclaimed},
    service_names::{self, DataContainer, Host, Write},
    stored::{Link, Role, StoredNetwork},
};

use super::{
    daemon::parse,
    docker::{DRIVER, Project, SERVICE},
    lab::{Done, Halt, Lab, refused, unless_refused},
    replica::host_id,
};

const MAX_ROUNDS: usize = 8;
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

impl Lab<'_> {
    /// Handles `CreateNetwork`.
    pub(super) fn plugin_create(
        &mut self,
        host: usize,
        id: &DockerId,
        spec: &Spec,
        role: Role,
    ) -> Done {
        let mut known =
            StoredNetwork::new(definition(&create_request(spec), DRIVER).map_err(Halt::Refused)?);
        let replica = self.replica(host);
        let wanted = wanted_name(spec);
        let holders = with_subnet(&replica.cluster.networks, &known.settings.subnets);
        if role == Role::Mirror && holders.iter().any(|it| it.name == wanted) {
            known.link = Link::Named(wanted);
        } else if !holders.is_empty() {
            admission::check_unnamed(&holders, &self.hosts[host].docker.networks)
                .or_else(|it| refused(&it))?;
        } else if role == Role::Own {
            let name = format!("{PROVISIONAL_PREFIX}{host}-{}", self.next_number());
            let provisional =
                self.create_network(host, &CreateNetwork { name, ..known.settings.clone() })?;
            known.link = Link::Unnamed { reservation: Some(provisional.id.as_str().into()) };
        }
        let is_named = known.name().is_some();
        self.save(host, |all| all.networks.insert(id.clone(), known))?;
        if is_named && unless_refused(self.register(host, id))?.is_none() {
            self.save(host, |all| all.networks.remove(id))?;
            return refused("the network was not admitted");
        }
        Ok(())
    }

    /// Handles `DeleteNetwork`.
    pub(super) fn plugin_delete(&mut self, host: usize, id: &DockerId) -> Done {
        self.remove_reservation(host, &self.record_of(host, id))?;
        let Some(network) = self.save(host, |all| all.remove(id))? else { return Ok(()) };
        let replica = self.replica(host);
        let steps = mirroring::release(&replica.cluster, &self.hosts[host].files.plugin, &network);
        steps.into_iter().try_for_each(|step| unless_refused(self.apply(host, step)).map(drop))
    }

    /// Handles `CreateEndpoint` and `Join`, and returns the endpoint's network.
    pub(super) fn plugin_attach(&mut self, host: usize, id: &DockerId) -> Done<ClusterId> {
        let mut network = self.register(host, id)?;
        if self.replica(host).cluster.network(&network).is_none() {
            self.save(host, |all| all.unlink(id, &network))?;
            network = self.register(host, id)?;
        }
        self.save(host, |all| all.set_role(id, Role::Own))?;
        self.allocate_address(host, parse(&network)?)?;
        Ok(network)
    }

    fn register(&mut self, host: usize, id: &DockerId) -> Done<ClusterId> {
        let (replica, machine) = (self.replica(host), &self.hosts[host]);
        let spec = machine.docker.network(id).map(|it| it.spec.clone());
        let known = match (machine.files.plugin.networks.get(id).cloned(), &spec) {
            (Some(StoredNetwork { link: Link::Linked(_, network), .. }), _) => return Ok(network),
            (Some(known), _) => known,
            (None, Some(spec)) => {
                admission::recover(&replica.cluster, spec, DRIVER).or_else(|it| refused(&it))?
            }
            (None, None) => return refused("there is no such network"),
        };
        let network = self.admit(host, &known, spec.as_ref())?;
        self.save(host, |all| all.link(id, known, &network))?;
        Ok(network.id.as_str().into())
    }

    fn admit(&mut self, host: usize, known: &StoredNetwork, spec: Option<&Spec>) -> Done<Network> {
        let mut removed = self.hosts[host].files.plugin.removed.clone();
        loop {
            let applicant =
                Applicant { known, spec, with_devices: &BTreeSet::new(), removed: &removed };
            let replica = self.replica(host);
            match admission::decide(&replica.cluster, applicant).or_else(|it| refused(&it))? {
                Admission::Join(found) => return Ok(found.clone()),
                Admission::Request { definition, .. } => {
                    self.remove_reservation(host, known)?;
                    return self.create_network(host, &definition);
                }
                Admission::Replace { old, new } => {
                    self.remove_network(host, &old, RemovalIntent::Replaced)?;
                    self.remove_reservation(host, known)?;
                    self.create_network(host, &new)?;
                    self.world.figures.count("replaced networks");
                    removed.clear();
                }
                Admission::NeedsSpec => {
                    return Err(self
                        .world
                        .broken("admission", "Docker doesn't list the network yet")
                        .into());
                }
            }
        }
    }

    pub(super) fn reconcile_networks(&mut self, host: usize) -> Done {
        self.restore_lost(host)?;
        for _ in 0..MAX_ROUNDS {
            let (replica, in_docker) =
                (self.replica(host), self.hosts[host].docker.networks.clone());
            let cluster = &replica.cluster;
            self.save(host, |all| all.observe(cluster, &in_docker))?;
            let mut created_here = replica.created_here.clone();
            created_here
                .retain(|id| cluster.network(id).is_some_and(|it| is_unclaimed(cluster, it)));
            let steps = mirroring::steps(&Snapshot {
                cluster,
                created_here: &created_here,
                stored: &self.hosts[host].files.plugin,
                creating: &BTreeSet::new(),
                in_docker: &in_docker,
                former_bridges: &BTreeSet::new(),
                containers: Some(&self.hosts[host].docker.list_containers()),
                driver: DRIVER,
                now_us: self.now_us(host),
            });
            let mut has_changed = false;
            for step in steps {
                has_changed |= unless_refused(self.apply(host, step))?.is_some();
            }
            if !has_changed {
                break;
            }
        }
        Ok(())
    }

    fn restore_lost(&mut self, host: usize) -> Done {
        let containers = self.hosts[host].docker.containers.clone();
        for container in containers.values().filter(|it| it.endpoint.is_some()) {
            let replica = self.replica(host);
            if !admission::belongs_to_others(&replica.cluster, &container.network_name) {
                unless_refused(self.register(host, &container.network))?;
            }
        }
        Ok(())
    }

    fn apply(&mut self, host: usize, step: Step) -> Done {
        self.world.note(format_args!("plugin    n{host} {}", describe(&step)));
        match step {
            Step::ListContainers => Ok(()),
            Step::Register(id) => self.register(host, &id).map(drop),
            Step::ForgetRemoved(id) => self.plugin_delete(host, &id),
            Step::ForgetUnfinished(id) => {
                self.remove_reservation(host, &self.record_of(host, &id))?;
                self.save(host, |all| drop(all.networks.remove(&id)))
            }
            Step::Mirror(_, spec) => {
                let id = self.docker_create(host, spec, Role::Mirror)?;
                self.save(host, |all| all.set_role(&id, Role::Mirror)).map(drop)
            }
            Step::RemoveFromDocker(id) => {
                self.check_removable(host, &id)?;
                self.docker_remove(host, &id)
            }
            Step::Claim(network, spec) => {
                let value = serde_json::to_string(&spec).ok();
                self.write(host, CLAIMS_TABLE, &format!("{network}/{host}"), value.as_deref())
            }
            Step::Unclaim(network, of) => {
                self.write(host, CLAIMS_TABLE, &format!("{network}/{of}"), None)
            }
            Step::RemoveFromCluster(network) => {
                self.remove_network(host, &network, RemovalIntent::Unused)
            }
        }
    }

    fn record_of(&self, host: usize, id: &DockerId) -> StoredNetwork {
        self.hosts[host].files.plugin.networks.get(id).cloned().unwrap_or_default()
    }

    fn remove_reservation(&mut self, host: usize, known: &StoredNetwork) -> Done {
        known
            .reservation()
            .map_or(Ok(()), |it| self.remove_network(host, it, RemovalIntent::Unused))
    }

    /// Handles the `Join` of a new database container.
    pub(super) fn admit_database(&mut self, host: usize) -> Done {
        let Some(DataContainer { instance, .. }) = self.data_container(host) else { return Ok(()) };
        if self.replica(host).projects().own_instance(&instance).is_none() {
            self.await_sync(host, FIRST_SYNC_TIMEOUT)?;
        }
        let (replica, now_us) = (self.replica(host), self.now_us(host).cast_signed());
        let (projects, service) = (replica.projects(), (Project::Shop.name(), SERVICE));
        let is_holder =
            projects.own_instance(&instance).is_some_and(|it| projects.holder_over(it).is_none());
        let placed = service_names::placed_elsewhere(projects, service, &instance.network_names);
        if !is_holder && !placed.is_empty() {
            return refused("the database is placed on other hosts");
        }
        match service_names::admit(projects, &instance, now_us) {
            Ok(row) => row.map_or(Ok(()), |row| self.set_row(host, &host_id(host), &row, true)),
            Err(holder) => refused(&format!("n{} holds the database", holder.host)),
        }
    }

    /// This host's database in the project that uses `netdbctl compose`.
    pub(super) fn data_container(&self, host: usize) -> Option<DataContainer> {
        let machine = &self.hosts[host];
        let container = machine.docker.containers.get(&Project::Shop).filter(|it| it.has_db)?;
        let known = machine.files.plugin.networks.get(&container.network);
        let network = known.and_then(StoredNetwork::cluster_id);
        let instance = Instance {
            project: Project::Shop.name().into(),
            service: SERVICE.into(),
            networks: network.iter().map(ToString::to_string).collect(),
            network_names: network.iter().map(|_| container.network_name.clone()).collect(),
            origin: InstanceOrigin::Start,
            is_lasting: self.has_named_volume,
            ..Instance::default()
        };
        Some(DataContainer { instance, activity: container.activity })
    }

    /// A start is a single operation, which no review interrupts, and no step removes a volume.
    pub(super) fn record_instances(&mut self, host: usize) -> Done {
        let (replica, containers) = (self.replica(host), Vec::from_iter(self.data_container(host)));
        let local = Host { id: host_id(host), containers, ..Host::default() };
        let now_us = self.now_us(host).cast_signed();
        self.write_holders(host, service_names::record(replica.projects(), &local, now_us))
    }

    pub(super) fn write_holders(&mut self, host: usize, writes: Vec<Write>) -> Done {
        writes.into_iter().try_for_each(|write| match write {
            Write::Participation(of, row) => self.set_row(host, &of, &row, true),
            Write::Instance(of, row) => self.set_row(host, &of, &row, true),
            Write::EraseInstance(of, row) => self.set_row(host, &of, &row, false),
            Write::Decision(of, row) => self.set_row(host, &of, &row, true),
            Write::EraseDecision(of, row) => self.set_row(host, &of, &row, false),
        })
    }
}

fn describe(step: &Step) -> String {
    match step {
        Step::Mirror(network, _) => format!("Mirror({network})"),
        Step::Claim(network, _) => format!("Claim({network})"),
        other => format!("{other:?}"),
    }
}
