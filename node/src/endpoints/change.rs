//! Updates an attached endpoint: its names, its backend settings, or the sandbox into which a container
//! runtime has moved its interface.

use std::{io, mem, time::Duration};

use netdb::Name;
use netnode_api::endpoints::PrepareContainer;
use netnode_kernel::{Hold, open_sandbox};
use netnode_plan::{
    access::DockerPorts,
    host::{
        links::{HOST, Identity, Mark, waiting_name},
        planner::{Local, State},
        publish::Published,
    },
    records::{Aliases, Backend, EndpointId, LinkName, PolicyLabels},
    tables::conflicts::FindError,
};
use netnode_runtime::tasks::spawn_blocking;

use super::{
    AttachError, BackendUpdate, Endpoint, Endpoints, UpdateError, backends::drain_deadline,
    sandboxes::SandboxError,
};
use crate::{dataplane::planning::Command, runtime::timers::Retry};

/// How long a container runtime has to move an interface into the sandbox and bring it up. Docker 20.10 takes
/// half a second.
pub(super) const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(10);
const HAND_OVER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Changes to an endpoint. A field that is `None` is left unchanged.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Changes {
    pub(crate) name: Option<Name>,
    pub(crate) aliases: Option<Aliases>,
    /// The service to be a backend of. `Some(None)` removes the endpoint from its service.
    #[allow(clippy::option_option, reason = "the outer one says whether it changes")]
    pub(crate) service: Option<Option<Name>>,
    /// The backend's name within its service.
    pub(crate) task: Option<Name>,
    pub(crate) weight: Option<u16>,
    pub(crate) key: Option<String>,
    pub(crate) policy: Option<PolicyLabels>,
    pub(crate) docker_ports: Option<DockerPorts>,
    /// Whether to refuse a policy that can't be enforced.
    pub(crate) require_enforcement: bool,
    /// The path of the sandbox that the interface was put into, or [`HOST`].
    pub(crate) netns: Option<String>,
    pub(crate) prepare: Option<PrepareContainer>,
    /// The parsed ports of `prepare`.
    pub(crate) guarded_ports: Vec<Published>,
}

/// The location of an interface after a container runtime has moved it.
struct MovedInterface {
    netns: String,
    namespace: Option<Identity>,
    interface: LinkName,
    /// Keeps the namespace open until the endpoint is stored.
    _hold: Option<Hold>,
}

impl Endpoints {
    /// Updates the local endpoint that `text` identifies (see [`Self::resolve`]).
    pub(crate) async fn change(
        &self,
        text: &str,
        mut wanted: Changes,
    ) -> Result<Endpoint, UpdateError> {
        self.gate.wait_open().await.map_err(AttachError::from)?;
        let id = self.resolve(text)?;
        let unknown = || FindError::Unknown { kind: "endpoint", text: text.to_owned() };
        if self.prepare(id, &mut wanted).await? && wanted == Changes::default() {
            return Ok(self.get(id).ok_or_else(unknown)?);
        }
        // The plugin reports Docker's ports whenever it inspects a container.
        let is_known = |it: &mut DockerPorts| {
            self.planning.locals().get(&id).is_some_and(|local| local.docker_ports == *it)
        };
        if wanted.docker_ports.take_if(is_known).is_some() && wanted == Changes::default() {
            return Ok(self.get(id).ok_or_else(unknown)?);
        }
        let require_enforcement = wanted.require_enforcement;
        if require_enforcement && wanted.policy.is_some() {
            let mut local = self.get(id).ok_or_else(unknown)?.local;
            // Rules also select an endpoint by its name and service, which the same request may change.
            apply(&mut local, wanted.clone())?;
            self.admit_policy(&local).await?;
        }
        let moved = match &wanted.netns {
            Some(path) => {
                let local = self.get(id).ok_or_else(unknown)?.local;
                Some(self.find_interface(id, &local, path).await?)
            }
            None => None,
        };
        let _arrival = moved.as_ref().map(|it| self.redirector.announce(id, &it.netns));
        let changing = self.gate.endpoint(id).await;
        let before = self.get(id).ok_or_else(unknown)?.local;
        let mut local = before.clone();
        if let Some(moved) = &moved {
            local.netns.clone_from(&moved.netns);
            local.namespace.clone_from(&moved.namespace);
            local.interface.clone_from(&moved.interface);
        }
        apply(&mut local, wanted)?;
        self.addresses.update_endpoint(id, &local).await?;
        if local.policy != before.policy {
            // Start reconciling even if startup is still waiting for the rows of hosts that are off, so that stricter
            // rules apply at once.
            self.planning.send(Command::StartReconciling).await.map_err(AttachError::from)?;
        }
        let backend_changed = local.backend.is_some() && local.backend != before.backend;
        if moved.is_some() || backend_changed || local.policy != before.policy {
            // Wait for the kernel to be updated before publishing the endpoint's row, because clients on other hosts
            // may connect as soon as they see it.
            self.planning.wait_reconciled().await;
        }
        if !self.networks.is_host_local(local.network) {
            self.rows.publish(id, &local).await.map_err(AttachError::from)?;
        }
        drop(changing);
        if require_enforcement {
            self.confirm_enforcement(id, &local).await.map_err(AttachError::from)?;
        }
        Ok(self.get(id).ok_or_else(unknown)?)
    }

