//! Detects the kernel features that drivers need, by trying each in a temporary network namespace.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    net::{Ipv4Addr, Ipv6Addr, UdpSocket},
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    thread,
};

use netnode_plan::{
    host::{
        firewall::{BridgeTracking, Capability, Edits},
        links::{Kind, Link, Mark, Netns},
        reconcile::Action,
    },
    records::{Family, LinkName, MacvlanMode, NetworkId},
};
use nix::{
    errno::Errno,
    sched::{CloneFlags, unshare},
};

use super::{
    act::Session, filter, forwarding::read_number, namespace::Namespaces, notifications::Watches,
    socket::Socket, xfrm::can_encrypt,
};

/// Returns the lowest port that unprivileged users can bind.
pub fn unprivileged_ports() -> Option<u32> {
    read_number("/proc/sys/net/ipv4/ip_unprivileged_port_start")
}

/// The current and maximum number of conntrack entries on this host.
pub fn conntrack_fill() -> Option<(u32, u32)> {
    let read = |what| read_number(&format!("/proc/sys/net/netfilter/nf_conntrack_{what}"));
    read("count").zip(read("max"))
}

/// A feature that this kernel does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this host's kernel does not support {what} ({option}), so {without}")]
pub struct MissingFeature {
    /// The feature's name in messages.
    pub what: &'static str,
    /// The kernel configuration option that enables the feature.
    pub option: &'static str,
    /// The consequence of the missing feature, as shown to the user.
    pub without: &'static str,
}

const BRIDGES: MissingFeature = MissingFeature {
    what: "bridges",
    option: "CONFIG_BRIDGE",
    without: "overlay and bridge networks do not work",
};
const VETH: MissingFeature =
    MissingFeature { what: "veth pairs", option: "CONFIG_VETH", ..BRIDGES };
const VXLAN: MissingFeature = MissingFeature {
    what: "VXLAN",
    option: "CONFIG_VXLAN",
    without: "overlay networks do not work",
};
const MACVLAN: MissingFeature = MissingFeature {
    what: "macvlan",
    option: "CONFIG_MACVLAN",
    without: "macvlan networks do not work",
};
const VLAN: MissingFeature = MissingFeature {
    what: "802.1Q VLANs",
    option: "CONFIG_VLAN_8021Q",
    without: "a macvlan network cannot use a VLAN such as eth0.41 as its parent",
};
const FILTER: MissingFeature = MissingFeature {
    what: "nftables with NAT",
    option: "CONFIG_NF_TABLES",
    without: "outbound traffic from containers and published ports do not work",
};
const IPSEC: MissingFeature = MissingFeature {
    what: "IPsec with AES-GCM",
    option: "CONFIG_INET_ESP",
    without: "encrypted overlay networks do not work",
};
const BRIDGE_FILTER: MissingFeature = MissingFeature {
    what: "nftables on bridges",
    option: "CONFIG_NF_TABLES_BRIDGE",
    without: "while br_netfilter is loaded, containers on overlay networks cannot connect to published ports that \
         forward to their own host",
};
/// The egress hook (Linux 5.16), which limits the bandwidth of the traffic that containers send.
pub const EGRESS: MissingFeature = MissingFeature {
    what: "the netfilter egress hook",
    option: "CONFIG_NETFILTER_EGRESS",
    without: "egress bandwidth limits do not work",
};
const SCTP: MissingFeature = MissingFeature {
    what: "connection tracking for SCTP",
    option: "CONFIG_NF_CT_PROTO_SCTP",
    without: "published SCTP ports do not work",
};
const TIMEOUTS: MissingFeature = MissingFeature {
    what: "timeout policies for connection tracking",
    option: "CONFIG_NF_CONNTRACK_TIMEOUT",
    without: "half-closed connections to services and published ports hang after being idle for 60 seconds",
};
const V6: MissingFeature = MissingFeature {
    what: "IPv6",
    option: "CONFIG_IPV6",
    without: "containers cannot be attached to networks with IPv6 subnets",
};

