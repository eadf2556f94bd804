//! Two hosts on one link, the layers on top of that link, and the measurement of the topmost layer.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use netdb_tests::{
    binaries::Binaries,
    endpoints::{addresses, create_overlay, plug},
    hosts::Host,
    namespaces::{Namespaces, by_hand},
    node::{LAN_PROFILE, Node},
    ping::{first_answer, round_trips},
};
use nix::time::ClockId;
use tempfile::TempDir;
use xtask::{
    dist::TUNNEL,
    figures::percentile,
    process::{resident, scheduled},
};

use super::wireguard_go::WireGuardGo;
use crate::dataplane::{NETWORK, wire::stream};

/// Like a physical link, the link carries single frames, which the receiver merges. By default, a veth pair would carry
/// 64 KiB at once.
const LINK_FEATURES: &str = "tso off tx-udp-segmentation off tx-udp_tnl-segmentation off \
                             tx-udp_tnl-csum-segmentation off gro on";
const CLUSTER_PORT: u16 = 7940;
const PINGS: u16 = 200;

pub(super) struct Pair {
    name: &'static str,
    /// The hosts, with their addresses in the topmost layer below an overlay.
    hosts: [Host; 2],
    /// The namespaces of the sender and the receiver, and the receiver's address.
    ends: (PathBuf, PathBuf, IpAddr),
    nodes: Vec<Node>,
    wireguard_go: Vec<WireGuardGo>,
    /// The IDs of the processes that encrypt.
    tunnels: Vec<u32>,
    // Declared last, so that the directory is removed only after the nodes have ended.
    directory: TempDir,
}

pub(super) struct Sample {
    /// The CPU time is that of both ends: the sender, the receiver, the tunnels and the daemons.
    pub(super) bytes_per_cpu_second: f64,
    pub(super) gigabits_per_second: f64,
    pub(super) round_trip_us: f64,
    /// The larger of the two tunnels.
    pub(super) tunnel_resident_bytes: f64,
}

impl Pair {
    pub(super) fn new(namespaces: &Namespaces, name: &'static str) -> Result<Self> {
        let host = |number: u8| -> Result<Host> {
            let namespace = namespaces.make(&format!("{name}{number}"))?;
            Ok(Host::within(namespace, Ipv4Addr::new(192, 0, 2, number)))
        };
        let (first, second) = (host(1)?, host(2)?);
        let peer = format!("peer name eth0 netns {}", second.namespace.display());
        by_hand(&first.namespace, &format!("ip link add eth0 type veth {peer}"))?;
        for host in [&first, &second] {
            for command in [
                "ip link set lo up",
                "ip link set eth0 up",
                &format!("ip address add {}/24 dev eth0", host.address),
                &format!("ethtool --features eth0 {LINK_FEATURES}"),
            ] {
                by_hand(&host.namespace, command)?;
            }
        }
        Ok(Self {
            name,
            ends: (first.namespace.clone(), second.namespace.clone(), second.address.into()),
            hosts: [first, second],
            nodes: Vec::new(),
            wireguard_go: Vec::new(),
            tunnels: Vec::new(),
            directory: TempDir::new()?,
        })
    }

    pub(super) async fn add_wireguard_go(&mut self, program: &Path) -> Result<()> {
        let [first, second] = self.hosts.each_ref().map(|host| host.address);
        for ((host, other), is_first) in
            self.hosts.iter_mut().zip([second, first]).zip([true, false])
        {
            let tunnel = WireGuardGo::start(program, host, other, is_first).await?;
            (host.address, self.ends.2) = (tunnel.address, tunnel.address.into());
            self.tunnels.push(tunnel.pid());
            self.wireguard_go.push(tunnel);
        }
        Ok(())
    }

    pub(super) async fn add_encrypted_overlay(
        &mut self,
        namespaces: &Namespaces,
        binaries: &Binaries,
    ) -> Result<()> {
        for host in &self.hosts {
            // An existing TUN device selects the userspace tunnel on a kernel with WireGuard too.
            by_hand(&host.namespace, "ip tuntap add nn-wg mode tun")?;
        }
        self.add_overlay(namespaces, binaries, &["init"]).await?;
        for node in &self.nodes {
            let tunnel = node.pid().and_then(tunnel_of);
            self.tunnels.push(tunnel.with_context(|| format!("{} runs no {TUNNEL}", node.name()))?);
        }
        Ok(())
    }

