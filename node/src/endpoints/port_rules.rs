//! Collects the [`PortRules`] of this host from its settings, from Docker and from the upgrade.
//!
//! Docker's part is saved, because netnode starts before Docker. A port must neither open wider nor close until Docker
//! answers.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{Arc, Mutex},
};

use netdb::Name;
use netnode_api::doctor::Cause;
use netnode_docker::{BindAnswer, Inventory, PortFacts, listed_as};
use netnode_lifecycle::cluster::PROTOCOL_0_5;
use netnode_plan::{
    host::{
        mesh,
        reach::{DefaultBind, InheritedPort, PortRules, Reach, has_label},
    },
    records::PublishMode,
    tables::services::Services,
};
use netnode_runtime::lock;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{
    runtime::{
        fallbacks::Fallback,
        state_dir::StateEntry,
        state_file::{Recovery, StateFile, StateFileError},
        tasks,
    },
    settings::Settings,
};

const LOAD: Fallback = Fallback::note(
    Cause::Port,
    "read which ports an upgrade had kept open",
    "any such port is now closed on public addresses. To open it, add its service to the setting `public_services`",
);
const STORE: Fallback = Fallback::note(
    Cause::Disk,
    "save the addresses on which published ports are open",
    "after a restart, ports may be open on other addresses until Docker answers",
);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Content {
    inherited: BTreeSet<InheritedPort>,
    /// Whether Docker has ever reported its defaults.
    has_read_docker: bool,
    default_bind: Option<IpAddr>,
    /// The name and network ID of each service with ports that has a container here.
    containers: BTreeSet<(String, String)>,
}

/// The source of this host's [`PortRules`].
#[derive(Debug)]
pub(crate) struct PortRuleSource {
    file: StateFile,
    /// The content of the file, or `None` if the last save failed. The lock orders the saves.
    saved: Mutex<Option<Content>>,
    inputs: Mutex<Inputs>,
    services: watch::Receiver<Arc<Services>>,
    rules: watch::Sender<PortRules>,
}

#[derive(Debug)]
struct Inputs {
    /// Only the fields that come from the settings are set.
    of_settings: PortRules,
    /// `None` on a host without the Docker plugin.
    docker: Option<PortFacts>,
    content: Content,
}

