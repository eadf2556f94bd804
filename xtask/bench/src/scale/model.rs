//! The generated network: its rows, and the kernel state and DNS answers that they must produce.

use std::{collections::BTreeSet, net::Ipv4Addr, path::Path};

use anyhow::{Context, Result, ensure};
use netdb_core::{
    entry::Lifetime,
    node::{CLUSTER_NETWORK, Operation, Write},
};
use netdb_gossip_core::identity::Name;
use netdb_tests::{dns::Asker, namespaces::by_hand};
use netnode_plan::records::{
    self, Backend, ENDPOINTS, EndpointRecord, Mac, NetworkId, PEER_KEY, PEERS, PeerRecord, Record,
    SERVICES, ServiceMode, ServiceRecord,
};

use super::hosts::address;

pub(super) const NETWORK: &str = "large";
pub(super) const SUBNET: &str = "10.64.0.0/16";
pub(super) const ENDPOINTS_PER_HOST: u32 = 20;
const ENDPOINTS_PER_SERVICE: u32 = 10;
const FIRST_VIP: Ipv4Addr = Ipv4Addr::new(10, 64, 64, 0);
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 64, 128, 0);
const MTU: u32 = 1450;

/// Hosts, services and endpoints are identified by consecutive numbers.
pub(super) struct Model {
    network: NetworkId,
    pub(super) scope: Name,
    pub(super) hosts: u32,
    pub(super) services: u32,
    pub(super) running: BTreeSet<u32>,
    pub(super) stopped: BTreeSet<u32>,
    /// The endpoints of failed hosts. They keep their tunnel entries, because they may still be running.
    pub(super) lost: BTreeSet<u32>,
}

impl Model {
    pub(super) fn new(network: &str, endpoints: u32) -> Result<Self> {
        Ok(Self {
            network: network.parse()?,
            scope: Name::new(network)?,
            hosts: endpoints / ENDPOINTS_PER_HOST,
            services: endpoints / ENDPOINTS_PER_SERVICE,
            running: (0..endpoints).collect(),
            stopped: BTreeSet::new(),
            lost: BTreeSet::new(),
        })
    }

    pub(super) fn host_of(&self, endpoint: u32) -> u32 {
        endpoint % self.hosts
    }

    fn service_of(&self, endpoint: u32) -> u32 {
        endpoint / ENDPOINTS_PER_SERVICE % self.services
    }

    fn mac_of(&self, endpoint: u32) -> Mac {
        Mac::of(self.network, address_of(endpoint).into())
    }

    pub(super) fn peer_row(&self, host: u32) -> Result<Write> {
        self.row(PEERS, PEER_KEY, &PeerRecord { tunnels: vec![address(host).ip()], mtu: MTU })
    }

    pub(super) fn service_row(&self, service: u32) -> Result<Write> {
        let name = Name::new(&format!("s{service}"))?;
        let mut record = ServiceRecord::new(name, self.network, ServiceMode::Vip);
        record.vips.push(vip_of(service).into());
        let row = self.row(SERVICES, &key(service), &record)?;
        Ok(Write { network: Name::new(CLUSTER_NETWORK)?, lifetime: Lifetime::Cluster, ..row })
    }

    pub(super) fn endpoint_row(&self, endpoint: u32) -> Result<Write> {
        let name = Name::new(&format!("e{endpoint}"))?;
        let service = Name::new(&format!("s{}", self.service_of(endpoint)))?;
        let record = EndpointRecord {
            network: self.network,
            name: name.clone(),
            aliases: Vec::new(),
            addresses: vec![format!("{}/16", address_of(endpoint)).parse()?],
            mac: self.mac_of(endpoint),
            netns: format!("/var/run/docker/netns/{endpoint:012x}"),
            tunnels: vec![address(self.host_of(endpoint)).ip()],
            moves: 0,
            mtu: MTU,
            backend: Some(Backend::new(service, name)),
        };
        self.row(ENDPOINTS, &key(endpoint), &record)
    }

