//! The network driver: networks of the engine stand for networks of the cluster, and its endpoints are netnode's.
//!
//! netnode makes the pair of interfaces and hands one end over; the engine moves it into the sandbox, names it and sets
//! addresses. Without a gateway in the answer the engine connects the container to a bridge of its own as well, which is
//! its egress and has its published ports.

use std::{
    sync::{Arc, PoisonError, atomic::Ordering},
    time::Duration,
};

use netnode_api::{
    client::ClientError,
    endpoints::{AttachEndpoint, ChangeEndpoint, Endpoint},
    error::Code,
    networks::CreateNetwork,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    CallError, Plugin,
    engine::is_unknown,
    networks::{MACVLAN, asked_for, bare, cluster_name, wish, with_subnet},
    protocol::{self, Interface},
    state::StoredNetwork,
};

/// The network namespace of the host itself.
pub(crate) const HOST: &str = "host";
/// How long an engine may take from joining an endpoint to its interface being up. Netnode waits 10 s at a time.
const HAND_OVER: Duration = Duration::from_mins(1);
const HAND_OVER_RETRY: Duration = Duration::from_millis(100);

/// Tries to create a network that another host creates at the same time.
const CREATE_TRIES: usize = 10;
const CREATE_RETRY: Duration = Duration::from_millis(50);

/// The key of an endpoint of the engine.
pub(crate) fn key_of(endpoint: &str) -> String {
    format!("{KEY}{endpoint}")
}

/// How the keys of the engine's endpoints begin.
pub const KEY: &str = "docker:";

/// The name of an endpoint until its container is known.
fn name_of(endpoint: &str) -> String {
    format!("docker-{}", endpoint.get(..12).unwrap_or(endpoint))
}

impl Plugin {
    /// Creates the cluster's network at once, so that the user hears of errors. If the name is not said, it has a provisional
    /// one until the engine tells its own, which it does after this call.
    pub(crate) async fn create_network(
        &self,
        asked: protocol::CreateNetwork,
    ) -> Result<(), CallError> {
        let wish = self.with_ranges(wish(&asked, &self.driver)?);
        let id = asked.network_id;
        let chosen = self.has_chosen(&wish.subnets);
        let settling = self.settling.lock().await;
        let all = self.node.networks().await?;
        let is_known = !wish.name.is_empty() || with_subnet(&all, &wish.subnets).is_some();
        let held = if is_known || self.is_following.load(Ordering::Relaxed) {
            None
        } else {
            let name = self.provisional(&all).await?;
            Some(self.create_shared(&CreateNetwork { name, ..wish.clone() }).await?.id)
        };
        drop(settling);
        let known = StoredNetwork { wish, held, chosen, ..StoredNetwork::default() };
        self.state.change(|all| all.networks.insert(id.clone(), known))?;
        if is_known && let Err(error) = self.settle(&id).await {
            self.state.change(|all| all.networks.remove(&id))?;
            return Err(error);
        }
        self.changed.notify_one();
        Ok(())
    }

    /// The cluster's id of a network of the engine. The network is created if it isn't there.
    pub(crate) async fn settle(&self, id: &str) -> Result<String, CallError> {
        let _settling = self.settling.lock().await;
        let known = match self.state.network(id) {
            Some(StoredNetwork { network: Some(network), .. }) => return Ok(network),
            Some(known) => known,
            // The state was lost.
            None => {
                let spec = self.engine.network(id).await?.spec;
                StoredNetwork {
                    wish: wish(&asked_for(id, &spec), &self.driver)?,
                    ..StoredNetwork::default()
                }
            }
        };
        let mut wish = known.wish.clone();
        let all = self.node.networks().await?;
        let found = with_subnet(&all, &wish.subnets);
        let found = found.filter(|found| wish.name.is_empty() || wish.name == found.name);
        let network = if let Some(found) = found {
            wish.check(found).map_err(ClientError::Refused)?;
            found.clone()
        } else {
            if wish.name.is_empty() {
                wish.name = cluster_name(&self.engine.network(id).await?.spec.name);
            }
            if known.chosen && all.iter().any(|network| network.name == wish.name) {
                return Err(chosen_in_vain(&wish.name).into());
            }
            if let Some(held) = &known.held {
                ignore_unknown(self.node.remove_network(held).await)?;
            }
            self.create_shared(&wish).await?
        };
        (wish.name, wish.driver) = (network.name, network.driver);
        self.state.change(|all| {
            all.removed.remove(&network.id);
            let known =
                StoredNetwork { wish, network: Some(network.id.clone()), held: None, ..known };
            all.networks.insert(id.to_owned(), known)
        })?;
        Ok(network.id)
    }

