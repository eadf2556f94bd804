//! Interprets the options in `podman run --network NETWORK:KEY=VALUE`, which take the place of Docker's container
//! labels. This module does no I/O.

use std::collections::BTreeMap;

use netnode_api::endpoints::AttachEndpoint;

use crate::failure::{Failure, Kind};

/// Applies the options to a request. A mistake is an error, because it could leave the container unrestricted.
pub(super) fn apply(
    options: BTreeMap<String, String>,
    request: &mut AttachEndpoint,
) -> Result<(), Failure> {
    for (key, value) in options {
        match key.as_str() {
            "netnode.allow" => request.policy.allow = Some(value),
            "netnode.egress" => request.policy.egress = Some(value),
            "netnode.service" => request.service = Some(value).filter(|name| !name.is_empty()),
            _ => return Err(unsupported(&key)),
        }
    }
    request.validate_policy = request.policy.has_rules();
    Ok(())
}

fn unsupported(key: &str) -> Failure {
    // Point the user to `netdbctl` for settings of the whole service. They can't be per-container options, because
    // Podman doesn't tell the plugin when a container is removed, so they would never be undone.
    let hint = match key {
        "netnode.publish" => {
            "set netnode.service=NAME, and run `netdbctl service update NAME --publish-add`"
        }
        "netnode.prefer-local" => {
            "set netnode.service=NAME, and run `netdbctl service update NAME --prefer-local`"
        }
        _ => {
            "the supported options are netnode.allow, netnode.egress and netnode.service. Podman splits \
              options at commas, so separate rules with spaces and quote the argument"
        }
    };
    Failure::new(Kind::Unsupported, format!("unsupported option {key:?} in --network"))
        .with_hint(hint)
}
