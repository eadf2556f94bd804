//! Prints the versions of the client and, if it is reachable, the daemon.

use netnode_api::client::Client;
use serde_json::json;

use super::{print_fields, print_json};
use crate::{Io, failure::Failure, text};

const CLIENT_VERSION: &str = env!("CARGO_PKG_VERSION");

pub(super) async fn version(client: &Client, io: &mut Io<'_>, json: bool) -> Result<(), Failure> {
    if !json {
        // Print the client's version before contacting the daemon, which blocks until the timeout if the daemon is
        // unresponsive.
        print_fields(io, 8, &[("netdbctl", CLIENT_VERSION.to_owned())])?;
        io.out.flush()?;
    }
    let daemon = match client.status().await {
        Ok(status) => Some(status.version),
        Err(error) => {
            let cause = text::escape_controls(&error.to_string());
            writeln!(io.err, "warning: failed to get the daemon's version: {cause}")?;
            None
        }
    };
    if json {
        return print_json(io, &json!({ "client": CLIENT_VERSION, "daemon": daemon }));
    }
    print_fields(io, 8, daemon.map(|version| ("netnode", version)).as_slice())
}