    async fn create_shared(
        &self,
        wish: &CreateNetwork,
    ) -> Result<netnode_api::networks::Network, CallError> {
        for subnet in &wish.subnets {
            self.give_up_pool(subnet).await;
        }
        // The same file on another host may have made it. What its user wrote has to hold here as well.
        let wish = CreateNetwork { compare: true, ..wish.clone() };
        let mut tries = 0;
        loop {
            match self.node.create_network(&wish).await {
                // Another host creates it just now, and we have not heard of it yet.
                Err(ClientError::Refused(problem))
                    if problem.code == Code::Exists && tries < CREATE_TRIES =>
                {
                    tries += 1;
                    sleep(CREATE_RETRY).await;
                }
                created => return Ok(created?),
            }
        }
    }

    pub(crate) async fn create_endpoint(
        &self,
        asked: &protocol::CreateEndpoint,
    ) -> Result<Interface, CallError> {
        let network = self.settle(&asked.network_id).await?;
        let endpoint = match self.enter(&network, asked).await {
            // Somebody removed it from the cluster. The engine still has it, and containers that want it.
            Err(error) if is_unknown(&error) => {
                self.state.change(|all| {
                    all.networks.get_mut(&asked.network_id).map(|known| known.network.take())
                })?;
                let network = self.settle(&asked.network_id).await?;
                self.enter(&network, asked).await?
            }
            entered => entered?,
        };
        let Interface { address, address_v6, mac_address } = &asked.interface;
        let of_family = |v6: bool, given: &str| {
            let mut own = endpoint.addresses.iter().filter(|own| own.contains(':') == v6);
            if given.is_empty() { own.next().cloned().unwrap_or_default() } else { String::new() }
        };
        Ok(Interface {
            address: of_family(false, address),
            address_v6: of_family(true, address_v6),
            mac_address: if mac_address.is_empty() { endpoint.mac.clone() } else { String::new() },
        })
    }

    /// Makes an endpoint, or takes over the one that reserves the addresses that our IPAM driver gave.
    async fn enter(
        &self,
        network: &str,
        asked: &protocol::CreateEndpoint,
    ) -> Result<Endpoint, ClientError> {
        let Interface { address, address_v6, mac_address } = &asked.interface;
        let key = key_of(&asked.endpoint_id);
        let addresses: Vec<String> = [address, address_v6]
            .into_iter()
            .filter(|address| !address.is_empty())
            .map(|address| bare(address).to_owned())
            .collect();
        if !addresses.is_empty() {
            let reserved = crate::ipam::reservation(network, mac_address);
            let change = ChangeEndpoint { key: Some(key.clone()), ..ChangeEndpoint::default() };
            match self.node.change_endpoint(&reserved, &change).await {
                Err(error) if is_unknown(&error) => {}
                taken_over => return taken_over,
            }
        }
        let wanted = AttachEndpoint {
            network: network.to_owned(),
            name: name_of(&asked.endpoint_id),
            addresses,
            mac: Some(mac_address.clone()).filter(|mac| !mac.is_empty()),
            netns: HOST.to_owned(),
            key: Some(key),
            hand_over: true,
            ..AttachEndpoint::default()
        };
        self.node.attach_endpoint(&wanted).await
    }

