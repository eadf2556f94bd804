//! Services of the cluster that containers serve: one on each of their networks, created with the first container.

use std::time::Duration;

use netnode_api::{
    client::ClientError,
    endpoints::Endpoint,
    error::Code,
    node::MemberState,
    services::{CreateService, Service},
};
use tokio::time::sleep;

use crate::{
    CallError, Plugin,
    driver::ignore_unknown,
    engine::is_unknown,
    names::{SERVICE, Serves},
    networks::LABEL,
    ports, vips,
};

/// Tries to find a service that another node is creating.
const TRIES: usize = 20;
const RETRY: Duration = Duration::from_millis(50);
/// Hosts that speak this version of the protocol make their containers backends on all their networks.
const ALL_NETWORKS_SINCE: u8 = 4;

impl Plugin {
    /// The service that an endpoint is about to serve, created on first use, without ports. `networks` are all of its
    /// container.
    pub(crate) async fn service(
        &self,
        serves: &Serves,
        endpoint: &Endpoint,
        networks: &[String],
    ) -> Result<Service, CallError> {
        let further = serves.name_on(network_name(endpoint));
        let mut tries = 0;
        loop {
            let (plain, other) = (self.find(&serves.service).await?, self.find(&further).await?);
            if let Some(found) =
                other.iter().chain(&plain).find(|found| found.network == endpoint.network)
            {
                return Ok(found.clone());
            }
            let mut create = new(serves, &serves.service);
            if let Some(plain) = plain {
                if self.vacate(serves, &plain, networks).await? {
                    create = moved(plain);
                } else if self.has_earlier_hosts().await? {
                    return Err(CallError::EarlierHosts);
                } else {
                    // Its network was removed, and another one has that name.
                    if let Some(other) = other {
                        self.vacate(serves, &other, networks).await?;
                    }
                    create = new(serves, &further);
                }
            }
            create.network.clone_from(&endpoint.network);
            match self.create_service(create).await {
                // Another node creates it just now.
                Err(ClientError::Refused(why)) if why.code == Code::Exists && tries < TRIES => {
                    sleep(RETRY).await;
                }
                created => return Ok(created?),
            }
            tries += 1;
        }
    }

    /// Creates a service, if possible with virtual addresses that no container will ask for.
    async fn create_service(&self, create: CreateService) -> Result<Service, ClientError> {
        let mut known = self.state.now().networks.into_values();
        let wish =
            known.find(|known| known.network.as_ref() == Some(&create.network)).map(|it| it.wish);
        // Containers can't ask for addresses without a subnet, and a range keeps theirs apart already.
        if let Some(wish) =
            wish.filter(|wish| !wish.subnets.is_empty() && wish.ip_ranges.is_empty())
        {
            // The services of a stack start together, and each would choose the same addresses.
            let _choosing = self.choosing_vips.lock().await;
            let vips = vips::unlikely(&wish.subnets, &self.node.services().await?);
            if let Ok(created) =
                self.node.create_service(&CreateService { vips, ..create.clone() }).await
            {
                return Ok(created);
            }
        }
        self.node.create_service(&create).await
    }

    /// The service of exactly this name.
    pub(crate) async fn find(&self, name: &str) -> Result<Option<Service>, CallError> {
        match self.node.service(name).await {
            Err(error) if is_unknown(&error) => Ok(None),
            found => Ok(Some(found?.service).filter(|service| service.name == name)),
        }
    }

    /// Removes a service whose containers have moved to other `networks`. False if it is still needed where it is.
    async fn vacate(
        &self,
        serves: &Serves,
        service: &Service,
        networks: &[String],
    ) -> Result<bool, CallError> {
        if !is_idle(service) || networks.contains(&service.network) {
            return Ok(false);
        }
        // Compose may remove this host's old container after it has started the new one.
        let own = &self.own().await?.id;
        let is_used =
            self.users_of(service).await?.iter().any(|node| node != own || !serves.by_compose);
        if is_used && service.network_name.is_some() {
            return Ok(false);
        }
        ignore_unknown(self.node.remove_service(&service.id).await).map(|()| true)
    }

    async fn has_earlier_hosts(&self) -> Result<bool, CallError> {
        let behind = self.node.upgrade().await?.behind;
        let mut up = behind.iter().filter(|host| host.state != MemberState::Failed);
        Ok(up.any(|host| host.speaks < ALL_NETWORKS_SINCE))
    }

    /// Removes a network from the cluster that was made for engines, with services that nobody serves any more.
    pub(crate) async fn drop_network(&self, network: &str) -> Result<(), CallError> {
        for service in self.node.services().await? {
            if is_idle(&service) && service.network == network {
                ignore_unknown(self.node.remove_service(&service.id).await)?;
            }
        }
        ignore_unknown(self.node.remove_network(network).await)
    }
}

fn new(serves: &Serves, name: &str) -> CreateService {
    let mut create = CreateService {
        name: name.to_owned(),
        aliases: serves.alias.iter().cloned().collect(),
        labels: ports::parts(""),
        ..CreateService::default()
    };
    create.labels.insert(LABEL.to_owned(), "yes".to_owned());
    if name != serves.service {
        create.aliases.push(serves.service.clone());
        create.labels.insert(SERVICE.to_owned(), serves.service.clone());
    }
    create
}

/// A service as it was, for another network.
fn moved(service: Service) -> CreateService {
    CreateService {
        name: service.name,
        mode: Some(service.mode),
        ports: service.ports,
        labels: service.labels,
        prefer_local: service.prefer_local,
        external_traffic: Some(service.external_traffic),
        publish_on: service.publish_on,
        health_port: service.health_port,
        ..CreateService::default()
    }
}

pub(crate) fn network_name(endpoint: &Endpoint) -> &str {
    endpoint.network_name.as_deref().unwrap_or(&endpoint.network)
}

/// Whether a service was made for engines, and not by hand.
pub(crate) fn is_of_engines(service: &Service) -> bool {
    service.labels.contains_key(LABEL)
}

/// Whether a service was made for engines and has no backend, on failed nodes neither.
pub(crate) fn is_idle(service: &Service) -> bool {
    is_of_engines(service) && service.backends.is_some_and(|backends| backends.all == 0)
}
