//! Hosts and sandboxes as network namespaces, connected by a switch, for the thread of one test.
//!
//! The thread has a mount and a network namespace of its own. Everything that it creates is in them, so nothing is
//! left when the test ends, even if it fails, and the machine itself can't be touched.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use netdb_gossip_core::identity::{Name, NodeId};
use netdb_tests::{
    hosts::Hosts,
    namespaces::{self, Namespaces, set_apart},
    skips,
};
use netnode::dataplane::{
    reconcile::{Report, reconcile},
    reconciler::RETRY,
};
use netnode_kernel::{Kernel, Linux};
use netnode_plan::{
    cow_map::CowMap,
    host::{
        desired::Desired,
        links::{Attached, Interface, Netns, Wanted},
        overlay::{self, Outcome},
        tunnels::Tunnels,
    },
    records::{
        Driver, EndpointId, EndpointRecord, LinkName, Mac, NetworkId, NetworkOptions,
        NetworkRecord, Subnet,
    },
    tables::Row,
};

use crate::saved_ruleset;

/// MTU of the wires between hosts.
pub(crate) const UNDERLAY_MTU: u32 = 1500;

/// How long a host may take to reach its desired state.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn link(text: &str) -> LinkName {
    LinkName::new(text).unwrap()
}

/// The hosts and namespaces of a test.
pub(crate) struct Lab {
    namespaces: Namespaces,
    pub(crate) hosts: Vec<Host>,
    /// The namespaces whose nftables rulesets are checked when the test ends. This list is separate from `hosts`,
    /// because tests may remove entries from `hosts`.
    rulesets: Vec<PathBuf>,
}

/// A host: a namespace with an address, and the kernel interface of its netnode.
pub(crate) struct Host {
    pub(crate) node: NodeId,
    pub(crate) kernel: Linux,
    pub(crate) namespace: PathBuf,
    pub(crate) v4: String,
    pub(crate) v6: String,
}

impl Lab {
    /// Prints a message and returns `None` if namespaces are unavailable.
    pub(crate) fn new(test: &str, hosts: u8) -> Option<Self> {
        if let Err(why) = set_apart() {
            skips::left_out(test, &why);
            return None;
        }
        let Hosts { namespaces, hosts, .. } = Hosts::dual_stack(hosts).unwrap();
        let rulesets = hosts.iter().map(|host| host.namespace.clone()).collect();
        let hosts = (1..).zip(hosts).map(|(number, host)| {
            let folder = namespaces.folder().join(format!("nets{number}"));
            Host {
                node: NodeId([number; 16]),
                kernel: Linux::within(File::open(&host.namespace).unwrap(), folder).unwrap(),
                namespace: host.namespace,
                v4: host.address.to_string(),
                v6: format!("2001:db8::{number}"),
            }
        });
        Some(Self { hosts: hosts.collect(), namespaces, rulesets })
    }

    /// A namespace as a container runtime makes one.
    pub(crate) fn namespace(&self, name: &str) -> PathBuf {
        self.namespaces.make(name).unwrap()
    }

    /// A network namespace that a new user namespace owns, as with Docker's `userns-remap`.
    pub(crate) fn remapped_namespace(&self, name: &str) -> PathBuf {
        let path = self.namespaces.folder().join(name);
        File::create(&path).unwrap();
        let mut unshare = Command::new("unshare");
        unshare.args(["--user", "--net", "sh", "-c", "echo; exec cat"]);
        let mut holder = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        holder.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let mut mount = Command::new("mount");
        mount.arg("--bind").arg(format!("/proc/{}/ns/net", holder.id())).arg(&path);
        assert!(mount.status().unwrap().success());
        // `wait` closes the standard input of the process that holds the namespace, which makes it exit.
        holder.wait().unwrap();
        path
    }

    /// Removes a namespace, as a container runtime does.
    pub(crate) fn remove_namespace(&self, namespace: &Path) {
        self.namespaces.remove(namespace).unwrap();
    }