    /// Takes the preparation of a starting container out of `wanted`, and applies it. Returns whether there was one.
    async fn prepare(&self, id: EndpointId, wanted: &mut Changes) -> Result<bool, AttachError> {
        let Some(container) = wanted.prepare.take() else { return Ok(false) };
        let guarded = mem::take(&mut wanted.guarded_ports);
        let is_guarded = self.guard_new_ports(id, &container, guarded).await?;
        wanted.netns = wanted.netns.take().or(self.prepare_container(id, container).await?);
        if is_guarded {
            self.planning.wait_reconciled().await;
        }
        Ok(true)
    }

    /// Updates the health or state of the local backend that `text` identifies (see [`Self::resolve`]). The
    /// change is saved before it is published.
    pub(crate) async fn update_backend(
        &self,
        text: &str,
        wanted: BackendUpdate,
    ) -> Result<Endpoint, UpdateError> {
        self.gate.wait_open().await.map_err(AttachError::from)?;
        let id = self.resolve(text)?;
        let _changing = self.gate.endpoint(id).await;
        let unknown = || FindError::Unknown { kind: "endpoint", text: text.to_owned() };
        let mut local = self.get(id).ok_or_else(unknown)?.local;
        let backend = local.backend.as_mut();
        let backend = backend.ok_or_else(|| UpdateError::NoService(local.name.clone()))?;
        let BackendUpdate { health, state, grace_s } = wanted;
        // A detail explains the previous health, so it must not outlast a new report.
        if health.is_some() && backend.health_detail().is_some() {
            backend.task.clone_from(&local.name);
        }
        backend.health = health.unwrap_or(backend.health);
        backend.state = state.unwrap_or(backend.state);
        let until = drain_deadline(Some(&*backend), grace_s);
        local.drained_s = if state.is_some() { until } else { local.drained_s };
        self.addresses.update_endpoint(id, &local).await?;
        if !self.networks.is_host_local(local.network) {
            self.rows.publish(id, &local).await.map_err(AttachError::from)?;
        }
        Ok(self.get(id).ok_or_else(unknown)?)
    }

    /// Records a state that was reported for an endpoint. Accepts any state from an external network driver, and an
    /// error from a container runtime that failed to move the interface into its container. Returns `false` if the
    /// endpoint is in neither situation.
    pub(crate) async fn report_driver_state(
        &self,
        text: &str,
        state: State,
    ) -> Result<bool, UpdateError> {
        let id = self.resolve(text)?;
        let locals = self.planning.locals();
        if matches!(state, State::Error(_)) && locals.get(&id).is_some_and(Local::is_waiting) {
            let failed = |reply| Command::HandOverFailed { id, state, reply };
            self.planning.request(failed).await.map_err(AttachError::from)?;
            return Ok(true);
        }
        let catalog = self.networks.catalog();
        let is_external = locals.get(&id).is_some_and(|local| {
            catalog.get(local.network).is_some_and(|on| on.record.program().is_some())
        });
        if is_external {
            self.planning.set_driver_state(id, state, &locals);
        }
        Ok(is_external)
    }

