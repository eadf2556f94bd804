//! Startup: builds the components of [`Endpoints`], spawns the background tasks, and restores the stored endpoints.

use std::{collections::BTreeSet, io, net::IpAddr, path::Path, sync::Arc, time::Duration};

use netdb::{NetDb, Stopped};
use netnode_docker::Inventory;
use netnode_plan::{
    host::planner::{Local, Locals},
    records::NetworkId,
};
use tokio::{sync::watch, task, time::sleep};

use super::{
    Endpoints,
    addresses::Addresses,
    docker_ports,
    flows::Flows,
    forwarding::ForwardingTester,
    gate::ChangeGate,
    gateway::Gateway,
    mesh::MeshMembership,
    resolv_conf::put_back,
    rows::RowPublisher,
    sandboxes::{self, SandboxHandles},
    serving, survey,
};
use crate::{
    kernel::{Sandboxes, missing_features},
    networks::Networks,
    planning::{
        self, Command, Stored,
        store::{Resting, Store},
    },
    scopes::Scopes,
    services::Services,
    settings::{Settings, Timings},
    state_file::StateFileError,
};

/// How often an isolated node checks whether it has reached another node.
const ISOLATED_PERIOD: Duration = Duration::from_secs(1);

/// Why endpoint management failed to start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Store(#[from] StateFileError),
    #[error(transparent)]
    Planning(#[from] planning::StartError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
    #[error("failed to open the network namespaces of containers: {0}")]
    Sandboxes(#[from] io::Error),
}

impl Endpoints {
    /// Loads the stored endpoints and starts all tasks. Addresses and rows are restored in the background.
    pub(crate) async fn start(
        db: &NetDb,
        networks: &Networks,
        services: &Services,
        scopes: &Scopes,
        settings: &Settings,
        further: watch::Receiver<Vec<IpAddr>>,
    ) -> Result<Self, StartError> {
        let state_dir = &settings.state_dir;
        let store = Store::new(state_dir, settings.address_rest);
        let (locals, resting) = store.load().map(|(all, resting)| (Arc::new(all), resting))?;
        let held = sandboxes::reopen(Arc::clone(&locals)).await?;
        let history = store.history.subscribe();
        let stored = Stored::new(store, &locals, resting.clone(), scopes);
        let planning =
            planning::start(db, networks.tables(), settings, &held, (&locals, stored)).await?;
        let (open_gate, ready) = watch::channel(false);
        let gate = ChangeGate::new(ready);
        let addresses = Addresses::new(db, networks, services, &planning, history);
        let sandboxes = SandboxHandles::new(held.clone(), &planning);
        let endpoints = Self {
            db: db.clone(),
            networks: networks.clone(),
            rows: RowPublisher::new(
                db,
                networks,
                services,
                scopes,
                &planning,
                &gate,
                further.clone(),
            ),
            gateway: Gateway::new(db, networks, services, &planning, &gate, &addresses, &sandboxes),
            forwarding: ForwardingTester::new(&planning),
            flows: Flows::new(networks, &planning, state_dir.clone(), held),
            planning,
            gate,
            addresses,
            sandboxes,
        };
        let timings = settings.timings();
        endpoints.begin(services, &timings);
        tokio::spawn(endpoints.clone().restore(
            locals,
            resting,
            open_gate,
            scopes.clone(),
            further,
            timings,
        ));
        Ok(endpoints)
    }

    /// Follows Docker's ports in the background, until the node stops.
    pub(crate) fn leave_ports_to_docker(&self, inventory: Inventory) {
        let services = self.networks.tables().services.clone();
        tokio::spawn(docker_ports::follow(inventory, services, self.planning.downgrade()));
    }

    /// Prepares the cleanup of a stopped daemon, and returns handles to its sandboxes and their paths.
    /// Restores their `resolv.conf` files, because the DNS servers are no longer running.
    pub(crate) async fn left_behind(
        state_dir: &Path,
    ) -> Result<(Sandboxes, BTreeSet<String>), StartError> {
        let (locals, _) = Store::new(state_dir, Duration::ZERO).load()?;
        for file in locals.values().filter_map(|local| local.resolv_conf.as_ref()) {
            if let Err(error) = put_back(file).await {
                tracing::warn!("failed to restore the original resolv.conf file: {error}");
            }
        }
        let paths = locals.values().map(|local| local.netns.clone()).collect();
        Ok((sandboxes::reopen(Arc::new(locals)).await?, paths))
    }

    /// Starts the tasks that run until the node stops.
    fn begin(&self, services: &Services, timings: &Timings) {
        tokio::spawn(tell_lacks());
        tokio::spawn(self.clone().follow_moves());
        tokio::spawn(self.clone().yield_addresses());
        tokio::spawn(serving::end_drains(self.clone()));
        tokio::spawn(MeshMembership::new(self.clone(), services.clone()).run());
        tokio::spawn(Arc::clone(&self.gateway).keep_egress());
        let sandboxes = Arc::clone(&self.sandboxes);
        tokio::spawn(Arc::clone(&self.rows).keep_published(sandboxes, timings.own_rows_period));
        tokio::spawn(Arc::clone(&self.forwarding).keep_forwarding_tested(timings.reconcile_period));
    }

    /// Restores the addresses and rows of the stored endpoints. To avoid interrupting traffic, the kernel is
    /// not changed until the rows of their networks have arrived.
    async fn restore(
        self,
        locals: Arc<Locals>,
        resting: Vec<Resting>,
        ready: watch::Sender<bool>,
        scopes: Scopes,
        further: watch::Receiver<Vec<IpAddr>>,
        timings: Timings,
    ) {
        let networks: BTreeSet<NetworkId> = locals.values().flat_map(Local::networks).collect();
        let of_resting = resting.iter().map(|one| one.network);
        // Wait for all networks together, because other nodes drop rows that are not republished soon after a
        // restart.
        if self
            .networks
            .wait_shown(&networks.iter().copied().chain(of_resting).collect())
            .await
            .is_err()
        {
            return;
        }
        if self.addresses.restore(&locals, &resting).await.is_err() {
            return;
        }
        let surveyed = survey::survey(&self.db, &self.planning, &self.rows).await;
        self.let_go_of_ended().await;
        if !locals.is_empty() {
            self.rows.say_again().await;
        }
        if self.rows.leave_unused().await.is_err() {
            return;
        }
        ready.send_replace(true);
        tokio::spawn(survey::keep_surveyed(
            self.db.clone(),
            self.planning.clone(),
            Arc::clone(&self.rows),
            further,
            timings.survey_period,
            surveyed,
        ));
        tokio::spawn(self.clone().follow_sandboxes());
        if locals.is_empty() {
            return;
        }
        for network in networks.into_iter().filter(|network| !self.networks.is_own(*network)) {
            scopes.wait_synced(network).await;
        }
        // Errors mean that the node is stopping.
        let _ = self.networks.tables().latest().await;
        let _ = self.planning.tell(Command::Begin).await;
        if self.met_others(timings.alone_after).await.is_ok() {
            let _ = self.planning.tell(Command::Met).await;
            sleep(timings.rows_complete_after).await;
            let _ = self.planning.tell(Command::Heard).await;
        }
    }

    /// Waits until this node is no longer isolated, and notifies the planner if that takes longer than
    /// `alone_after`.
    async fn met_others(&self, alone_after: Duration) -> Result<(), Stopped> {
        let mut waiting = Some(alone_after);
        while self.db.info().await?.node.isolated {
            waiting = waiting.map(|left| left.saturating_sub(ISOLATED_PERIOD));
            if waiting.take_if(|left| left.is_zero()).is_some() {
                self.planning.tell(Command::Alone).await?;
            }
            sleep(ISOLATED_PERIOD).await;
        }
        Ok(())
    }
}

/// Logs a warning for each missing kernel feature. If the check lacks privileges, attaches report the
/// features instead.
async fn tell_lacks() {
    if let Ok(Ok(missing)) = task::spawn_blocking(missing_features).await {
        for feature in missing {
            tracing::warn!("{feature}");
        }
    }
}