/// Returns the feature to report as missing if the kernel cannot create links of this kind.
pub fn missing_feature(kind: &Kind) -> Option<MissingFeature> {
    match kind {
        Kind::Bridge => Some(BRIDGES),
        Kind::Vxlan { .. } => Some(VXLAN),
        Kind::Veth { .. } => Some(VETH),
        Kind::VethEnd => None,
        Kind::Macvlan { .. } => Some(MACVLAN),
        Kind::Vlan { .. } => Some(VLAN),
    }
}

/// Returns the missing feature if the kernel can't NAT SCTP ports. Such a kernel still accepts the rules.
pub fn missing_sctp() -> Option<MissingFeature> {
    lacks_sctp(Path::new("/proc/sys/net/netfilter")).then_some(SCTP)
}

/// Whether conntrack is active but lacks SCTP. Conntrack has sysctls for each protocol that it supports, but they
/// appear only after a rule has needed connection tracking.
fn lacks_sctp(settings: &Path) -> bool {
    let has =
        |name: &str| settings.join(format!("nf_conntrack_{name}_timeout_established")).exists();
    has("tcp") && !has("sctp")
}

/// Whether this kernel has IPv6: it was built with it, and not started with `ipv6.disable=1`.
pub fn has_v6() -> bool {
    let tried = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0));
    tried.map_or_else(|error| error.raw_os_error() != Some(Errno::EAFNOSUPPORT as i32), |_| true)
}

/// Returns the features that the kernel lacks. The probes run in a temporary namespace and don't affect the
/// host.
///
/// # Errors
/// This process is not allowed to create namespaces.
pub fn missing_features() -> io::Result<Vec<MissingFeature>> {
    in_temporary_namespace(probe_features)
}

/// Whether the kernel's packet filter supports a capability. The capability's rules are installed once in a temporary
/// namespace, and the result is cached. If that trial can't run, this returns true and tries again at the next call;
/// the reconciler then reports any rules that the kernel rejects.
pub fn supports(capability: Capability) -> bool {
    static KNOWN: Mutex<BTreeMap<Capability, bool>> = Mutex::new(BTreeMap::new());
    let known = || KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(result) = known().get(&capability) {
        return *result;
    }
    let result = try_rules(&capability.trial());
    known().extend(result.map(|it| (capability, it)));
    result.unwrap_or(true)
}

/// How this kernel tracks bridged connections, or `None` if it can't enforce ingress rules. `br_netfilter` is
/// used only if it is already loaded, because loading it affects all bridges of the host.
pub fn bridge_tracking() -> Option<BridgeTracking> {
    let is_available = |tracking: &BridgeTracking| {
        (*tracking == BridgeTracking::Native || Path::new("/proc/sys/net/bridge").exists())
            && supports(Capability::Ingress(*tracking))
    };
    [BridgeTracking::Native, BridgeTracking::Netfilter].into_iter().find(is_available)
}

/// Whether the kernel accepts these nftables edits in a new, empty namespace. Returns `None` if the trial could not
/// run.
fn try_rules(edits: &Edits) -> Option<bool> {
    let install = || {
        let mut socket = Socket::netfilter()?;
        let generation = filter::generation(&mut socket)?;
        filter::edit(&mut socket, generation, edits)
    };
    verdict(in_temporary_namespace(|_| Ok(install())).ok()?)
}

/// Interprets the result of a feature trial: `Some(true)` on success, `Some(false)` if the error means that the kernel
/// lacks the feature, and `None` if the trial lacked resources or privileges.
fn verdict(result: io::Result<()>) -> Option<bool> {
    use Errno::{EAFNOSUPPORT, EINVAL, ENOENT, EOPNOTSUPP, EPROTO, EPROTONOSUPPORT};
    let Err(error) = result else { return Some(true) };
    let code = Errno::from_raw(error.raw_os_error()?);
    matches!(code, EOPNOTSUPP | ENOENT | EINVAL | EPROTO | EPROTONOSUPPORT | EAFNOSUPPORT)
        .then_some(false)
}