    /// Connects or disconnects a host's cable. Without it, the host's containers are unreachable too, as in a power cut.
    pub(crate) fn set_connected(&self, host: usize, is_connected: bool) {
        let verb =
            if is_connected { "del dev eth0 root" } else { "add dev eth0 root pfifo limit 0" };
        by_hand(&self.hosts[host].namespace, &format!("tc qdisc {verb}"));
    }

    /// The file on which a host mounts the namespace of a network.
    pub(crate) fn network_namespace(&self, host: usize, network: NetworkId) -> PathBuf {
        self.namespaces.folder().join(format!("nets{}", host + 1)).join(network.to_string())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !thread::panicking() {
            self.rulesets
                .iter()
                .filter(|host| host.exists())
                .for_each(|host| saved_ruleset::assert_it_loads(host));
        }
    }
}

/// Runs code in a namespace.
pub(crate) fn inside<T: Send>(namespace: &Path, work: impl FnOnce() -> T + Send) -> T {
    namespaces::inside(namespace, work).unwrap()
}

/// Runs an administrator's command in a namespace, and returns its output.
pub(crate) fn by_hand(namespace: &Path, command: &str) -> String {
    namespaces::by_hand(namespace, command).unwrap()
}

/// Runs an `nft list` command for a table or map that netnode may be about to create or replace. Returns `None` while
/// the object doesn't exist.
pub(crate) fn list_if_present(namespace: &Path, command: &str) -> Option<String> {
    match namespaces::by_hand(namespace, command) {
        Err(error) if error.to_string().contains("No such file or directory") => None,
        listed => Some(listed.unwrap()),
    }
}

/// Runs a command line in a namespace, as a user would paste it.
pub(crate) fn in_shell(namespace: &Path, line: &str) {
    let run = || Command::new("sh").args(["-c", line]).output().unwrap();
    let output = inside(namespace, run);
    assert!(output.status.success(), "{line}: {output:?}");
}

/// The names of the links in a namespace.
pub(crate) fn links(namespace: &Path) -> Vec<String> {
    namespaces::links(namespace).unwrap()
}

/// A network and its rows, as every node sees them.
pub(crate) struct Net {
    pub(crate) id: NetworkId,
    pub(crate) record: NetworkRecord,
    pub(crate) v6_underlay: bool,
    /// Each endpoint's host index, sandbox path, interface name and record.
    pub(crate) endpoints: BTreeMap<EndpointId, (usize, PathBuf, LinkName, EndpointRecord)>,
}

impl Net {
    pub(crate) fn new(number: u8, subnets: &[&str]) -> Self {
        let subnets = subnets.iter().map(|text| Subnet::of(text.parse().unwrap())).collect();
        let vni = Some(4096 + u32::from(number));
        let options = NetworkOptions { vni, ..NetworkOptions::default() };
        let name = Name::new(&format!("net{number}")).unwrap();
        let driver = Driver::Overlay;
        let record = NetworkRecord { name, driver, subnets, options, created_us: 1 };
        let id = NetworkId([number; 16]);
        Self { id, record, v6_underlay: false, endpoints: BTreeMap::new() }
    }

    /// Attaches a sandbox to the network, as its n-th endpoint.
    pub(crate) fn attach(&mut self, lab: &Lab, host: usize, sandbox: &Path, nth: u8) -> EndpointId {
        let id = EndpointId([nth; 16]);
        let addresses = self.record.subnets.iter().map(|subnet| {
            let base = subnet.prefix.addr().to_string();
            let base = base.strip_suffix(['0', ':']).unwrap();
            let base = if base.ends_with('.') { base.to_owned() } else { format!("{base}:") };
            format!("{base}{nth}/{}", subnet.prefix.prefix_len()).parse().unwrap()
        });
        let [.., number] = self.id.0;
        let record = EndpointRecord {
            network: self.id,
            name: Name::new(&format!("e{nth}")).unwrap(),
            aliases: vec![],
            addresses: addresses.collect(),
            mac: Mac([2, 0, 0, 0, number, nth]),
            netns: sandbox.display().to_string(),
            tunnels: vec![self.local(&lab.hosts[host])],
            moves: 0,
            mtu: 1450,
            backend: None,
        };
        let free = (0..16)
            .map(|n| link(&format!("eth{n}")))
            .find(|name| !links(sandbox).contains(&name.as_str().to_owned()));
        self.endpoints.insert(id, (host, sandbox.to_owned(), free.unwrap(), record));
        id
    }

