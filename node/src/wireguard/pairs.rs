//! Moves each pair of hosts into WireGuard, once a test has shown that their containers can communicate there.
//!
//! Either host asks the other to test. Both then send full-sized VXLAN packets and open a stream inside the tunnel. If
//! everything arrives, a second request makes both hosts give up clear text. A host that has missed that request learns
//! of it from its own next test.

use std::{collections::BTreeMap, net::SocketAddrV4, sync::Arc, time::Duration};

use futures_util::FutureExt;
use netdb::{MemberState, NodeId, Requests};
use netnode_kernel::{Freshness, VxlanProbe, peer_at};
use netnode_plan::{
    host::firewall::Opening,
    wireguard::{PairState, PeerPath, Stage},
};
use serde::{Deserialize, Serialize};
use tokio::{
    net::TcpStream,
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};

use super::WireGuard;
use crate::{
    cluster::rpc::{self, Reply},
    dataplane::firewall::{self, Senders},
    networks::Networks,
    runtime::tasks,
};

const TOPIC: &str = "wireguard-pair";
/// The pause between two rounds of tests. It grows with the age of the switch, because a blocked pair may stay blocked.
const MIN_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// A test sends this many probes at this interval. It must end well before the request times out.
const PROBES: u32 = 10;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of tests that this host starts, and that it answers, at a time.
const MAX_CONCURRENT_TESTS: usize = 8;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PairRequest {
    Test { nonce: u32 },
    Encrypt,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PairResponse {
    /// The responder can't take part yet.
    Untested,
    Blocked,
    Passed {
        is_ready: bool,
    },
    Encrypted,
}

/// The progress of a pair that still uses clear text, and whose other host is up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClearPair {
    pub(crate) state: PairState,
    /// When both hosts were first up together.
    pub(crate) since: Instant,
}

#[derive(Clone)]
struct Pairs {
    wireguard: WireGuard,
    networks: Networks,
}

impl WireGuard {
    /// Spawns the tasks that move this host's pairs into WireGuard. They run until the node stops.
    pub(crate) async fn encrypt_pairs(&self, networks: &Networks) {
        let pairs = Pairs { wireguard: self.clone(), networks: networks.clone() };
        tasks::stateless("the WireGuard pair tester", &pairs, Pairs::run);
        if let Some(requests) = rpc::listen(&self.db, TOPIC, "tests inside WireGuard").await {
            tasks::restartable("the WireGuard pair server", (pairs, requests), |(it, requests)| {
                Box::pin(it.serve(requests))
            });
        }
    }

    /// The live members whose pair with this host is not encrypted yet.
    pub(crate) fn clear_pairs(&self) -> BTreeMap<NodeId, ClearPair> {
        let mut pairs = self.pairs.borrow().clone();
        pairs.retain(|node, _| self.pair_state(*node) != PairState::Encrypted);
        pairs
    }

    /// The state of this host's pair with another member.
    pub(crate) fn pair_state(&self, node: NodeId) -> PairState {
        if self.status().own.stage > Stage::Off && !self.clear.contains(node) {
            return PairState::Encrypted;
        }
        self.pairs.borrow().get(&node).map_or(PairState::Untested, |pair| pair.state)
    }
}

impl Pairs {
    async fn run(self) -> Option<()> {
        let WireGuard { db, pairs, .. } = &self.wireguard;
        let mut policy = self.wireguard.policy.subscribe();
        loop {
            policy.mark_unchanged();
            let mut live = db.members().await.ok()?;
            live.retain(|it| {
                let is_up = matches!(it.state, MemberState::Alive | MemberState::Suspect);
                is_up && self.wireguard.clear.contains(it.member.id)
            });
            let is_switching =
                policy.borrow().clear_peers.as_ref().is_some_and(|clear| !clear.is_empty());
            let live = live.iter().map(|it| it.member.id).filter(|_| is_switching);
            let tested = rpc::ask_all(live, MAX_CONCURRENT_TESTS, |node| self.advance(node)).await;
            let now = Instant::now();
            pairs.send_modify(|pairs| {
                let since = |node| pairs.get(&node).map_or(now, |pair| pair.since);
                let pair = |(node, state)| (node, ClearPair { state, since: since(node) });
                *pairs = tested.into_iter().map(pair).collect();
            });
            if is_switching {
                let youngest = pairs.borrow().values().map(|pair| now - pair.since).min();
                sleep(youngest.map_or(MIN_PAUSE * 2, |age| (age / 8).clamp(MIN_PAUSE, MAX_PAUSE)))
                    .await;
            } else {
                policy.changed().await.ok()?;
            }
        }
    }

