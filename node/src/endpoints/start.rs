//! Startup: builds the components of [`Endpoints`], spawns the background tasks, and restores the stored endpoints.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use netdb::{NetDb, Stopped};
use netnode_docker::Inventory;
use netnode_kernel::{Sandboxes, missing_features};
use netnode_plan::{
    host::{
        planner::{Local, Locals},
        tunnels::TunnelPolicy,
    },
    records::NetworkId,
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::{sync::watch, time::sleep};

use super::{
    Endpoints,
    addresses::Addresses,
    backends, docker_ports,
    env::Env,
    flows::Flows,
    forwarding::ForwardingTester,
    gate::ChangeGate,
    gateway::Gateway,
    host_access::HostAccess,
    mesh::MeshMembership,
    port_rules::PortRuleSource,
    resolv_conf::restore_if_unchanged,
    rows::RowPublisher,
    sandboxes::{self, SandboxHandles},
    survey,
};
use crate::{
    cluster::StartError,
    dataplane::planning::{
        self, Command, Startup, StoredEndpoints,
        ports::DockerPorts,
        store::{QuarantinedAddress, Store},
    },
    networks::{Networks, scopes::Scopes},
    runtime::{state_dir::StateEntry, tasks},
    services::Services,
    settings::{Settings, Timings},
};

/// How often an isolated node checks whether it has reached another node.
const ISOLATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Endpoints {
    /// Loads the stored endpoints and starts all tasks. Addresses and rows are restored in the background.
    pub(crate) async fn start(
        db: &NetDb,
        networks: &Networks,
        services: &Services,
        scopes: &Scopes,
        settings: &Settings,
        policy: watch::Receiver<TunnelPolicy>,
    ) -> Result<Self, StartError> {
        let state_dir = &settings.state_dir;
        let host = (settings, db.info().await?.node.name.to_string());
        let has_run = state_dir.join(StateEntry::Endpoints).exists();
        let past = (has_run, db.versions().await?.agreed);
        let port_rules = PortRuleSource::load(host, networks.tables().services.clone(), past);
        let store = Store::new(state_dir, settings.address_rest);
        store.create_if_missing();
        let (locals, quarantined) =
            store.load().map(|(all, quarantined)| (Arc::new(all), quarantined))?;
        let held = sandboxes::reopen(Arc::clone(&locals)).await?;
        let (history, releases) = (store.history.subscribe(), store.releases.subscribe());
        let stored = StoredEndpoints::new(store, &locals, quarantined.clone(), scopes);
        let initial = (settings, policy.borrow().clone(), port_rules.subscribe());
        let planning =
            planning::start(db, networks.tables(), initial, &held, (&locals, stored)).await?;
        let (open_gate, ready) = watch::channel(false);
        let gate = ChangeGate::new(ready);
        let env = Env {
            db: db.clone(),
            networks: networks.clone(),
            services: services.clone(),
            planning: planning.clone(),
        };
        let addresses = Addresses::new(&env, history, releases);
        let sandboxes = SandboxHandles::new(held.clone(), &planning);
        let endpoints = Self {
            db: db.clone(),
            networks: networks.clone(),
            rows: RowPublisher::new(&env, scopes, &gate, policy.clone()),
            gateway: Gateway::new(&env, &gate, &addresses, &sandboxes),
            routers: Arc::default(),
            pinning: Arc::default(),
            proxied: watch::Sender::default(),
            redirector: Arc::default(),
            host_access: HostAccess::new(&settings.host_access, &locals),
            port_rules: Arc::new(port_rules),
            forwarding: ForwardingTester::new(&planning),
            flows: Flows::new(networks, &planning, state_dir.clone(), held),
            planning,
            gate,
            addresses,
            sandboxes,
        };
        let timings = settings.timings();
        endpoints.spawn_tasks(services, &timings);
        tasks::job(
            "the completion of scopes",
            Arc::clone(&endpoints.rows).complete_other_scopes(settings.node.replace_after),
        );
        let restore = endpoints.clone().restore(
            locals,
            quarantined,
            open_gate,
            scopes.clone(),
            policy,
            timings,
        );
        tasks::exit_on_panic("the restore of endpoints", restore);
        Ok(endpoints)
    }

    /// Spawns the task that maintains the rules for the addresses of service ports. With Docker, also spawns the task
    /// that releases a service's port while Docker publishes it for a container of that service.
    pub(crate) fn follow_service_ports(&self, inventory: Option<Inventory>) {
        let handles = (Arc::clone(&self.port_rules), inventory.clone().unwrap_or_default());
        tasks::stateless("the rules for service ports", &handles, |(it, of)| it.follow(of));
        let Some(inventory) = inventory else { return };
        let services = self.networks.tables().services.clone();
        let planning = self.planning.downgrade();
        tasks::restartable("the Docker port monitor", DockerPorts::default(), move |sent| {
            Box::pin(docker_ports::follow(
                inventory.clone(),
                services.clone(),
                planning.clone(),
                sent,
            ))
        });
    }

    /// For `netnode cleanup`, which runs while the daemon is stopped: opens the sandboxes of the stored endpoints, and
    /// returns their handles and the endpoints. Also restores their original `resolv.conf` files, because netnode's DNS servers
    /// are no longer running.
    pub(crate) async fn prepare_cleanup(
        state_dir: &Path,
    ) -> Result<(Sandboxes, Arc<Locals>), StartError> {
        let (locals, _) = Store::new(state_dir, Duration::ZERO).load()?;
        for file in locals.values().filter_map(|local| local.resolv_conf.as_ref()) {
            if let Err(error) = restore_if_unchanged(file).await {
                tracing::warn!("failed to restore the original resolv.conf file: {error}");
            }
        }
        let locals = Arc::new(locals);
        Ok((sandboxes::reopen(Arc::clone(&locals)).await?, locals))
    }

    /// Starts the tasks that run until the node stops.
    fn spawn_tasks(&self, services: &Services, timings: &Timings) {
        let Timings { own_rows_period, reconcile_period, .. } = *timings;
        tasks::job("the kernel feature check", warn_missing_features());
        tasks::stateless("the endpoint mover", self, Self::follow_moves);
        tasks::stateless("the reader of missed moves", self, Self::follow_recorded_moves);
        tasks::stateless("the address monitor", self, Self::detach_reassigned);
        tasks::stateless("the announcer of released addresses", self, Self::announce_releases);
        tasks::stateless("the search for stale connections", self, Self::find_stale_connections);
        tasks::stateless("the tracker of open connections", self, Self::follow_first_rules);
        tasks::stateless("the reader of pins", &self.addresses, Addresses::follow_pins);
        tasks::stateless("the router manager", self, Self::maintain_routers);
        tasks::stateless("the host access manager", self, Self::maintain_host_access);
        tasks::stateless(
            "the list of host-only networks",
            self,
            Self::advertise_host_only_networks,
        );
        tasks::stateless(
            "the list of uses outside Docker",
            self,
            Self::advertise_uses_outside_docker,
        );
        tasks::stateless("the drain timer", self, backends::end_drains);
        tasks::stateless("the egress link manager", self, |it| it.gateway.maintain_links());
        tasks::periodic(
            "the LAN monitor",
            super::gateway::LAN_CHECK_INTERVAL,
            Arc::clone(&self.gateway),
            |it| Box::pin(it.give_way()),
        );
        let monitor = (self.clone(), services.clone());
        tasks::stateless("the container gateway monitor", &monitor, |(it, of)| {
            it.monitor_exits(of)
        });
        tasks::stateless("the row repair", self, move |it| {
            it.rows.repair_periodically(it.sandboxes, own_rows_period)
        });
        tasks::stateless("the firewall tester", self, move |it| {
            it.forwarding.test_periodically(reconcile_period)
        });
        let mesh = MeshMembership::new(self.clone(), services.clone());
        tasks::restartable("the routing mesh", mesh, |it| Box::pin(it.run()));
    }

    /// Restores the addresses and rows of the stored endpoints. To avoid interrupting traffic, the kernel is
    /// not changed until the rows of their networks have arrived.
    async fn restore(
        self,
        locals: Arc<Locals>,
        quarantined: Vec<QuarantinedAddress>,
        ready: watch::Sender<bool>,
        scopes: Scopes,
        policy: watch::Receiver<TunnelPolicy>,
        timings: Timings,
    ) {
        let networks: BTreeSet<NetworkId> = locals.values().flat_map(Local::networks).collect();
        let quarantined_on = quarantined.iter().map(|entry| entry.network);
        // Wait for all networks in one call instead of one after another. This host must republish its rows soon after
        // a restart, or other nodes drop them.
        if self
            .networks
            .wait_in_catalog(&networks.iter().copied().chain(quarantined_on).collect())
            .await
            .is_err()
        {
            return;
        }
        if self.addresses.restore(&locals, &quarantined).await.is_err() {
            return;
        }
        let surveyed = survey::survey(&self.db, &self.planning, &self.rows).await;
        self.clean_up_ended().await;
        if !locals.is_empty() {
            self.rows.republish_all().await;
        }
        if self.rows.leave_unused().await.is_err() {
            return;
        }
        ready.send_replace(true);
        tasks::stateless("the host survey", &self, move |it| {
            let (policy, period) = (policy.clone(), timings.survey_period);
            survey::watch_host(it.db, it.planning, it.rows, policy, period, surveyed.clone())
        });
        tasks::stateless("the sandbox monitor", &self, Self::follow_sandboxes);
        if locals.is_empty() {
            return;
        }
        for &network in networks.iter().filter(|it| !self.networks.is_host_local(**it)) {
            scopes.wait_synced(network).await;
        }
        // Errors mean that the node is stopping.
        let _ = self.networks.tables().latest().await;
        let _ = self.planning.send(Command::StartReconciling).await;
        if self.wait_for_peers(timings.alone_after).await.is_ok() {
            let _ = self.planning.send(Command::Startup(Startup::PeersReached)).await;
            let mut is_waiting = self.has_absent_hosts(&networks).await;
            sleep(timings.rows_complete_after).await;
            let _ = self.planning.send(Command::Startup(Startup::RowsComplete)).await;
            // No running host may have the rows of an absent host, so its backends keep their connections until it has
            // returned and has had time to send its rows.
            while is_waiting {
                is_waiting = self.has_absent_hosts(&networks).await;
                sleep(timings.rows_complete_after).await;
            }
            let _ = self.planning.send(Command::Startup(Startup::ForgetRecoveredBackends)).await;
        }
    }

    /// Whether a host that is unreachable or still starting may have endpoints on one of these networks.
    async fn has_absent_hosts(&self, networks: &BTreeSet<NetworkId>) -> bool {
        let catalog = self.networks.catalog();
        for &id in networks {
            let Some(listed) = catalog.get(id) else { continue };
            if self.networks.awaits_endpoints(id, listed).await.unwrap_or(false) {
                return true;
            }
        }
        false
    }

    /// Waits until this node is no longer isolated, and notifies the planner if that takes longer than
    /// `alone_after`.
    async fn wait_for_peers(&self, alone_after: Duration) -> Result<(), Stopped> {
        let mut waiting = Some(alone_after);
        while self.db.info().await?.node.isolated {
            waiting = waiting.map(|left| left.saturating_sub(ISOLATION_POLL_INTERVAL));
            if waiting.take_if(|left| left.is_zero()).is_some() {
                self.planning.send(Command::Startup(Startup::FailRecoveredBackends)).await?;
            }
            sleep(ISOLATION_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Logs a warning for each missing kernel feature. If the check lacks privileges, attaches report the
/// features instead.
async fn warn_missing_features() {
    if let Ok(Ok(missing)) = spawn_blocking(missing_features).await {
        for feature in missing {
            tracing::warn!("{feature}");
        }
    }
}