pub(super) fn in_temporary_namespace<T: Send>(
    attempt: impl FnOnce(File) -> io::Result<T> + Send,
) -> io::Result<T> {
    thread::scope(|scope| {
        let tried = thread::Builder::new().spawn_scoped(scope, || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            attempt(File::open("/proc/thread-self/ns/net")?)
        })?;
        tried.join().unwrap_or_else(|_| {
            Err(io::Error::other("the thread that detects kernel features failed"))
        })
    })
}

fn probe_features(netns: File) -> io::Result<Vec<MissingFeature>> {
    let namespaces = Namespaces::new(netns, PathBuf::new());
    let name = |text: &str| LinkName::new(text).map_err(io::Error::other);
    let (bridge, peer) = (name("bridge")?, name("peer")?);
    let local = Ipv4Addr::LOCALHOST.into();
    // Create the bridge first, because the macvlan and VLAN test links use it as their parent.
    let kinds = [
        (BRIDGES, bridge.clone(), Kind::Bridge),
        (VETH, name("veth")?, Kind::Veth { peer_at: Netns::Host, peer }),
        (VXLAN, name("vxlan")?, Kind::Vxlan { vni: 1, port: 4789, local, low_ports: true }),
        (
            MACVLAN,
            name("macvlan")?,
            Kind::Macvlan { parent: bridge.clone(), mode: MacvlanMode::Bridge },
        ),
        (VLAN, name("vlan")?, Kind::Vlan { parent: bridge, id: 2 }),
    ];
    let mut watches = Watches::new(&namespaces.open(&Netns::Host)?)?;
    let mut missing = Vec::new();
    for (feature, name, kind) in kinds {
        let link = Box::new(Link::new(Mark::network(NetworkId([0; 16])), kind, 1500));
        let made = [Action::AddLink { at: Netns::Host, name, link }];
        let failures = Session::new(&namespaces, &mut watches, &mut BTreeMap::new()).act(&made);
        let unknown = |error: &io::Error| error.raw_os_error() == Some(Errno::EOPNOTSUPP as i32);
        if failures.iter().any(|failure| unknown(&failure.error)) {
            missing.push(feature);
        }
    }
    if supports(Capability::Networks) {
        let optional = [
            (EGRESS, Capability::EgressLimits),
            (BRIDGE_FILTER, Capability::Isolation),
            (TIMEOUTS, Capability::HalfClosed),
        ];
        missing.extend(
            optional.into_iter().filter(|(_, it)| !supports(*it)).map(|(feature, _)| feature),
        );
    } else {
        missing.push(FILTER);
    }
    missing.extend((!has_v6()).then_some(V6));
    let has_ipsec = can_encrypt(namespaces.open(&Netns::Host)?, Family::V4);
    missing.extend((!has_ipsec).then_some(IPSEC));
    Ok(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_feature_probe_is_inconclusive_if_it_lacks_resources_or_privileges() {
        let of = |code: Errno| verdict(Err(code.into()));
        assert_eq!([Errno::ENOMEM, Errno::EMFILE, Errno::EPERM, Errno::EAGAIN].map(of), [None; 4]);
        assert_eq!((of(Errno::EOPNOTSUPP), verdict(Ok(()))), (Some(false), Some(true)));
    }

    #[test]
    fn sctp_is_reported_missing_if_conntrack_supports_only_tcp() {
        let settings = tempfile::tempdir().unwrap();
        assert!(!lacks_sctp(settings.path()));
        for (name, lacks) in [("tcp", true), ("sctp", false)] {
            let setting = format!("nf_conntrack_{name}_timeout_established");
            File::create(settings.path().join(setting)).unwrap();
            assert_eq!(lacks_sctp(settings.path()), lacks);
        }
    }
}