    fn row(&self, table: &str, key: &[u8], record: &impl Record) -> Result<Write> {
        Ok(Write {
            network: self.scope.clone(),
            table: Name::new(table)?,
            lifetime: Lifetime::Owner,
            key: key.to_vec(),
            operation: Operation::Upsert,
            value: records::encode(record).into(),
        })
    }

    /// Checks that an endpoint's name resolves exactly while it runs.
    pub(super) fn check_name(&self, asker: &mut Asker, endpoint: u32) -> Result<()> {
        let found = asker.addresses(&format!("e{endpoint}.{NETWORK}"))?;
        let expected = self.running.contains(&endpoint).then(|| address_of(endpoint));
        ensure!(found == expected.as_slice(), "e{endpoint} resolves to {found:?}");
        Ok(())
    }

    pub(super) fn check_names(&self, asker: &mut Asker) -> Result<()> {
        for service in 0..self.services {
            let found = asker.addresses(&format!("s{service}.{NETWORK}"))?;
            ensure!(found == [vip_of(service)], "s{service} resolves to {found:?}");
        }
        self.running
            .union(&self.lost)
            .chain(&self.stopped)
            .try_for_each(|endpoint| self.check_name(asker, *endpoint))
    }

    /// Checks the neighbours and the forwarding entries of the tunnel.
    pub(super) fn check_tunnel(&self, namespace: &Path) -> Result<()> {
        let known = &self.running | &self.lost;
        let neighbours = by_hand(namespace, "ip -4 neighbour show nud permanent")?;
        let expected = |it| format!("{} {}", address_of(it), self.mac_of(it));
        Self::compare("neighbours", &known, &pairs(neighbours.lines(), " lladdr "), expected)?;
        let entries = by_hand(namespace, "bridge fdb show")?;
        // The tunnel also has an entry for each host.
        let macs: BTreeSet<_> =
            known.union(&self.stopped).map(|it| self.mac_of(*it).to_string()).collect();
        let entries = entries
            .lines()
            .filter(|line| line.split(' ').next().is_some_and(|mac| macs.contains(mac)));
        let expected = |it| format!("{} {}", self.mac_of(it), address(self.host_of(it)).ip());
        Self::compare("forwarding entries", &known, &pairs(entries, " dst "), expected)
    }

    pub(super) fn check_backends(&self, sandbox: &Path) -> Result<()> {
        let map = by_hand(sandbox, "nft list map inet netnode slots-v4")?;
        let (_, elements) = map.split_once("elements = {").context("there are no backends")?;
        let expected = |it| format!("{} {}", vip_of(self.service_of(it)), address_of(it));
        Self::compare("backends", &self.running, &pairs(elements.split(','), " : "), expected)
    }

    fn compare(
        what: &str,
        endpoints: &BTreeSet<u32>,
        found: &BTreeSet<String>,
        entry_of: impl Fn(u32) -> String,
    ) -> Result<()> {
        let expected: BTreeSet<_> = endpoints.iter().copied().map(entry_of).collect();
        let (missing, extra) =
            (expected.difference(found).next(), found.difference(&expected).next());
        ensure!(
            missing.or(extra).is_none(),
            "found {} {what} instead of {}: {missing:?} is missing, and {extra:?} is unexpected",
            found.len(),
            expected.len()
        );
        Ok(())
    }
}

/// Joins the first word of each line with the word after `separator`.
fn pairs<'a>(lines: impl Iterator<Item = &'a str>, separator: &str) -> BTreeSet<String> {
    let pair = |line: &str| {
        let (left, right) = line.split_once(separator)?;
        Some(format!("{} {}", left.split_whitespace().next()?, right.split_whitespace().next()?))
    };
    lines.filter_map(pair).collect()
}

fn key(number: u32) -> [u8; 16] {
    (u128::from(number) + 1).to_le_bytes()
}

fn address_of(endpoint: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + endpoint)
}

fn vip_of(service: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(FIRST_VIP.to_bits() + service)
}
