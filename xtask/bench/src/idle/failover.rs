//! Cuts off a host at the switch, and times how soon the other hosts stop using its backend and mark it as failed.

use std::{
    cell::Cell,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use netdb_tests::{
    namespaces::{by_hand, inside},
    wait::{in_time, until},
};
use netnode_api::{node::MemberState, services::CreateService};
use tokio::{
    net::TcpSocket,
    time::{sleep, timeout},
    try_join,
};

use super::site::{NETWORK, Site};
use crate::lines::{Line, Unit};

const SERVICE: &str = "web";
const PORT: u16 = 80;
const ROUNDS: u32 = 7;
/// The pause before a cut, in which the hosts' local health recovers from the previous cut.
const RECOVERY_TIME: Duration = Duration::from_secs(6);
/// The cuts are spread over netnode's probe interval, because the result depends on the time until the next probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_INTERVAL: Duration = Duration::from_millis(10);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);
/// The number of consecutive connections that must succeed after the host is marked as failed.
const CONFIRMATIONS: u32 = 30;

/// A cluster with a client and a backend on the first host, and a second backend on the last host.
pub(super) struct Failover {
    site: Site,
    client: PathBuf,
    vip: SocketAddr,
    near: TcpListener,
    far: TcpListener,
    /// The client's latest source port. Connection tracking would send a reused port to the backend that it had
    /// before, so that one round would affect the next.
    source_port: Cell<u16>,
}

impl Failover {
    pub(super) async fn start(hosts: u8) -> Result<Self> {
        let site = Site::with_overlay(hosts).await?;
        let request = CreateService {
            name: SERVICE.to_owned(),
            network: NETWORK.to_owned(),
            ..CreateService::default()
        };
        let service = site.node(0)?.client().create_service(&request).await?;
        let vip = service.vips.first().context("the service has no virtual IP")?.parse()?;
        let client = site.attach(0, "client", None).await?;
        let backend = async |host, name| -> Result<TcpListener> {
            let sandbox = site.attach(host, name, Some(SERVICE)).await?;
            let listener = inside(&sandbox, || TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT)))??;
            listener.set_nonblocking(true)?;
            Ok(listener)
        };
        let (near, far) =
            (backend(0, "near").await?, backend(usize::from(hosts) - 1, "far").await?);
        Ok(Self {
            site,
            client,
            vip: SocketAddr::new(vip, PORT),
            near,
            far,
            source_port: Cell::new(1_024),
        })
    }

    pub(super) async fn measure(
        self,
        failed_label: &'static str,
        vip_label: &'static str,
    ) -> Result<[Line; 2]> {
        let (mut failed, mut recovered) = (Vec::new(), Vec::new());
        for round in 0..ROUNDS {
            self.set_port("master switch")?;
            self.site.cluster.wait_whole().await?;
            self.wait_for_far_backend().await?;
            sleep(RECOVERY_TIME + PROBE_INTERVAL * round / ROUNDS).await;
            self.set_port("nomaster")?;
            let (cut, is_marked) = (Instant::now(), Cell::new(false));
            let connections =
                async { in_time("the virtual IP works", self.last_failure(&is_marked)).await? };
            let (marked, last_failure) =
                try_join!(self.wait_until_marked(&is_marked), connections)?;
            let (marked, last_failure) = (marked - cut, last_failure - cut);
            eprintln!("   {failed_label}: {marked:.2?}, virtual IP: {last_failure:.2?}");
            failed.push(marked);
            recovered.push(last_failure);
        }
        Ok([
            Line::of(failed_label, Unit::Microseconds, &failed),
            Line::of(vip_label, Unit::Microseconds, &recovered),
        ])
    }

    /// Configures the last host's port on the switch. The host keeps its carrier.
    fn set_port(&self, setting: &str) -> Result<()> {
        let hosts = &self.site.hosts;
        let command = format!("ip link set host{} {setting}", hosts.hosts.len());
        by_hand(&hosts.namespaces.folder().join("switch"), &command).map(drop)
    }

    async fn wait_for_far_backend(&self) -> Result<()> {
        while self.far.accept().is_ok() {}
        until("the last host's backend gets a connection", async || {
            self.connects().await?;
            Ok(self.far.accept().map(drop)?)
        })
        .await
    }

    /// Returns the time at which all other hosts have marked the last host as failed, and sets `is_marked`.
    async fn wait_until_marked(&self, is_marked: &Cell<bool>) -> Result<Instant> {
        let (lost, others) =
            self.site.cluster.nodes.split_last().context("the cluster has no host")?;
        for node in others {
            until("the host is marked as failed", async || {
                let state = node.state_of(lost.name()).await?;
                ensure!(state == Some(MemberState::Failed), "its state is {state:?}");
                Ok(())
            })
            .await?;
        }
        is_marked.set(true);
        Ok(Instant::now())
    }

    /// Connects repeatedly, and returns the time at which the last failed connection ended.
    async fn last_failure(&self, is_marked: &Cell<bool>) -> Result<Instant> {
        let (mut last, mut confirmations) = (None, 0);
        while confirmations < CONFIRMATIONS {
            if !self.connects().await? {
                (last, confirmations) = (Some(Instant::now()), 0);
            } else if is_marked.get() {
                confirmations += 1;
            }
            sleep(CONNECT_INTERVAL).await;
        }
        last.context("no connection failed, so the host's backend was not in use")
    }

    async fn connects(&self) -> Result<bool> {
        // A full backlog would make connections fail.
        while self.near.accept().is_ok() {}
        let socket = inside(&self.client, TcpSocket::new_v4)??;
        let port = self.source_port.get().checked_add(1).context("all source ports are used")?;
        self.source_port.set(port);
        socket.bind((Ipv4Addr::UNSPECIFIED, port).into())?;
        Ok(matches!(timeout(CONNECT_TIMEOUT, socket.connect(self.vip)).await, Ok(Ok(_))))
    }
}
