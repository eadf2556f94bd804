//! Per-link sysctls. They are read through netlink, and mostly written through `/proc/sys/net`, which shows
//! the calling thread's namespace.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fs::{self, File},
    io::{self, Write},
    path::Path,
    sync::LazyLock,
};

use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    link::{AfSpecInet, AfSpecInet6, AfSpecUnspec, LinkAttribute},
    neighbour_table::{NeighbourTableAttribute, NeighbourTableMessage, NeighbourTableParameter},
};
use netnode_plan::{host::links::Setting, records::LinkName};
use rustix::fs::{Mode, OFlags, openat};

use super::socket::{Request, Socket};

/// Settings that all bridges of a namespace share.
const BRIDGE_SETTINGS: [Setting; 3] =
    [Setting::BridgeFilter, Setting::BridgeFilterV6, Setting::BridgeFilterArp];

const SYSCTL_DIR: &str = "/proc/sys/net";

/// The directory of a setting in [`SYSCTL_DIR`], and its path in that directory.
fn path(link: &LinkName, setting: Setting) -> (&'static str, String) {
    let bridge_sysctls = |what| ("bridge", format!("bridge-nf-call-{what}"));
    let neighbour_sysctls = |family, name| (family, format!("neigh/{link}/{name}"));
    let (family, name) = match setting {
        Setting::BridgeFilter => return bridge_sysctls("iptables"),
        Setting::BridgeFilterV6 => return bridge_sysctls("ip6tables"),
        Setting::BridgeFilterArp => return bridge_sysctls("arptables"),
        Setting::RetransTime => return neighbour_sysctls("ipv4", "retrans_time_ms"),
        Setting::RetransTimeV6 => return neighbour_sysctls("ipv6", "retrans_time_ms"),
        Setting::McastSolicit => return neighbour_sysctls("ipv4", "mcast_solicit"),
        Setting::McastSolicitV6 => return neighbour_sysctls("ipv6", "mcast_solicit"),
        Setting::DisableV6 => ("ipv6", "disable_ipv6"),
        Setting::AcceptRa => ("ipv6", "accept_ra"),
        Setting::AddrGenMode => ("ipv6", "addr_gen_mode"),
        Setting::Forwarding => ("ipv4", "forwarding"),
        Setting::ForwardingV6 => ("ipv6", "force_forwarding"),
        Setting::RpFilter => ("ipv4", "rp_filter"),
        Setting::SrcValidMark => ("ipv4", "src_valid_mark"),
        Setting::RouteLocalnet => ("ipv4", "route_localnet"),
    };
    (family, format!("conf/{link}/{name}"))
}

type SysctlValues = BTreeMap<Setting, u32>;

/// Extracts the sysctls from a link message. This is much faster than `/proc/sys`, where lookups slow down
/// with the number of namespaces. With `ipv6.disable=1`, the IPv6 values are missing.
pub(super) fn link_sysctls(attributes: &[LinkAttribute]) -> SysctlValues {
    // Check whether the `force_forwarding` sysctl exists. Older kernels lack it, and their link messages would make it
    // appear as 0.
    static HAS_FORCE_FORWARDING: LazyLock<bool> =
        LazyLock::new(|| Path::new("/proc/sys/net/ipv6/conf/all/force_forwarding").exists());
    let mut values = SysctlValues::new();
    let mut put = |setting, value: i32| {
        values.insert(setting, value.cast_unsigned());
    };
    let families = attributes.iter().filter_map(|attribute| match attribute {
        LinkAttribute::AfSpecUnspec(families) => Some(families),
        _ => None,
    });
    for family in families.flatten() {
        match family {
            AfSpecUnspec::Inet(reported) => {
                for part in reported {
                    let AfSpecInet::DevConf(conf) = part else { continue };
                    put(Setting::Forwarding, conf.forwarding);
                    put(Setting::RpFilter, conf.rp_filter);
                    put(Setting::SrcValidMark, conf.src_vmark);
                    put(Setting::RouteLocalnet, conf.route_localnet);
                }
            }
            AfSpecUnspec::Inet6(reported) => {
                for part in reported {
                    let AfSpecInet6::DevConf(conf) = part else { continue };
                    put(Setting::DisableV6, conf.disable_ipv6);
                    put(Setting::AcceptRa, conf.accept_ra);
                    put(Setting::AddrGenMode, conf.addr_gen_mode);
                    if *HAS_FORCE_FORWARDING {
                        put(Setting::ForwardingV6, conf.force_forwarding);
                    }
                }
            }
            _ => {}
        }
    }
    values
}