    /// Waits until a container runtime has moved the interface into the sandbox at `path` and brought it up.
    ///
    /// A macvlan endpoint has no interface on the host to move. In that case this waits only for the sandbox,
    /// and netnode creates the interface there.
    async fn find_interface(
        &self,
        id: EndpointId,
        local: &Local,
        path: &str,
    ) -> Result<MovedInterface, AttachError> {
        let name = || local.name.clone();
        if !local.handed_over {
            return Err(SandboxError::NotHandedOver(name()).into());
        }
        if let Some(interface) = waiting_name(id).filter(|_| path == HOST) {
            let netns = HOST.to_owned();
            return Ok(MovedInterface { netns, namespace: None, interface, _hold: None });
        }
        let catalog = self.networks.catalog();
        let record = catalog.get(local.network).map(|listed| &listed.record);
        let namespace_suffices = record.is_some_and(|record| record.driver.is_on_wire());
        let mark = Mark::endpoint(local.network, id);
        let mut retry = Retry::every(HAND_OVER_POLL_INTERVAL).within(HAND_OVER_TIMEOUT);
        let mut found = Ok(None);
        while retry.next().await {
            found = interface_at(path.to_owned(), mark, namespace_suffices).await;
            if let Ok(Some(interface)) = found {
                let hold = self.open_live_sandbox(path).await?;
                let netns = hold.name().to_owned();
                // Call `existing` for its side effect: it finds the container's process and watches it, so that the
                // endpoint is withdrawn as soon as that process exits.
                let selected = netns.clone();
                self.sandboxes.existing(move |path| path == selected).await?;
                let namespace = self.sandboxes.identity_of(&netns).await;
                let interface = match interface {
                    Some(interface) => interface,
                    None => self.sandboxes.choose_interface(&netns, None).await?,
                };
                return Ok(MovedInterface { netns, namespace, interface, _hold: Some(hold) });
            }
        }
        let path = path.to_owned();
        Err(AttachError::from(match found {
            Ok(_) => SandboxError::NotFound { name: name(), path },
            Err(error) => SandboxError::Path { path, error },
        }))
    }
}

/// Looks in the namespace at `path` for the interface that carries netnode's ownership marker `mark`. Returns `None`
/// while the caller should keep waiting for that interface to be up. If `namespace_suffices` is set, a namespace
/// without the interface is enough, and yields `Some(None)`.
#[allow(clippy::option_option, reason = "the outer one says whether there is more to wait for")]
async fn interface_at(
    path: String,
    mark: Mark,
    namespace_suffices: bool,
) -> io::Result<Option<Option<LinkName>>> {
    let find = move || {
        let namespace = open_sandbox(&path)?;
        if namespace.is_hosts() {
            return Ok(None);
        }
        let links = namespace.marked_links()?;
        let found = links.into_iter().find(|link| link.mark == mark && link.up);
        let found = found.map(|link| link.name);
        Ok((namespace_suffices || found.is_some()).then_some(found))
    };
    spawn_blocking(find).await?
}

fn apply(local: &mut Local, wanted: Changes) -> Result<(), UpdateError> {
    let Changes {
        name,
        aliases,
        service,
        task,
        weight,
        key,
        policy,
        docker_ports,
        netns: _,
        require_enforcement: _,
        prepare: _,
        guarded_ports: _,
    } = wanted;
    if let Some(policy) = policy {
        local.policy = policy;
    }
    if let Some(ports) = docker_ports {
        local.docker_ports = ports;
    }
    local.key = key.or_else(|| local.key.take());
    if let Some(aliases) = aliases {
        local.aliases = aliases;
    }
    let new_name = name.unwrap_or_else(|| local.name.clone());
    if let Some(service) = service {
        let serves = |backend: &Backend| Some(&backend.service) == service.as_ref();
        if !local.backend.as_ref().is_some_and(serves) {
            local.backend = service.map(|service| Backend::new(service, new_name.clone()));
            local.drained_s = drain_deadline(local.backend.as_ref(), None);
        }
    }
    match &mut local.backend {
        Some(backend) => {
            if backend.task == local.name {
                backend.task.clone_from(&new_name);
            }
            backend.task = task.unwrap_or_else(|| backend.task.clone());
            backend.weight = weight.unwrap_or(backend.weight);
        }
        None if task.is_some() || weight.is_some() => return Err(UpdateError::NoService(new_name)),
        None => {}
    }
    local.name = new_name;
    Ok(())
}
