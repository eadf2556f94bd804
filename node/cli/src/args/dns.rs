//! Arguments of `netdbctl dns`.

use clap::Subcommand;

use super::Json;
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Dns {
    /// Resolve a name as a container on this host would
    #[command(after_help = help::DNS_QUERY)]
    Query {
        /// Endpoint on this host to query from (name, ID or ID prefix)
        #[arg(long = "as", value_name = "ENDPOINT")]
        endpoint: String,
        /// Name to resolve, or an IP address with `--type PTR`
        name: String,
        /// DNS record type
        #[arg(long = "type", short = 't', value_name = "TYPE", default_value = "A")]
        kind: String,
        /// Explain the answer by listing the networks searched and every match
        #[arg(long)]
        trace: bool,
        #[command(flatten)]
        json: Json,
    },
}
