//! Arguments of `netdbctl host` and `netdbctl authority`.

use clap::Subcommand;

use super::{Format, Json};
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Host {
    /// List the hosts of the cluster (same as `netdbctl hosts`)
    #[command(alias = "list", after_help = help::MEMBERS)]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Remove hosts that are permanently down (same as `netdbctl ipam reclaim`)
    #[command(alias = "remove", after_help = help::HOST_RM)]
    Rm(super::ipam::Reclaim),
    /// Say whether this machine is a restored host or a clone
    #[command(after_help = help::HOST_CONFIRM)]
    Confirm {
        #[command(subcommand)]
        command: Confirm,
    },
    #[command(flatten)]
    Eviction(Node),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Confirm {
    /// Take the original machine's place in the cluster
    #[command(after_help = help::HOST_CONFIRM)]
    Restored {
        #[command(flatten)]
        json: Json,
    },
    /// Delete the copied identity and keys, without contacting the cluster
    #[command(after_help = help::HOST_CONFIRM)]
    Clone {
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Node {
    /// Permanently ban untrusted hosts from the cluster
    #[command(after_help = help::EVICT)]
    Evict {
        /// Hosts to evict (names, IDs or ID prefixes)
        #[arg(required = true, value_name = "HOST")]
        nodes: Vec<String>,
        /// Also evict hosts that joined the cluster through these hosts
        #[arg(long)]
        with_let_in: bool,
        /// Evict even if fewer than half of the hosts would remain
        #[arg(long)]
        force: bool,
        /// Do not prompt for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        json: Json,
    },
    /// List evicted hosts, and hosts that have not yet confirmed an eviction
    #[command(after_help = help::EVICT)]
    Evicted {
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Authority {
    /// Show which host holds the authority key
    #[command(after_help = help::AUTHORITY)]
    Show {
        #[command(flatten)]
        json: Json,
    },
    /// Create an authority key for a cluster that an older release created without one
    #[command(after_help = help::AUTHORITY)]
    Create {
        /// Create a key even if other hosts already trust an authority key
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Trust an authority key that was created on another host
    #[command(after_help = help::AUTHORITY)]
    Trust {
        /// Key ID, as printed by `authority create` or `authority show` on that host
        id: String,
        #[command(flatten)]
        json: Json,
    },
    /// Print the authority key, encrypted with a passphrase
    #[command(after_help = help::AUTHORITY)]
    Export {
        /// Delete the key from this host after printing it
        #[arg(long)]
        remove: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Import an authority key so that this host can evict other hosts
    #[command(after_help = help::AUTHORITY)]
    Import {
        #[command(flatten)]
        json: Json,
    },
}
