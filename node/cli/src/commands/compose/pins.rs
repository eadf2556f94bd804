//! Pins an address to each placed service, on each of its networks that `netdbctl compose` has created.
//!
//! An address must be pinned before the override file asks for it, and until the file no longer does.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use netnode_api::{
    client::Client,
    compose::{Pin, SetPins},
};

use super::{
    docker,
    model::Service,
    override_file::Addresses,
    plan::{Facts, Plan},
};
use crate::failure::Failure;

/// The addresses of a project's containers, by service and network name. A stopped container has none.
type Containers = BTreeMap<(String, String), BTreeSet<IpAddr>>;

/// A change of this host's pins for a project.
pub(super) struct PinUpdate<'a> {
    facts: &'a Facts,
    services: &'a BTreeSet<String>,
    /// The existing pins, except those of removed networks.
    before: Vec<Pin>,
    wanted: Vec<Pin>,
    containers: Containers,
}

impl<'a> PinUpdate<'a> {
    /// Plans the pins of the placed `services`. Unless `is_enabled`, they get none.
    pub(super) fn new(
        facts: &'a Facts,
        plan: &Plan,
        services: &'a BTreeSet<String>,
        is_enabled: bool,
    ) -> Result<Self, Failure> {
        let containers = containers(&facts.project.name)?;
        let wanted =
            if is_enabled { wanted(facts, plan, services, &containers) } else { Vec::new() };
        Ok(Self { facts, services, before: current(facts), wanted, containers })
    }

    /// Adds the new pins, and returns the addresses for the override file. A dry run omits the addresses that
    /// have yet to be allocated.
    pub(super) async fn reserve(
        &self,
        client: &Client,
        plan: &mut Plan,
        is_dry_run: bool,
    ) -> Result<Addresses, Failure> {
        let mut pins: Vec<Pin> = self.wanted.clone();
        if is_dry_run {
            for pin in &mut pins {
                pin.chosen = find(&self.before, pin).map_or(&pin.chosen, |it| &it.chosen).clone();
            }
        } else {
            let old = self.before.iter().filter(|it| find(&self.wanted, it).is_none());
            pins.extend(old.cloned());
            pins = self.set(client, pins).await?;
            pins.retain(|it| find(&self.wanted, it).is_some());
        }
        plan.warnings.extend(self.recreation_warning(&pins));
        Ok(addresses(self.facts, &pins))
    }

    /// Releases the pins that the override file no longer asks for.
    pub(super) async fn commit(&self, client: &Client) -> Result<(), Failure> {
        if self.before.iter().all(|it| find(&self.wanted, it).is_some()) {
            return Ok(());
        }
        self.set(client, self.wanted.clone()).await.map(drop)
    }

    /// Releases the new pins, after the override file could not be written.
    pub(super) async fn revert(&self, client: &Client) -> Result<(), Failure> {
        self.set(client, self.before.clone()).await.map(drop)
    }

    async fn set(&self, client: &Client, pins: Vec<Pin>) -> Result<Vec<Pin>, Failure> {
        let project = &self.facts.project;
        let avoid = project.networks.keys().flat_map(|key| project.fixed_addresses(key)).collect();
        let request = SetPins { project: project.name.clone(), pins, avoid };
        client.set_pins(&request).await.map_err(|error| {
            Failure::Failed(format!(
                "failed to pin the addresses of this host's services: {error}. Run this command again, or pass \
                 `--no-pins` to `place`"
            ))
        })
    }

    /// Compose recreates a container whose configuration has changed, even if its address stays the same.
    fn recreation_warning(&self, pins: &[Pin]) -> Option<String> {
        let (old, new) = (addresses(self.facts, &self.before), addresses(self.facts, pins));
        let placed = self.containers.keys().map(|(service, _)| service).filter(|service| {
            self.services.contains(*service) && old.get(*service) != new.get(*service)
        });
        let names = Vec::from_iter(placed.map(String::as_str).collect::<BTreeSet<_>>()).join(", ");
        (!names.is_empty()).then(|| {
            format!(
                "the next `docker {} up` recreates the containers of {names}, because their pinned addresses have \
                 changed. Data outside their volumes is then lost",
                self.facts.command
            )
        })
    }
}

