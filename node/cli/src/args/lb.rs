//! Arguments of `netdbctl lb`.

use clap::Subcommand;

use super::Json;
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Lb {
    /// Show the backends of each virtual IP and their share of new connections
    #[command(after_help = help::LB_SHOW)]
    Show {
        /// Service name, ID or ID prefix (default: all services)
        service: Option<String>,
        /// Show the services that this endpoint's container can reach (name, ID or ID prefix)
        #[arg(long = "as", value_name = "ENDPOINT")]
        endpoint: Option<String>,
        #[command(flatten)]
        json: Json,
    },
}