    /// Tests the pair with a member, and encrypts it if the test passes.
    async fn advance(&self, node: NodeId) -> PairState {
        let ask = async |request| {
            let response = self.wireguard.db.ask(node, TOPIC, rpc::to_json(&request)).await;
            response.ok().and_then(|it| rpc::from_json(&it)).unwrap_or(PairResponse::Untested)
        };
        if !self.is_testable(node) {
            return PairState::Untested;
        }
        let nonce = getrandom::u32().unwrap_or_default();
        let (has_passed, mut response) =
            tokio::join!(self.test(node, nonce), ask(PairRequest::Test { nonce }));
        if has_passed
            && matches!(response, PairResponse::Passed { .. })
            && self.may_encrypt().await
            && let encrypted @ PairResponse::Encrypted = ask(PairRequest::Encrypt).await
        {
            response = encrypted;
        }
        match response {
            PairResponse::Untested => PairState::Untested,
            PairResponse::Encrypted => {
                self.wireguard.clear.retain(|other| other != node);
                PairState::Encrypted
            }
            PairResponse::Passed { is_ready } if has_passed => {
                PairState::Passed { is_other_ready: is_ready }
            }
            PairResponse::Passed { .. } | PairResponse::Blocked => PairState::Blocked,
        }
    }

    async fn serve(&self, requests: &mut Requests) {
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_TESTS));
        let handle = async |node, request| {
            let permit = Arc::clone(&permits).try_acquire_owned();
            let response = self.clone().respond(node, request).map(|it| Some(rpc::to_json(&it)));
            Ok(permit.map_or(Reply::Ignore, |permit| Reply::Later(permit, response.boxed())))
        };
        rpc::serve(requests, rpc::from_json, handle).await;
    }

    async fn respond(self, node: NodeId, request: PairRequest) -> PairResponse {
        let wireguard = &self.wireguard;
        match request {
            _ if !self.is_testable(node) => PairResponse::Untested,
            _ if !wireguard.clear.contains(node) => PairResponse::Encrypted,
            PairRequest::Encrypt if self.may_encrypt().await => {
                wireguard.clear.retain(|other| other != node);
                PairResponse::Encrypted
            }
            PairRequest::Encrypt => PairResponse::Untested,
            PairRequest::Test { nonce } if self.test(node, nonce).await => {
                let has_passed = |it: &ClearPair| matches!(it.state, PairState::Passed { .. });
                PairResponse::Passed { is_ready: wireguard.clear_pairs().values().all(has_passed) }
            }
            PairRequest::Test { .. } => PairResponse::Blocked,
        }
    }

    /// Whether both hosts advertise their address inside the tunnel, and WireGuard has a path between them.
    fn is_testable(&self, node: NodeId) -> bool {
        let (wireguard, status) = (&self.wireguard, self.wireguard.status());
        let other = wireguard.announcement(node).map_or(Stage::Off, |other| other.stage);
        let has_path = status.paths.get(&node).is_some_and(|path| *path != PeerPath::None);
        wireguard.is_on() && status.own.stage.min(other) >= Stage::Both && has_path
    }

    /// Whether this host's VXLAN devices can reach addresses inside the tunnel. See [`PairState::Passed`].
    async fn may_encrypt(&self) -> bool {
        self.wireguard.db.info().await.is_ok_and(|info| info.node.member.addr.is_ipv4())
    }

    /// Runs this host's end of a test.
    async fn test(&self, node: NodeId, nonce: u32) -> bool {
        let Some(other) = self.wireguard.announcement(node) else { return false };
        let (address, [port, _]) = (other.addresses().cluster(), self.wireguard.host.vxlan_ports);
        let size = self.wireguard.status().mtu.min(other.mtu);
        let Ok(probe) = VxlanProbe::open(SocketAddrV4::new(address, port), nonce, size) else {
            return false;
        };
        // Send all probes even after one has arrived, because the other host may still be waiting.
        let exchange = async {
            for _ in 0..PROBES {
                probe.send();
                sleep(PROBE_INTERVAL).await;
            }
            probe.take_arrival()
        };
        let stream = TcpStream::connect((address, other.gossip_port));
        let stream = timeout(PROBE_INTERVAL * PROBES, stream).map(|it| matches!(it, Ok(Ok(_))));
        let catalog = self.networks.catalog();
        let has_ipsec = catalog.iter().any(|(_, it)| it.record.options.encrypted);
        let admits_ipsec = tasks::blocking(move || {
            let from = Senders::Members(peer_at(address.into()).into_iter().collect());
            let closed = || firewall::closed(&from, &[Opening::Esp], Freshness::Recent);
            !has_ipsec || closed().unwrap_or_default().is_empty()
        });
        tokio::join!(exchange, stream, admits_ipsec) == (true, true, true)
    }
}
