//! Explains the names that several Compose projects share, with the lookups that the DNS servers use.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use netnode_docker::{Resolution, Resolver};
use netnode_plan::{
    host::dns::{Client, Contest, View},
    records::NetworkId,
};

use super::{
    Dns,
    store::{SandboxNames, Scope},
};

/// The name of each sandbox and its networks in lookup order, by the path of its namespace.
pub(crate) type NamedSandboxes = BTreeMap<String, (String, Vec<NetworkId>)>;

/// The present and future outcomes of a name in one sandbox.
#[derive(Clone, Debug)]
pub(crate) struct SharedName {
    pub(crate) name: String,
    pub(crate) now: Outcome,
    /// The outcome once the container is recreated. It differs only for a container from release 0.4.0 or earlier.
    pub(crate) recreated: Outcome,
}

/// The result of one lookup.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) contest: Contest,
    /// The addresses on Docker's own networks, or of the container itself, that answer instead of a service.
    pub(crate) local: Vec<IpAddr>,
    /// Whether `local` belongs to a container of the client's project.
    pub(crate) is_own_container: bool,
}

/// A name that several projects claim on one network.
#[derive(Clone, Debug)]
pub(crate) struct Conflict {
    pub(crate) network: NetworkId,
    pub(crate) name: String,
    /// The outcome for a client outside those projects.
    pub(crate) contest: Contest,
    /// The local containers that have got this outcome for a service with data.
    pub(crate) askers: BTreeSet<String>,
}

impl SharedName {
    /// Whether recreating the container changes what the name leads to.
    pub(crate) fn will_switch(&self) -> bool {
        let [now, then] = [&self.now, &self.recreated].map(|it| (it.services(), &it.local));
        now != then
    }
}

impl Outcome {
    fn of(scope: &Scope<'_>, name: &str) -> Self {
        match scope.resolve(name) {
            Resolution::Cluster(name) => {
                Self { contest: scope.view.contest(&name), ..Self::default() }
            }
            Resolution::Addresses(local) => {
                let is_own_container = scope.view.client.own.service.is_some();
                Self { contest: Contest::default(), local, is_own_container }
            }
        }
    }

    /// The full names of the services that answer.
    pub(crate) fn services(&self) -> BTreeSet<&str> {
        self.contest.winners().map(|it| it.full_name.as_str()).collect()
    }
}

impl Dns {
    /// Looks up a lower-case name on behalf of the sandbox with this namespace path and these networks.
    pub(crate) fn shared_name(&self, sandbox: (String, Vec<NetworkId>), name: &str) -> SharedName {
        look_up(&SandboxNames::new(&self.store, &self.settings, sandbox, 0), name)
    }

    /// Lists the contested names on the networks of this host's sandboxes.
    pub(crate) fn conflicts(&self, sandboxes: &NamedSandboxes) -> Vec<Conflict> {
        let (askers, mut all) =
            (self.store.askers.list(|it| sandboxes.contains_key(it)), Vec::new());
        self.store.for_each_network(|network, seat| {
            let view = View { seats: &[seat], client: Client::default(), domain: self.domain() };
            for name in seat.zone.contested_names() {
                let asking =
                    askers.iter().filter(|it| it.network == seat.network && it.name == name);
                let askers = asking.filter_map(|it| {
                    it.container.clone().or_else(|| Some(sandboxes.get(&it.sandbox)?.0.clone()))
                });
                let (contest, askers) = (view.contest(name), askers.collect());
                all.push(Conflict { network, name: name.to_owned(), contest, askers });
            }
        });
        all
    }

    /// Lists the names whose answers change when a container from release 0.4.0 or earlier is recreated, each with
    /// the name of that container.
    pub(crate) fn switches(&self, sandboxes: &NamedSandboxes) -> Vec<(String, SharedName)> {
        let (mut contested, mut of_project) = (BTreeSet::new(), BTreeMap::<_, BTreeSet<_>>::new());
        self.store.for_each_network(|_, seat| {
            contested.extend(seat.zone.contested_names().map(str::to_owned));
            for (project, name) in seat.zone.project_names() {
                of_project.entry(project.to_owned()).or_default().insert(name.to_owned());
            }
        });
        let mut all = Vec::new();
        for (path, (_, networks)) in sandboxes {
            let sandbox = (path.clone(), networks.clone());
            let names = SandboxNames::new(&self.store, &self.settings, sandbox, 0);
            let found = names.with_scope(None, |scope| {
                let resolver = scope.resolver().filter(Resolver::predates_upgrade)?;
                let mut candidates = contested.clone();
                candidates.extend(resolver.project_names().map(str::to_owned));
                let of_services = resolver.project().and_then(|it| of_project.get(it));
                candidates.extend(of_services.into_iter().flatten().cloned());
                Some((resolver.name().to_owned(), candidates))
            });
            let Some((container, candidates)) = found else { continue };
            let shared = candidates.iter().map(|name| look_up(&names, name));
            all.extend(shared.filter(SharedName::will_switch).map(|it| (container.clone(), it)));
        }
        all
    }
}

fn look_up(names: &SandboxNames, name: &str) -> SharedName {
    names.with_scope(Some(name), |scope| SharedName {
        name: name.to_owned(),
        now: Outcome::of(&scope, name),
        recreated: Outcome::of(&scope.recreated(), name),
    })
}
