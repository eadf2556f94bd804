//! Makes a container a backend on each of its networks, and gives one of these services the ports of its label.

use netnode_api::{
    endpoints::{ChangeEndpoint, Endpoint},
    services::{Service, UpdateService},
};

use crate::{
    CallError, Plugin,
    driver::ignore_unknown,
    health::Health,
    names::{PREFER_LOCAL, PUBLISH, Serves},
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
    /// Makes a container a backend where it is none yet. Its label replaces that of earlier containers then, and
    /// in a look that `is_repeated` after a failure.
    pub(crate) async fn serve(
        &self,
        serves: &Serves,
        plugs: &mut [Plug],
        (health, is_repeated): (Health, bool),
    ) -> Result<(), CallError> {
        let networks: Vec<_> = plugs.iter().map(|plug| plug.endpoint.network.clone()).collect();
        let (mut shared, local): (Vec<_>, Vec<_>) =
            plugs.iter_mut().partition(|plug| !plug.is_local);
        let has_ports = !serves.publish.is_empty();
        if let Some(plug) = local.into_iter().next().filter(|_| shared.is_empty() && has_ports) {
            plug.notes.push(Note::fault(format!(
                "the label {PUBLISH} has no effect, because the container's network is local to this host. \
                 Use Docker's own `ports:` instead"
            )));
        }
        let is_new = |plug: &Plug| plug.backend_of(serves).is_none() && health != Health::Unwell;
        if !has_ports && !is_repeated && !shared.iter().any(|plug| is_new(plug)) {
            return Ok(());
        }
        let (mut services, mut outcome) = (Vec::new(), Ok(()));
        let unserved = format!("the container is not a backend of service {}", serves.service);
        for plug in &mut shared {
            let (is_new, service) =
                (is_new(plug), self.service_of(serves, plug, &networks, health).await);
            let service = match service {
                Err(CallError::EarlierHosts) => {
                    let note = format!(
                        "{unserved} on this network until all hosts are upgraded, so it receives requests \
                         even when it is unhealthy"
                    );
                    plug.notes.push(Note::warning(note));
                    Err(CallError::EarlierHosts)
                }
                service => plug.noting(&unserved, service),
            };
            match service {
                Ok(service) => services.extend(service.map(|service| (service, is_new, plug))),
                Err(error) => outcome = Err(error),
            }
        }
        // Ports can lead to one service only. They come first, so that the backend is set up for them at once.
        services
            .sort_by_key(|(service, _, plug)| (plug.is_internal, service.name != serves.service));
        // The service with its ports may be on a network that the container has left.
        let lacks_label =
            has_ports && services.iter().all(|(service, ..)| ports::label_of(service).is_empty());
        if let Some(((first, is_new, plug), others)) = services.split_first_mut() {
            let applies = *is_new || ((is_repeated || lacks_label) && health != Health::Unwell);
            let others = others.iter().filter(|(_, other_is_new, _)| applies || *other_is_new);
            let others =
                others.map(|(service, ..)| service.clone()).filter(is_of_engines).collect();
            plug.notes.extend(made_by_hand(first, serves));
            let first = Some(first.clone()).filter(|first| applies && is_of_engines(first));
            let published = self.take_label(first, others, serves).await;
            outcome = plug
                .noting(&format!("failed to apply the label {PUBLISH}"), published)
                .and(outcome);
        }
        for (service, _, plug) in services.into_iter().filter(|(_, is_new, _)| *is_new) {
            let enlisted = self.enlist(plug, (service, serves), health).await;
            outcome = plug.noting(&unserved, enlisted).and(outcome);
        }
        self.containers_changed.notify_one();
        outcome
    }

    /// Makes an endpoint a backend.
    async fn enlist(
        &self,
        plug: &mut Plug,
        (service, serves): (Service, &Serves),
        health: Health,
    ) -> Result<(), CallError> {
        if let Some(change) = with_preference(&service, serves.prefer_local) {
            self.node.update_service(&service.id, &change).await?;
        }
        let change = if health == Health::Starting {
            self.as_starting(&plug.endpoint, service.name).await?
        } else {
            ChangeEndpoint { service: Some(service.name), ..ChangeEndpoint::default() }
        };
        let changed = self.node.change_endpoint(&plug.key, &change).await;
        ignore_unknown(changed.map(|endpoint| plug.endpoint = endpoint))
    }

    /// The service that an endpoint serves, or is to serve now.
    async fn service_of(
        &self,
        serves: &Serves,
        plug: &Plug,
        networks: &[String],
        health: Health,
    ) -> Result<Option<Service>, CallError> {
        if let Some(service) = plug.backend_of(serves) {
            return self.find(service).await;
        }
        if health == Health::Unwell {
            return Ok(None);
        }
        self.service(serves, &plug.endpoint, networks).await.map(Some)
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

/// The change for a service whose latest container has another label [`PREFER_LOCAL`]. The service remembers the label, so
/// that a preference that was set with `netdbctl` stays.
fn with_preference(service: &Service, label: Option<bool>) -> Option<UpdateService> {
    let text = label.map(|label| label.to_string());
    if !is_of_engines(service) || service.labels.get(PREFER_LOCAL) == text.as_ref() {
        return None;
    }
    let mut change =
        UpdateService { prefer_local: label.or(Some(false)), ..UpdateService::default() };
    match text {
        Some(text) => change.label.extend([(PREFER_LOCAL.to_owned(), text)]),
        None => change.unlabel.push(PREFER_LOCAL.to_owned()),
    }
    Some(change)
}

/// A note if a label names ports that a service of `netdbctl` lacks: labels don't change those.
fn made_by_hand(service: &Service, serves: &Serves) -> Option<Note> {
    let (wanted, wrong) = ports::parse(&serves.publish);
    let has_all = wrong.is_empty() && wanted.iter().all(|port| service.ports.contains(port));
    (!is_of_engines(service) && !has_all).then(|| {
        Note::fault(format!(
            "the label {PUBLISH} is ignored, because service {0} was created manually. Publish the port with \
             `netdbctl service update {0}`",
            service.name
        ))
    })
}