impl PortRuleSource {
    /// `has_run` says whether a daemon has used the state directory before. If that daemon left no file, it was release
    /// 0.5.0 or earlier, unless the cluster's `protocol` is newer. A lost file must not open any port.
    pub(super) fn load(
        (settings, host_name): (&Settings, String),
        services: watch::Receiver<Arc<Services>>,
        (has_run, protocol): (bool, u8),
    ) -> Self {
        let file = StateFile::new(&settings.state_dir, StateEntry::ServicePorts, Recovery::Rebuild);
        let is_upgrade = has_run && !file.exists() && protocol <= PROTOCOL_0_5;
        let mut content: Content = file.load_or_default();
        let saved = Mutex::new(file.exists().then(|| content.clone()));
        if is_upgrade {
            content.inherited = open_before_upgrade(&services.borrow(), settings);
        } else if has_run && !file.exists() {
            LOAD.fail(format!("{} is missing or damaged", StateEntry::ServicePorts.name()));
        }
        let inputs = Mutex::new(Inputs {
            of_settings: PortRules { host_name, ..PortRules::default() },
            docker: settings.docker_plugin.is_some().then(PortFacts::before_answer),
            content,
        });
        let source = Self { file, saved, inputs, services, rules: watch::Sender::default() };
        source.reload(settings);
        STORE.check(source.save());
        source
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<PortRules> {
        self.rules.subscribe()
    }

    /// Applies changed settings.
    pub(crate) fn reload(&self, settings: &Settings) {
        self.change(|Inputs { of_settings, .. }| {
            of_settings.public_services.clone_from(&settings.public_services.0);
            of_settings.behind_nat.clone_from(&settings.public_addresses.0);
        });
    }

    /// Subjects a service's inherited ports, or only the one that includes `port`, to the rules.
    pub(crate) async fn restrict(
        self: &Arc<Self>,
        service: &Name,
        port: Option<u16>,
    ) -> Result<(), StateFileError> {
        let is_meant = |it: &InheritedPort| {
            let has_port = |port: u16| port.checked_sub(it.port).is_some_and(|at| at < it.count);
            it.service == *service && port.is_none_or(has_port)
        };
        self.change(|it| it.content.inherited.retain(|it| !is_meant(it)));
        self.save_if_changed().await
    }

    /// Follows Docker and the services, and saves every change.
    pub(super) async fn follow(self: Arc<Self>, inventory: Inventory) -> Option<()> {
        let (mut facts, mut services) = (inventory.port_facts(), self.services.clone());
        let mut rules = self.subscribe();
        loop {
            let now = facts.borrow_and_update().clone();
            services.mark_unchanged();
            self.change(|it| it.docker = it.docker.is_some().then_some(now));
            rules.mark_unchanged();
            STORE.check(self.save_if_changed().await);
            tokio::select! {
                changed = facts.changed() => changed.ok()?,
                changed = services.changed() => changed.ok()?,
                changed = rules.changed() => changed.ok()?,
            }
        }
    }

    fn change(&self, change: impl FnOnce(&mut Inputs)) {
        let (mut inputs, services) = (lock(&self.inputs), self.services.borrow().clone());
        change(&mut inputs);
        let rules = inputs.decide(&services);
        self.rules.send_if_modified(|last| std::mem::replace(last, rules.clone()) != rules);
    }

    async fn save_if_changed(self: &Arc<Self>) -> Result<(), StateFileError> {
        let source = Arc::clone(self);
        tasks::blocking(move || source.save()).await
    }

    /// Blocks the thread.
    fn save(&self) -> Result<(), StateFileError> {
        let mut saved = lock(&self.saved);
        let content = lock(&self.inputs).content.clone();
        if saved.as_ref() != Some(&content) {
            *saved = None;
            self.file.save(&content)?;
            *saved = Some(content);
        }
        Ok(())
    }
}

impl Inputs {
    /// Updates `content`, and returns the rules.
    fn decide(&mut self, services: &Services) -> PortRules {
        let Self { of_settings, docker, content } = self;
        let mut rules = of_settings.clone();
        if let Some(PortFacts { default_bind, services: present }) = docker {
            rules.default_bind = content.default_bind(*default_bind);
            let present = present.as_ref().unwrap_or(&content.containers);
            let mut containers = BTreeSet::new();
            for (id, listed) in services.with_ports() {
                let (record, name) = (&listed.record, listed.record.name.as_str());
                let key = (listed_as(name, &record.labels).to_owned(), record.network.to_string());
                if present.contains(&key) {
                    rules.with_containers.insert(id);
                    containers.insert(key);
                }
            }
            content.containers = containers;
        }
        // Forget a port that the rules open anyway, so that undoing its adoption closes it. Docker may still report a
        // default that limits the port, unless it has answered.
        if docker.as_ref().is_none_or(|it| matches!(it.default_bind, BindAnswer::Read(_))) {
            // A container doesn't adopt a port, because an updater or `down` removes it.
            let named = PortRules { with_containers: BTreeSet::new(), ..rules.clone() };
            content.inherited.retain(|it| !is_adopted(it, &named, services));
        }
        rules.inherited.clone_from(&content.inherited);
        rules
    }
}

impl Content {
    /// Records Docker's answer, or else falls back to its last answer and then to its configuration file.
    fn default_bind(&mut self, answer: BindAnswer) -> DefaultBind {
        let (configured, is_running) = match answer {
            BindAnswer::Read(address) => {
                (self.has_read_docker, self.default_bind) = (true, address);
                (None, true)
            }
            BindAnswer::Awaited { configured } => (configured, true),
            BindAnswer::NoEngine { configured } => (configured, false),
        };
        match configured.or(self.default_bind) {
            Some(address) => DefaultBind::Address(address),
            None if is_running && !self.has_read_docker => DefaultBind::Unknown,
            None => DefaultBind::Any,
        }
    }
}

fn is_adopted(inherited: &InheritedPort, rules: &PortRules, services: &Services) -> bool {
    let Some((id, listed)) = services.named(&inherited.service) else { return false };
    let ports = listed.record.ports.iter();
    let mut ports =
        ports.filter(|it| InheritedPort::new(&inherited.service, it) == *inherited).peekable();
    ports.peek().is_some()
        && ports.all(|it| rules.reach((id, &listed.record), it, false) == Reach::default())
}

/// The ports that release 0.5.0 opened on all addresses of this host.
fn open_before_upgrade(services: &Services, settings: &Settings) -> BTreeSet<InheritedPort> {
    let of_mesh = mesh::open(services).map(|(_, record, port)| (record, port));
    let of_mesh = of_mesh.filter(|(record, _)| {
        record.publish_on.as_ref().is_none_or(|it| has_label(&settings.labels.0, it))
    });
    let all = services.with_ports().map(|(_, listed)| &listed.record);
    let of_host = all.flat_map(|record| record.ports.iter().map(move |port| (record, *port)));
    let ports = of_mesh.chain(of_host.filter(|(_, port)| port.mode == PublishMode::Host));
    let ports = ports.filter(|(_, port)| port.bind.is_none_or(|it| it.is_unspecified()));
    ports.map(|(record, port)| InheritedPort::new(&record.name, &port)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockers_last_answer_and_its_file_limit_ports_until_it_answers_again() {
        let (mut content, address) = (Content::default(), IpAddr::from([127, 0, 0, 2]));
        let (awaited, absent) =
            (BindAnswer::Awaited { configured: None }, BindAnswer::NoEngine { configured: None });
        let (any, limited) = (DefaultBind::Any, DefaultBind::Address(address));
        for (answer, wanted) in [
            (awaited, DefaultBind::Unknown),
            (absent, any),
            (BindAnswer::Read(None), any),
            (awaited, any),
            (BindAnswer::NoEngine { configured: Some(address) }, limited),
            (BindAnswer::Read(Some(address)), limited),
            (absent, limited),
            (awaited, limited),
            (BindAnswer::Read(None), any),
        ] {
            assert_eq!(content.default_bind(answer), wanted, "{answer:?}");
        }
    }
}
