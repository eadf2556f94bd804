//! The requests that the planning task accepts, and their handlers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use netnode_plan::{
    host::{
        lb::Explained,
        planner::{DockerPortRules, Forwards, Host, OwnRow, StaleConnections, State},
        publish::Published,
        tunnels::Tunnels,
    },
    records::{EndpointId, ServiceId},
};
use tokio::sync::oneshot;

use super::{Edit, Forwarding, Survey, ports::DockerPorts, task::Planning};

/// A request to the planning task.
pub(crate) enum Command {
    /// Adds or removes an endpoint.
    Edit(Edit),
    /// Replans with the latest tables and path faults, which also applies earlier `Edit::Remove` commands to the kernel.
    Plan(oneshot::Sender<()>),
    /// Sets the error for each sandbox whose egress link could not be created.
    EgressErrors(BTreeMap<String, String>),
    /// Sets the addresses of recently stopped containers for which a reverse proxy's connections are redirected to the
    /// remaining replicas.
    Forwards(Forwards),
    /// Sets the TCP connections to released addresses.
    StaleConnections(StaleConnections),
    /// Compares the rows that this host has published with its local endpoints, and returns the rows that are missing
    /// or outdated.
    CompareRows { tunnels: Vec<IpAddr>, reply: oneshot::Sender<BTreeSet<OwnRow>> },
    /// Releases netnode's reservations of the service ports that Docker publishes on this host.
    DockerPorts { ports: DockerPorts, released: oneshot::Sender<()> },
    /// Gives these ports to their services, although host processes have used them.
    ClaimPorts { ports: Vec<Published>, reply: oneshot::Sender<()> },
    /// Sets the host's rules for the ports that Docker publishes.
    DockerPortRules(DockerPortRules),
    /// Reports that an endpoint's container is running, but that its sandbox can't be found to complete the attach.
    HandOverFailed { id: EndpointId, state: State, reply: oneshot::Sender<()> },
    /// Allows plans to be applied to the kernel.
    StartReconciling,
    /// Updates the host's own network configuration.
    Survey { survey: Box<Survey>, reply: oneshot::Sender<()> },
    /// Describes how this host load-balances the virtual IPs of these services.
    Explain { services: Vec<ServiceId>, reply: oneshot::Sender<Vec<(ServiceId, Vec<Explained>)>> },
    /// Stores the latest result of testing third-party firewalls with forwarded packets.
    Forwarding { result: Arc<Forwarding>, reply: oneshot::Sender<()> },
    /// Reports how much this node has learned about the others since it started.
    Startup(Startup),
}

/// The stages in which the tables replace the state that was recovered from the kernel.
pub(crate) enum Startup {
    /// Stops sending new connections to the backends that were recovered from the kernel and still have no row.
    FailRecoveredBackends,
    /// Reports that this node has the rows of another running node, or is the only member of the cluster.
    PeersReached,
    /// Ends the connections to all recovered backends, because no node is left that could announce them.
    ForgetRecoveredBackends,
    /// Reports that other nodes have had enough time since startup to publish their rows. From then on, kernel entries
    /// that no row accounts for are stale, and can be removed.
    RowsComplete,
}

impl Planning {
    /// Handles a batch of commands, and saves all its edits together. Each caller waits for its reply, so the
    /// order within a batch does not matter.
    pub(super) fn handle_commands(&mut self, commands: Vec<Command>) {
        let edits =
            commands.into_iter().filter_map(|command| self.handle_command(command)).collect();
        self.edit(edits);
    }

    /// Handles a command, or returns it for batching if it is an edit. Replies are sent after replanning, so
    /// that callers never see an outdated `settled` flag.
    fn handle_command(&mut self, command: Command) -> Option<Edit> {
        // Send errors are ignored, because the caller may have been cancelled.
        match command {
            Command::Edit(edit) => return Some(edit),
            Command::EgressErrors(sandboxes) => {
                self.planner.handle_shut_in(sandboxes);
                self.replan();
            }
            Command::Forwards(forwards) => {
                self.planner.handle_forwards(forwards);
                self.replan();
            }
            Command::StaleConnections(connections) => {
                self.planner.handle_stale_connections(connections);
                self.follow_tables();
            }
            Command::Plan(planned) => {
                self.follow_tables();
                let _ = planned.send(());
            }
            Command::DockerPorts { ports, released } => {
                self.leave_to_docker(ports);
                let _ = released.send(());
            }
            Command::ClaimPorts { ports, reply } => {
                self.claim_ports(&ports);
                let _ = reply.send(());
            }
            Command::DockerPortRules(rules) => {
                self.planner.handle_docker_port_rules(rules);
                self.replan();
            }
            Command::HandOverFailed { id, state, reply } => {
                self.fail_hand_over(id, state);
                let _ = reply.send(());
            }
            Command::CompareRows { tunnels, reply } => {
                let _ = reply.send(self.planner.differing_rows(&tunnels));
            }
            // Every attach sends this command, but only the first has an effect.
            Command::StartReconciling if self.reconciler.is_enabled => {}
            Command::StartReconciling => {
                self.reconciler.is_enabled = true;
                self.follow_tables();
            }
            Command::Explain { services, reply } => {
                drop(reply.send(self.planner.explain(services)));
            }
            Command::Survey { survey, reply } => {
                self.handle_survey(*survey);
                let _ = reply.send(());
            }
            Command::Forwarding { result, reply } => {
                self.publish_forwarding(result);
                let _ = reply.send(());
            }
            Command::Startup(stage) => {
                match stage {
                    Startup::FailRecoveredBackends => self.planner.handle_alone(),
                    Startup::PeersReached => self.planner.handle_first_rows(),
                    Startup::ForgetRecoveredBackends => self.planner.handle_met(),
                    Startup::RowsComplete => self.planner.handle_heard(),
                }
                self.replan();
            }
        }
        None
    }

    fn handle_survey(&mut self, survey: Survey) {
        let host = self.planner.host().clone();
        let Survey { underlay, policy, routes, sources, foreign: links, setup, .. } = survey;
        // If WireGuard is in use and the host has no endpoints, start reconciling at once, because the WireGuard
        // interface needs its firewall rules regardless.
        self.reconciler.is_enabled |=
            policy.open_ports.is_some() && self.planner.locals().is_empty();
        self.planner.handle_setup(setup);
        let tunnels = Tunnels { policy, ..host.tunnels }.moved(underlay.from, routes, sources);
        self.planner.handle_host(Host { tunnels, uplink_mtu: underlay.mtu, links, ..host });
        self.replan();
    }

    fn fail_hand_over(&mut self, id: EndpointId, state: State) {
        // Reread the ports of Docker's gateway bridge before reporting the failure. The planner saves the current list
        // of ports with the failure, and that list must include the failed container's port.
        self.docker_gateway.invalidate();
        self.docker_gateway.update(&mut self.planner);
        self.planner.handle_failed_hand_over(id, state);
        self.publish_states();
        self.replan();
    }
}