    fn local(&self, host: &Host) -> std::net::IpAddr {
        if self.v6_underlay { &host.v6 } else { &host.v4 }.parse().unwrap()
    }

    /// The desired state of a host.
    pub(crate) fn desired(&self, lab: &Lab, number: usize) -> Outcome {
        let host = &lab.hosts[number];
        let rows = self.endpoints.iter().map(|(id, (on, _, _, record))| {
            let owner = lab.hosts[*on].node;
            ((owner, *id), Row { owner, live: true, record })
        });
        let here = self.endpoints.iter().filter(|(_, (on, ..))| *on == number);
        let attached = here.map(|(id, (_, sandbox, interface, _))| {
            let sandbox = sandbox.to_str().unwrap().to_owned();
            (
                *id,
                Attached {
                    netns: sandbox,
                    interface: interface.clone(),
                    default_route: false,
                    handed_over: false,
                    beside_docker: false,
                },
            )
        });
        desired_with_endpoints(&overlay::Network {
            id: self.id,
            record: &self.record,
            node: host.node,
            tunnels: &Tunnels::at(self.local(host)),
            port: overlay::DEFAULT_PORT,
            sealed_port: overlay::DEFAULT_PORT + 1,
            underlay_mtu: UNDERLAY_MTU,
            peers: vec![],
            endpoints: rows.collect(),
            attached: attached.collect(),
            heard: true,
        })
    }
}

/// The desired state of one host for these networks. The sandboxes in `left` must have no links, unless they still have
/// an endpoint.
pub(crate) fn wanted(lab: &Lab, host: usize, nets: &[&Net], left: &[&Path]) -> Wanted {
    let mut wanted = Wanted::new();
    for sandbox in left {
        wanted.insert(Netns::Sandbox(sandbox.to_str().unwrap().into()), CowMap::new());
    }
    for net in nets {
        let outcome = net.desired(lab, host);
        assert_eq!(outcome.remote.settled.clashes, []);
        for (place, links) in &outcome.wanted.links {
            wanted.update(place.clone(), |there| there.insert_all(links));
        }
    }
    wanted
}

/// Brings every host to its desired state.
pub(crate) fn settle(lab: &mut Lab, nets: &[&Net]) -> Vec<Report> {
    let wants: Vec<Wanted> =
        (0..lab.hosts.len()).map(|host| wanted(lab, host, nets, &[])).collect();
    lab.hosts
        .iter_mut()
        .zip(wants)
        .map(|(host, wanted)| settle_one(&mut host.kernel, &wanted))
        .collect()
}

/// Reconciles one host repeatedly until no work is left, as the daemon would. One pass may not be enough, because the
/// kernel frees the VNI of a deleted namespace only after a short delay.
pub(crate) fn settle_one<W: Clone + Into<Desired>>(kernel: &mut impl Kernel, wanted: &W) -> Report {
    let wanted = wanted.clone().into();
    let deadline = Instant::now() + RECONCILE_TIMEOUT;
    loop {
        let report = reconcile(kernel, &wanted).unwrap();
        if report.is_settled() && report.obstacles.is_empty() {
            return report;
        }
        assert!(Instant::now() < deadline, "{report:?}");
        thread::sleep(RETRY);
    }
}

/// The desired state of a network together with the interfaces of its local endpoints.
fn desired_with_endpoints(network: &overlay::Network<'_>) -> Outcome {
    let mut outcome = overlay::desired(network);
    if network.record.options.vni.is_none() {
        return outcome;
    }
    for (id, attached) in &network.attached {
        let Some(row) = network.endpoints.get(&(network.node, *id)) else { continue };
        let (mac, addresses) = (row.record.mac, row.record.addresses.clone());
        let interface = Interface { id: *id, attached: attached.clone(), mac, addresses };
        let links =
            overlay::plug((network.id, network.record), outcome.mtu, interface, &outcome.lost);
        outcome.wanted.absorb(&links);
    }
    outcome
}