/// Releases all of this host's pins for a project.
pub(super) async fn release(client: &Client, project: &str) -> Result<(), Failure> {
    client.set_pins(&SetPins { project: project.to_owned(), ..SetPins::default() }).await?;
    Ok(())
}

/// The addresses that the override file has, if it is up to date.
pub(super) fn current_addresses(facts: &Facts) -> Addresses {
    addresses(facts, &current(facts))
}

/// This host's pins for the project, except those of removed networks.
fn current(facts: &Facts) -> Vec<Pin> {
    let own = facts.projects.own_pins().filter(|pin| {
        pin.project == facts.project.name && facts.cluster.iter().any(|it| it.id == pin.network)
    });
    own.cloned().collect()
}

/// The pins of `services`, each with the addresses that its container has now.
fn wanted(
    facts: &Facts,
    plan: &Plan,
    services: &BTreeSet<String>,
    containers: &Containers,
) -> Vec<Pin> {
    let (project, mut pins) = (&facts.project, Vec::new());
    for (name, service) in project.services.iter().filter(|it| services.contains(it.0)) {
        for (key, attachment) in &service.networks {
            let Some(network) = project.networks.get(key).map(|it| &it.name) else { continue };
            let found = facts.cluster.iter().find(|it| it.name == *network);
            let Some(found) = found.filter(|_| plan.networks.iter().any(|it| it.name == *network))
            else {
                continue;
            };
            let running = containers.get(&(name.clone(), network.clone()));
            let aliases = attachment.iter().flat_map(|it| it.aliases.clone());
            let names = own_names(&project.name, name, service).chain(aliases);
            pins.push(Pin {
                project: project.name.clone(),
                service: name.clone(),
                network: found.id.clone(),
                chosen: running.cloned().unwrap_or_default(),
                fixed: attachment
                    .iter()
                    .flat_map(|it| [it.ipv4_address, it.ipv6_address])
                    .flatten()
                    .collect(),
                names: names.map(|it| it.to_lowercase()).collect(),
            });
        }
    }
    pins
}

/// The names that a service's first container has on all its networks.
fn own_names(project: &str, name: &str, service: &Service) -> impl Iterator<Item = String> {
    let container = match service.container_name.as_str() {
        "" => format!("{project}-{name}-1"),
        given => given.to_owned(),
    };
    [name.to_owned(), container, service.hostname.clone()].into_iter().filter(|it| !it.is_empty())
}

/// The addresses that the override file adds to the project.
fn addresses(facts: &Facts, pins: &[Pin]) -> Addresses {
    let mut all = Addresses::new();
    for pin in pins {
        let network = facts.cluster.iter().find(|it| it.id == pin.network).map(|it| &it.name);
        let keys =
            facts.project.services.get(&pin.service).into_iter().flat_map(|it| it.networks.keys());
        let chosen = &pin.chosen - &pin.fixed;
        for key in keys.filter(|key| facts.project.networks.get(*key).map(|it| &it.name) == network)
        {
            if !chosen.is_empty() {
                all.entry(pin.service.clone()).or_default().insert(key.clone(), chosen.clone());
            }
        }
    }
    all
}

fn find<'a>(pins: &'a [Pin], like: &Pin) -> Option<&'a Pin> {
    pins.iter().find(|it| it.service == like.service && it.network == like.network)
}

fn containers(project: &str) -> Result<Containers, Failure> {
    let mut found = Containers::new();
    // Docker lists the newest container first, so the oldest running replica keeps its addresses.
    for container in docker::containers(project)? {
        for (network, addresses) in container.addresses() {
            let known = found.entry((container.service().to_owned(), network.clone())).or_default();
            if !addresses.is_empty() {
                *known = addresses;
            }
        }
    }
    Ok(found)
}