/// Settings of the bridges in the thread's namespace, where `br_netfilter` is loaded.
pub(super) fn bridge_sysctls(name: &LinkName) -> SysctlValues {
    let value = |setting| {
        let (directory, file) = path(name, setting);
        let text = fs::read_to_string(format!("{SYSCTL_DIR}/{directory}/{file}")).ok()?;
        Some((setting, text.trim().parse().ok()?))
    };
    BRIDGE_SETTINGS.into_iter().filter_map(value).collect()
}

/// Settings of neighbour discovery, by the index of the link.
pub(super) fn neighbour_sysctls(socket: &mut Socket) -> io::Result<BTreeMap<u32, SysctlValues>> {
    let asked = RouteNetlinkMessage::GetNeighbourTable(NeighbourTableMessage::default());
    let mut links: BTreeMap<u32, SysctlValues> = BTreeMap::new();
    for message in socket.dump(&asked)? {
        let RouteNetlinkMessage::NewNeighbourTable(table) = message else { continue };
        let (retransmit, solicit) = match table.header.family {
            AddressFamily::Inet => (Setting::RetransTime, Setting::McastSolicit),
            AddressFamily::Inet6 => (Setting::RetransTimeV6, Setting::McastSolicitV6),
            _ => continue,
        };
        let reported = table.attributes.into_iter().filter_map(|attribute| match attribute {
            NeighbourTableAttribute::Parms(reported) => Some(reported),
            _ => None,
        });
        let (mut index, mut values) = (None, SysctlValues::new());
        for part in reported.flatten() {
            match part {
                NeighbourTableParameter::Ifindex(of) => index = Some(of),
                NeighbourTableParameter::RetransTime(ms) => {
                    values.insert(retransmit, u32::try_from(ms).unwrap_or(u32::MAX));
                }
                NeighbourTableParameter::McastProbes(times) => {
                    values.insert(solicit, times);
                }
                _ => {}
            }
        }
        // Skip parameters that have no link index, which are the defaults for new links.
        if let Some(index) = index {
            links.entry(index).or_default().extend(values);
        }
    }
    Ok(links)
}

/// The family and parameter of a neighbour discovery setting. Netlink can change these, which is cheaper than a [`Writer`].
pub(super) fn neighbour_parameter(
    setting: Setting,
    value: u32,
) -> Option<(AddressFamily, NeighbourTableParameter)> {
    use NeighbourTableParameter::{McastProbes, RetransTime};
    Some(match setting {
        Setting::RetransTime => (AddressFamily::Inet, RetransTime(value.into())),
        Setting::RetransTimeV6 => (AddressFamily::Inet6, RetransTime(value.into())),
        Setting::McastSolicit => (AddressFamily::Inet, McastProbes(value)),
        Setting::McastSolicitV6 => (AddressFamily::Inet6, McastProbes(value)),
        _ => return None,
    })
}

/// The request that changes a neighbour discovery setting of a link; `None` for other settings.
pub(super) fn request(index: u32, setting: Setting, value: u32) -> Option<Request> {
    let (family, parameter) = neighbour_parameter(setting, value)?;
    let table = if family == AddressFamily::Inet { "arp_cache" } else { "ndisc_cache" };
    let mut message = NeighbourTableMessage::default();
    message.header.family = family;
    message.attributes = vec![
        NeighbourTableAttribute::Name(table.to_owned()),
        NeighbourTableAttribute::Parms(vec![NeighbourTableParameter::Ifindex(index), parameter]),
    ];
    Some((RouteNetlinkMessage::SetNeighbourTable(message), 0))
}

/// Writes sysctls in the calling thread's namespace.
///
/// Each directory of [`SYSCTL_DIR`] stays open, because its lookup scans the entries of all newer namespaces. A writer
/// must therefore be used in one namespace only.
#[derive(Debug, Default)]
pub(super) struct Writer {
    directories: BTreeMap<&'static str, File>,
}

impl Writer {
    /// Writes a sysctl, or does nothing if the kernel lacks it.
    pub(super) fn write(
        &mut self,
        link: &LinkName,
        setting: Setting,
        value: u32,
    ) -> io::Result<()> {
        // If opening fails, drop the cached directory handles and retry, because reloading a kernel module replaces its
        // sysctl directory.
        let opened = self.open(link, setting).or_else(|_| {
            self.directories.clear();
            self.open(link, setting)
        });
        match opened {
            Ok(mut file) => file.write_all(value.to_string().as_bytes()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn open(&mut self, link: &LinkName, setting: Setting) -> io::Result<File> {
        let (name, file) = path(link, setting);
        let directory = match self.directories.entry(name) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(File::open(Path::new(SYSCTL_DIR).join(name))?),
        };
        Ok(openat(&*directory, file, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?.into())
    }
}
