//! The request and response for opening a host's web dashboard.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A request to open the dashboard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OpenDashboard {
    /// The loopback port to listen on, or 0 to use any free port.
    #[serde(default)]
    pub port: u16,
}

/// An open dashboard. The dashboard closes when the connection that opened it closes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Dashboard {
    /// The URL of the dashboard, which includes a secret access token.
    pub url: String,
}
