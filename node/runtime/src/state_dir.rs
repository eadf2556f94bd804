//! The one list of the state directory's entries, and of what `netdbctl leave` does with each entry.
//!
//! The names are part of the state format, and must never change. A file also appears as `NAME.new` while it is being
//! replaced, and as `NAME.damaged` once it has been set aside. `NAME.spare` holds its space for a full disk. In
//! Kubernetes, `former-cluster-…` holds an earlier state.

use std::path::Path;

use strum::{Display, IntoStaticStr, VariantArray};

/// A file or directory in the state directory. `state_dir.join(entry)` is its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display, IntoStaticStr, VariantArray)]
pub enum StateEntry {
    /// The host's private keys.
    #[strum(serialize = "identity")]
    Identity,
    /// The replicated tables and the cluster's keys.
    #[strum(serialize = "netdb.redb")]
    Store,
    /// The keys that sign evictions. Each file's name continues with the ID of its cluster.
    #[strum(serialize = "authority-")]
    Authority,

    /// The local endpoints, and the addresses that they have released.
    #[strum(serialize = "endpoints.json")]
    Endpoints,
    /// The addresses at which the cluster can be found again.
    #[strum(serialize = "contacts.json")]
    Contacts,
    /// The `name` and `advertise` settings that were passed to `netnode init` or `netnode join`.
    #[strum(serialize = "saved-settings.toml")]
    SavedSettings,
    /// Marks the host that created the cluster, which initially owns all address ranges.
    #[strum(serialize = "founder")]
    Founder,
    /// Names the host that this host replaces, until the takeover is complete.
    #[strum(serialize = "replaces")]
    Replaces,
    /// The firmware ID of the machine on which the host runs.
    #[strum(serialize = "machine.json")]
    Machine,
    /// Describes why the host is no longer a member.
    #[strum(serialize = "membership-fault")]
    MembershipFault,
    /// An empty file that marks the host as using IPv6. At boot, the host's addresses may not exist yet.
    #[strum(serialize = "ipv6")]
    Ipv6,
    /// The WireGuard key and peers. The file is absent on hosts that have never used WireGuard.
    #[strum(serialize = "wireguard.json")]
    WireGuard,
    /// A copy of the WireGuard state that `netnode init` or `netnode join` wrote. It exists until the daemon has
    /// published an announcement, from which a lost [`Self::WireGuard`] file can be restored instead.
    #[strum(serialize = "initial-wireguard.json")]
    InitialWireGuard,
    /// The tunnels for laptops and phones, including their private keys.
    #[strum(serialize = "devices.json")]
    Devices,
    /// The ports that an upgrade has kept open, and Docker's last answers that limit the ports of services.
    #[strum(serialize = "service-ports.json")]
    ServicePorts,
    /// The names of the networks that have policy rules.
    #[strum(serialize = "removed-networks.json")]
    RemovedNetworks,
    /// A cache of this host's rows for the read-only Docker API. It is ignored if damaged.
    #[strum(serialize = "docker-shared.json")]
    DockerShared,
    /// The journal of events.
    #[strum(serialize = "events.jsonl")]
    Events,
    /// A placeholder that is deleted when the disk is full. Only its size matters.
    #[strum(serialize = "reserve")]
    Reserve,

    /// The networks that exist only on this host.
    #[strum(serialize = "networks.json")]
    LocalNetworks,
    /// The Docker plugin's networks and their definitions.
    #[strum(serialize = "docker.json")]
    Docker,
    /// The Docker plugin's descriptions of local containers.
    #[strum(serialize = "docker-containers.json")]
    DockerContainers,
    /// The ports of the routing mesh that this host has opened.
    #[strum(serialize = "ingress-ports.json")]
    IngressPorts,
    /// The ports that processes on the host use.
    #[strum(serialize = "program-ports.json")]
    ProgramPorts,
    /// The last valid settings of the service.
    #[strum(serialize = "last-valid.toml")]
    LastValidSettings,
    /// The Kubernetes cluster that the state belongs to.
    #[strum(serialize = "kubernetes.json")]
    Kubernetes,

    /// Locks the directory. Every release writes its process ID into the file when it starts.
    #[strum(serialize = "lock")]
    Lock,
    /// The lock for which Kubernetes pods wait. Pods of earlier releases lock the same file.
    #[strum(serialize = "turn")]
    Turn,
    /// Tells the next process where to find the DNS sockets.
    #[strum(serialize = "sockets")]
    DnsHandover,
    /// Tells the next process where to find the socket of the read-only Docker API.
    #[strum(serialize = "docker-socket")]
    DockerHandover,
    /// The directory in which the namespaces of overlays are mounted.
    #[strum(serialize = "namespaces")]
    Namespaces,
    /// The path at which [`Self::Namespaces`] was last used. It identifies the mounts if the state directory is moved.
    #[strum(serialize = "location")]
    Location,
}

/// The owner of a [`StateEntry`], which decides how long the entry is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The netdb library, which deletes its own files when the host leaves.
    Netdb,
    /// The host's membership. The daemon deletes the file when the host leaves.
    Cluster,
    /// The host, which keeps the file when it leaves.
    Host,
    /// The running processes and the kernel. The entry holds nothing that a backup needs.
    Runtime,
}

impl StateEntry {
    /// All entries.
    pub const ALL: &[Self] = Self::VARIANTS;

    /// The entry's file name.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The entry's owner.
    pub fn owner(self) -> Owner {
        match self {
            Self::Identity | Self::Store => Owner::Netdb,
            Self::Endpoints
            | Self::Contacts
            | Self::SavedSettings
            | Self::Founder
            | Self::Replaces
            | Self::Machine
            | Self::MembershipFault
            | Self::Ipv6
            | Self::WireGuard
            | Self::InitialWireGuard
            | Self::Devices
            | Self::ServicePorts
            | Self::RemovedNetworks
            | Self::DockerShared
            | Self::Events
            | Self::Reserve => Owner::Cluster,
            Self::Authority
            | Self::LocalNetworks
            | Self::Docker
            | Self::DockerContainers
            | Self::IngressPorts
            | Self::ProgramPorts
            | Self::LastValidSettings
            | Self::Kubernetes => Owner::Host,
            Self::Lock
            | Self::Turn
            | Self::DnsHandover
            | Self::DockerHandover
            | Self::Namespaces
            | Self::Location => Owner::Runtime,
        }
    }
}

impl AsRef<Path> for StateEntry {
    fn as_ref(&self) -> &Path {
        Path::new(self.name())
    }
}
