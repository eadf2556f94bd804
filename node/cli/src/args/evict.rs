//! Commands that throw nodes out, and those about the key that it takes.

use clap::Subcommand;

use super::Json;
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Node {
    /// Exclude nodes from the cluster for good
    #[command(after_help = help::EVICT)]
    Evict {
        /// The nodes: names, ids, or starts of ids
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Evict nodes that joined through them, too
        #[arg(long)]
        with_let_in: bool,
        /// Evict even if fewer than half of the members stay
        #[arg(long)]
        force: bool,
        /// Don't ask
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Evicted nodes, and members that don't know of it yet
    #[command(after_help = help::EVICT)]
    Evicted {
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Authority {
    /// Which host can evict nodes
    #[command(after_help = help::AUTHORITY)]
    Show {
        #[command(flatten)]
        json: Json,
    },
    /// Make the key, in a cluster that an older release founded
    #[command(after_help = help::AUTHORITY)]
    Create {
        /// Even if other hosts say that they obey one already
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Obey the key that `create` made on another host
    #[command(after_help = help::AUTHORITY)]
    Trust {
        /// Its id, as `create` or `show` print it there
        id: String,
        #[command(flatten)]
        json: Json,
    },
    /// Print the key under a passphrase
    #[command(after_help = help::AUTHORITY)]
    Export {
        /// Delete it here once it is printed
        #[arg(long)]
        remove: bool,
        #[command(flatten)]
        json: Json,
    },
    /// Take an exported key, so that this host can evict nodes
    #[command(after_help = help::AUTHORITY)]
    Import {
        #[command(flatten)]
        json: Json,
    },
}