    pub(crate) async fn join(self: Arc<Self>, asked: protocol::Join) -> Result<Value, CallError> {
        let protocol::Join { network_id, endpoint_id, sandbox_key } = asked;
        let key = key_of(&endpoint_id);
        let endpoint = self.node.endpoint(&key).await?;
        let is_new = self.state.change(|all| {
            let known = all.networks.get_mut(&network_id);
            known.is_some_and(|known| std::mem::take(&mut known.followed))
        })?;
        if is_new {
            self.changed.notify_one();
        }
        let known = self.state.network(&network_id);
        // Docker binds the ports of the container next.
        self.inventory.ports_released().await;
        self.hand_over(key, sandbox_key);
        if known.is_some_and(|known| known.wish.driver == MACVLAN) {
            // netnode plugs the sandbox itself, and its egress is the wire's.
            return Ok(json!({ "DisableGatewayService": true }));
        }
        Ok(json!({ "InterfaceName": { "SrcName": endpoint.interface, "DstPrefix": "eth" } }))
    }

    /// Tells netnode where an interface goes, in the background: the engine moves it after its request was answered.
    pub(crate) fn hand_over(self: Arc<Self>, key: String, sandbox: String) {
        let (plugin, endpoint) = (self.clone(), key.clone());
        let task = tokio::spawn(async move {
            plugin.follow_interface(&endpoint, sandbox).await;
            plugin.joining.lock().unwrap_or_else(PoisonError::into_inner).remove(&endpoint);
        });
        let mut joining = self.joining.lock().unwrap_or_else(PoisonError::into_inner);
        if !task.is_finished()
            && let Some(earlier) = joining.insert(key, task.abort_handle())
        {
            earlier.abort();
        }
    }

    async fn follow_interface(&self, key: &str, sandbox: String) {
        let deadline = Instant::now() + HAND_OVER;
        let change = ChangeEndpoint { netns: Some(sandbox), ..ChangeEndpoint::default() };
        loop {
            match self.node.change_endpoint(key, &change).await {
                Ok(_) => return,
                Err(error) if is_unknown(&error) => return,
                Err(error) if Instant::now() > deadline => {
                    tracing::warn!(endpoint = key, %error, "failed to find a container's interface");
                    return;
                }
                Err(_) => sleep(HAND_OVER_RETRY).await,
            }
        }
    }

    /// The engine is about to take the interface back: names and rules in the sandbox go before.
    pub(crate) async fn leave(&self, endpoint: &str) -> Result<(), CallError> {
        let key = key_of(endpoint);
        self.stop_joining(&key);
        let change = ChangeEndpoint { netns: Some(HOST.to_owned()), ..ChangeEndpoint::default() };
        ignore_unknown(self.node.change_endpoint(&key, &change).await.map(|_| ()))
    }

    pub(crate) async fn delete_endpoint(&self, endpoint: &str) -> Result<(), CallError> {
        let key = key_of(endpoint);
        self.stop_joining(&key);
        self.notes.forget(&key);
        self.starting.forget(&key);
        ignore_unknown(self.node.remove_endpoint(&key).await)
    }

    /// Whether its interface is on its way into a sandbox.
    pub(crate) fn is_joining(&self, key: &str) -> bool {
        self.joining.lock().unwrap_or_else(PoisonError::into_inner).contains_key(key)
    }

    fn stop_joining(&self, key: &str) {
        let joining = self.joining.lock().unwrap_or_else(PoisonError::into_inner).remove(key);
        if let Some(joining) = joining {
            joining.abort();
        }
    }
}

/// The error for a network that the cluster has already, with other subnets than netnode chose for it.
fn chosen_in_vain(name: &str) -> String {
    format!(
        "network {name} already exists in the cluster, but Docker chose a different subnet for it. In a \
         Compose file, write `ipam: {{ driver: \"null\" }}`, and run `docker compose down` before the next \
         `up`. With `docker network create`, use `--ipam-driver null` or `--ipam-opt netnode.network={name}`"
    )
}

/// After a crash the engine takes back endpoints that are gone already: that is no error.
pub(crate) fn ignore_unknown(done: Result<(), ClientError>) -> Result<(), CallError> {
    match done {
        Err(error) if is_unknown(&error) => Ok(()),
        done => Ok(done?),
    }
}