    pub(super) async fn add_unencrypted_overlay(
        &mut self,
        namespaces: &Namespaces,
        binaries: &Binaries,
    ) -> Result<()> {
        self.add_overlay(namespaces, binaries, &["init", "--no-encryption"]).await
    }

    pub(super) fn measure(&self, time: Duration) -> Result<Sample> {
        let (from, to, address) = (&self.ends.0, &self.ends.1, self.ends.2);
        first_answer(from, address, Duration::from_millis(20)).context(self.name)?;
        let round_trip = percentile(&round_trips(from, address, PINGS)?, 50).unwrap_or_default();
        let (began, cpu_before) = (Instant::now(), self.cpu_time()?);
        let gigabits_per_second = stream(from, to, address, address, time)?;
        let cores = self.cpu_time()?.saturating_sub(cpu_before).div_duration_f64(began.elapsed());
        let resident = self.tunnels.iter().map(|pid| resident(*pid)).collect::<Result<Vec<_>>>()?;
        Ok(Sample {
            bytes_per_cpu_second: gigabits_per_second * 1e9 / 8.0 / cores,
            gigabits_per_second,
            round_trip_us: round_trip.as_secs_f64() * 1e6,
            tunnel_resident_bytes: u32::try_from(resident.into_iter().max().unwrap_or(0))?.into(),
        })
    }

    /// Creates a cluster with these arguments, and an overlay network with a sandbox on each host.
    async fn add_overlay(
        &mut self,
        namespaces: &Namespaces,
        binaries: &Binaries,
        init: &[&str],
    ) -> Result<()> {
        let [mut first, mut second] = self.hosts.each_ref().map(|host| {
            let (name, address) =
                (format!("n{}", host.address.octets()[3]), (host.address, CLUSTER_PORT));
            Node::new(
                binaries.clone(),
                self.directory.path(),
                &name,
                SocketAddr::from(address),
                LAN_PROFILE,
            )
            .on(host.clone())
        });
        let token = first.netnode(init).await?.succeeded()?.stdout;
        first.start().await?;
        second.join(token.trim(), &[first.address()]).await?;
        second.start().await?;
        let sandbox = |end| namespaces.make(&format!("{}-{end}", self.name));
        let (from, to, nodes) = (sandbox("sender")?, sandbox("receiver")?, [first, second]);
        for node in &nodes {
            node.wait_alive(nodes.len()).await?;
        }
        create_overlay(&nodes, NETWORK).await?;
        plug(&nodes[0], NETWORK, "sender", &from).await?;
        let receiver = plug(&nodes[1], NETWORK, "receiver", &to).await?;
        let address = *addresses(&receiver)?.first().context("the receiver has no address")?;
        (self.ends, self.nodes) = ((from, to, address), nodes.into());
        Ok(())
    }

    /// The sender and the receiver are threads of this process. The kernel charges its packet processing to the thread
    /// that causes it.
    fn cpu_time(&self) -> Result<Duration> {
        let own = Duration::from(ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?);
        let mut others =
            self.nodes.iter().filter_map(Node::pid).chain(self.tunnels.iter().copied());
        others.try_fold(own, |sum, pid| Ok(sum + scheduled(pid)?.ran))
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        // netnode's tunnel outlives the daemon, and ends only with its link.
        self.nodes.clear();
        for host in &self.hosts {
            let _ = by_hand(&host.namespace, "ip link delete nn-wg");
        }
    }
}

/// The tunnel process that a daemon has started.
fn tunnel_of(daemon: u32) -> Option<u32> {
    let (name, parent) = (format!("Name:\t{TUNNEL}\n"), format!("PPid:\t{daemon}\n"));
    fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let pid = entry.file_name().to_str()?.parse().ok()?;
        (status.contains(&name) && status.contains(&parent)).then_some(pid)
    })
}
