//! The reasons why a Docker network can't join a cluster network.

use alloc::string::String;

use netnode_api::error::Problem;

/// Why a Docker network can't be registered, and what the user can do.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Refusal {
    /// The subnet belongs to the cluster network with this name.
    #[error(
        "the subnet is already in use by cluster network {0}, and subnets must be unique across all hosts. Create \
         your network with another subnet or, to share network {0}, with the driver option `netnode.network={0}`"
    )]
    SubnetTaken(String),
    /// The name belongs to a project of `netdbctl compose` on other hosts.
    #[error(
        "network {network} belongs to Compose project {project}, in which this host takes no part. To take part, run \
         `netdbctl compose` in the project's directory. If your project is unrelated, give its network another name"
    )]
    ForeignProject {
        /// The name of the network.
        network: String,
        /// The name of the project.
        project: String,
    },
    /// The cluster network with this name has other subnets than netnode has allocated.
    #[error(
        "network {0} already exists in the cluster, but Docker chose a different subnet for it. In a \
         Compose file, write `ipam: {{ driver: \"null\" }}`, run `docker compose stop && docker network rm {0}`, \
         and repeat your `up` command with `--force-recreate`. \
         With `docker network create`, use `--ipam-driver null` or `--ipam-opt netnode.network={0}`"
    )]
    OtherSubnet(String),
    /// The cluster network has other settings.
    #[error("{}", .0.message)]
    Differs(Problem),
    /// The cluster can't have such a network.
    #[error("{0}")]
    Unsupported(String),
}
