//! Makes a container a backend on each of its networks, and gives one of these services the ports of its label.

use netnode_api::{
    endpoints::{ChangeEndpoint, Endpoint},
    services::Service,
};

use crate::{
    CallError, Plugin,
    driver::ignore_unknown,
    health::Health,
    names::{PUBLISH, Serves},
    notes::Note,
    ports,
    publish::Evict,
    services::{is_of_engines, network_name},
};

/// A container's endpoint on one network.
#[derive(Debug)]
pub(crate) struct Plug {
    pub(crate) key: String,
    pub(crate) endpoint: Endpoint,
    /// Its aliases, as the engine has them.
    pub(crate) aliases: Vec<String>,
    /// No port leads into an internal network.
    pub(crate) is_internal: bool,
    /// A network of this host alone has no services.
    pub(crate) is_local: bool,
    pub(crate) notes: Vec<Note>,
}

impl Plug {
    /// Notes an error, and passes it on.
    pub(crate) fn noting<T>(
        &mut self,
        effect: &str,
        result: Result<T, CallError>,
    ) -> Result<T, CallError> {
        result.inspect_err(|error| self.notes.push(Note::fault(format!("{effect}: {error}"))))
    }

    /// The service that it is a backend of, if that is the one of its labels.
    fn backend_of(&self, serves: &Serves) -> Option<&str> {
        let service = &self.endpoint.backend.as_ref()?.service;
        let further = serves.name_on(network_name(&self.endpoint));
        [&serves.service, &further].contains(&service).then_some(service)
    }
}

impl Plugin {
    /// Makes a container a backend where it is none yet. Its label replaces that of earlier containers then.
    pub(crate) async fn serve(
        &self,
        serves: &Serves,
        plugs: &mut [Plug],
        health: Health,
    ) -> Result<(), CallError> {
        let networks: Vec<String> =
            plugs.iter().map(|plug| plug.endpoint.network.clone()).collect();
        let networks: Vec<&str> = networks.iter().map(String::as_str).collect();
        let (mut shared, local): (Vec<_>, Vec<_>) =
            plugs.iter_mut().partition(|plug| !plug.is_local);
        let has_ports = !serves.publish.is_empty();
        if let Some(plug) = local.into_iter().next().filter(|_| shared.is_empty() && has_ports) {
            plug.notes.push(Note::fault(format!(
                "the label {PUBLISH} opens no port: its network is on this host alone. Use Docker's own `ports:`"
            )));
        }
        let is_new = |plug: &Plug| plug.backend_of(serves).is_none() && health != Health::Unwell;
        if !has_ports && !shared.iter().any(|plug| is_new(plug)) {
            return Ok(());
        }
        let (mut services, mut outcome) = (Vec::new(), Ok(()));
        let unserved = format!("it does not serve {}", serves.service);
        for plug in &mut shared {
            let (is_new, service) =
                (is_new(plug), self.service_of(serves, plug, &networks, health).await);
            match plug.noting(&unserved, service) {
                Ok(service) => services.extend(service.map(|service| (service, is_new, plug))),
                Err(error) => outcome = Err(error),
            }
        }
        // Ports can lead to one service only. They come first, so that the backend is set up for them at once.
        services
            .sort_by_key(|(service, _, plug)| (plug.is_internal, service.name != serves.service));
        if let Some(((first, is_new, plug), others)) = services.split_first_mut() {
            let others = others.iter().filter(|(_, other_is_new, _)| *is_new || *other_is_new);
            let others =
                others.map(|(service, ..)| service.clone()).filter(is_of_engines).collect();
            plug.notes.extend(made_by_hand(first, serves));
            let first = Some(first.clone()).filter(|first| *is_new && is_of_engines(first));
            let published = self.take_label(first, others, serves).await;
            outcome =
                plug.noting(&format!("the label {PUBLISH} is not applied"), published).and(outcome);
        }
        for (service, _, plug) in services.into_iter().filter(|(_, is_new, _)| *is_new) {
            let has_others = service.backends.is_none_or(|backends| backends.ready > 0);
            if health == Health::Well || !has_others {
                let change =
                    ChangeEndpoint { service: Some(service.name), ..ChangeEndpoint::default() };
                let changed = self.node.change_endpoint(&plug.key, &change).await.map(|_| ());
                outcome = plug.noting(&unserved, ignore_unknown(changed)).and(outcome);
            }
        }
        self.containers_changed.notify_one();
        outcome
    }

    /// The service that an endpoint serves, or is to serve now.
    async fn service_of(
        &self,
        serves: &Serves,
        plug: &mut Plug,
        networks: &[&str],
        health: Health,
    ) -> Result<Option<Service>, CallError> {
        if let Some(service) = plug.backend_of(serves) {
            return self.find(service).await;
        }
        if health == Health::Unwell {
            return Ok(None);
        }
        let service = self.service(serves, &plug.endpoint, networks).await?;
        if service.is_none() {
            plug.notes.push(Note::warning(format!(
                "service {} is on another network, so here it gets requests whatever its health, until all hosts are \
                 upgraded",
                serves.service
            )));
        }
        Ok(service)
    }

    /// Gives one service the ports of a container's label, and its other services none.
    async fn take_label(
        &self,
        first: Option<Service>,
        others: Vec<Service>,
        serves: &Serves,
    ) -> Result<(), CallError> {
        for other in others {
            self.relabel(other, "").await?;
        }
        if let Some(first) = first {
            // The next review notes what is left out.
            self.publish(&self.relabel(first, &serves.publish).await?, Evict::Idle).await?;
        }
        Ok(())
    }
}

/// A note if a label names ports that a service of `netdbctl` lacks: labels don't change those.
fn made_by_hand(service: &Service, serves: &Serves) -> Option<Note> {
    let (wanted, wrong) = ports::parse(&serves.publish);
    let has_all = wrong.is_empty() && wanted.iter().all(|port| service.ports.contains(port));
    (!is_of_engines(service) && !has_all).then(|| {
        Note::fault(format!(
            "the label {PUBLISH} is not applied: service {0} was created by hand. Publish with `netdbctl service update \
             {0}`",
            service.name
        ))
    })
}
