//! The URL paths of the control API, shared by the daemon and the client. Each path documents its methods, with their
//! request and response types.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// `GET` returns [`Status`](crate::node::Status).
pub const STATUS: &str = "/v1/status";
/// `GET` returns a list of [`Member`](crate::node::Member).
pub const MEMBERS: &str = "/v1/members";
/// `GET` returns a list of [`Network`](crate::networks::Network). `POST` takes a
/// [`CreateNetwork`](crate::networks::CreateNetwork) and returns the [`Network`](crate::networks::Network).
pub const NETWORKS: &str = "/v1/networks";
/// `GET` returns [`NetworkDetail`](crate::networks::NetworkDetail). `DELETE` with a
/// [`RemoveNetwork`](crate::networks::RemoveNetwork) removes it.
pub const NETWORK: &str = "/v1/networks/{network}";
/// `GET` lists each [`Device`](crate::devices::Device), and `POST` of [`AddDevice`](crate::devices::AddDevice) adds one.
pub const DEVICES: &str = "/v1/devices";
/// `DELETE` with a [`RemoveDevice`](crate::devices::RemoveDevice) query removes a device, and `POST` of
/// [`UpdateDevice`](crate::devices::UpdateDevice) returns its settings.
pub const DEVICE: &str = "/v1/devices/{device}";
/// `GET` takes a [`PolicyQuery`](crate::policies::PolicyQuery) and returns [`Policies`](crate::policies::Policies).
pub const POLICIES: &str = "/v1/policies";
/// `POST` of [`ChangeRules`](crate::policies::ChangeRules) adds rules and returns
/// [`ChangedRules`](crate::policies::ChangedRules).
pub const RULES: &str = "/v1/networks/{network}/rules";
/// Like [`RULES`], but removes the rules.
pub const REMOVE_RULES: &str = "/v1/networks/{network}/rules/remove";
/// `GET` takes a [`PolicyQuery`](crate::policies::PolicyQuery) and returns [`Denials`](crate::policies::Denials).
pub const DENIALS: &str = "/v1/policies/denied";
/// `POST` takes [`Learn`](crate::policies::Learn) and returns [`Learning`](crate::policies::Learning).
pub const LEARNING: &str = "/v1/networks/{network}/learning";
/// `GET` returns [`Suggestion`](crate::policies::Suggestion).
pub const SUGGESTION: &str = "/v1/networks/{network}/suggestion";
/// `GET` returns a list of [`Endpoint`](crate::endpoints::Endpoint) with the endpoints of this host. `POST` takes an
/// [`AttachEndpoint`](crate::endpoints::AttachEndpoint) and returns the [`Endpoint`](crate::endpoints::Endpoint).
pub const ENDPOINTS: &str = "/v1/endpoints";
/// `DELETE` detaches an endpoint of this host.
pub const ENDPOINT: &str = "/v1/networks/{network}/endpoints/{endpoint}";
/// `GET` returns the local [`Endpoint`](crate::endpoints::Endpoint) with this name, ID, ID prefix or key. `POST` takes
/// a [`ChangeEndpoint`](crate::endpoints::ChangeEndpoint) and returns the updated endpoint. `DELETE` detaches it.
pub const ONE_ENDPOINT: &str = "/v1/endpoints/{endpoint}";
/// `POST` takes a [`ChangeBackend`](crate::endpoints::ChangeBackend) and returns the updated
/// [`Endpoint`](crate::endpoints::Endpoint). Selects a local endpoint by name, ID or ID prefix.
pub const BACKEND: &str = "/v1/endpoints/{endpoint}/backend";
/// `GET` returns server-sent [`DriverEvent`](crate::drivers::DriverEvent)s. The client acts as this driver on this host
/// while the connection is open.
pub const DRIVER: &str = "/v1/drivers/{driver}";
/// `POST` of an [`EndpointState`](crate::endpoints::EndpointState) reports the state from the network's external
/// driver, or the error of a failed hand-over. It returns the [`Endpoint`](crate::endpoints::Endpoint).
pub const ENDPOINT_STATE: &str = "/v1/endpoints/{endpoint}/state";
/// `GET` returns [`AllEndpoints`](crate::hosts::AllEndpoints).
pub const ALL_ENDPOINTS: &str = "/v1/hosts/endpoints";
/// `GET` takes a [`FindQuery`](crate::hosts::FindQuery) and returns [`AllFound`](crate::hosts::AllFound).
pub const FIND: &str = "/v1/find";
/// `GET` takes an [`EventsQuery`](crate::hosts::EventsQuery) and returns server-sent
/// [`HostEvent`](crate::hosts::HostEvent)s. The stream closes with an empty event named `end`.
pub const EVENTS: &str = "/v1/events";
/// `GET` returns [`AllLinks`](crate::traffic::AllLinks).
pub const LINKS: &str = "/v1/hosts/links";
/// `GET` returns [`AllFlows`](crate::traffic::AllFlows).
pub const FLOWS: &str = "/v1/hosts/flows";
/// `GET` returns [`AllSpread`](crate::traffic::AllSpread).
pub const SPREAD: &str = "/v1/hosts/spread";
/// `POST` takes an [`OpenDashboard`](crate::dashboard::OpenDashboard) and returns a server-sent
/// [`Dashboard`](crate::dashboard::Dashboard), which stays open until the connection closes.
pub const DASHBOARD: &str = "/v1/dashboard";
/// `GET` returns a list of [`Service`](crate::services::Service). `POST` takes a
/// [`CreateService`](crate::services::CreateService) and returns the [`Service`](crate::services::Service).
pub const SERVICES: &str = "/v1/services";
/// `GET` returns [`ServiceDetail`](crate::services::ServiceDetail). `POST` takes an
/// [`UpdateService`](crate::services::UpdateService) and returns the [`Service`](crate::services::Service). `DELETE`
/// removes it.
pub const SERVICE: &str = "/v1/services/{service}";
/// `POST` takes a [`SelectPorts`](crate::services::SelectPorts) and returns the [`Service`](crate::services::Service).
pub const SERVICE_CLAIM: &str = "/v1/services/{service}/claim";
/// `POST` takes a [`SelectPorts`](crate::services::SelectPorts) and returns the [`Service`](crate::services::Service).
pub const SERVICE_RESTRICT: &str = "/v1/services/{service}/restrict";
/// `GET` takes a [`DnsQuery`](crate::dns::DnsQuery) and returns the [`DnsAnswer`](crate::dns::DnsAnswer).
pub const DNS_QUERY: &str = "/v1/dns/query";
/// `GET` returns the [`Diagnosis`](crate::doctor::Diagnosis) of this host, which takes a few seconds.
pub const DOCTOR: &str = "/v1/doctor";
/// `GET` returns the [`Finding`](crate::doctor::Finding)s that can be made without probing other hosts.
pub const DOCTOR_FINDINGS: &str = "/v1/doctor/findings";
/// `GET` returns the [`Finding`](crate::doctor::Finding)s that cut this host's containers off from a routed network.
pub const DOCTOR_OUTAGES: &str = "/v1/doctor/outages/{network}";
/// `POST` takes a [`WhyRequest`](crate::why::WhyRequest) and returns its [`Explanation`](crate::why::Explanation),
/// which takes a few seconds.
pub const WHY: &str = "/v1/why";
/// `POST` stores [`PluginWarnings`](crate::doctor::PluginWarnings), which `doctor` shows for a day.
pub const DOCTOR_WARNINGS: &str = "/v1/doctor/warnings";
/// `GET` takes an [`LbQuery`](crate::lb::LbQuery) and returns [`VirtualAddress`](crate::lb::VirtualAddress)es.
pub const LB: &str = "/v1/lb";
/// `GET` takes a [`UsageQuery`](crate::ipam::UsageQuery) and returns [`Usage`](crate::ipam::Usage).
pub const IPAM_USAGE: &str = "/v1/ipam/usage";
/// `POST` takes a [`Reclaim`](crate::ipam::Reclaim) and returns the resulting [`Takeovers`](crate::ipam::Takeovers).
pub const IPAM_RECLAIM: &str = "/v1/ipam/reclaim";
/// `GET` returns the pending [`Takeovers`](crate::ipam::Takeovers).
pub const IPAM_TAKEOVERS: &str = "/v1/ipam/takeovers";
/// `GET` returns [`Scopes`](crate::node::Scopes).
pub const SCOPES: &str = "/v1/scopes";
/// `PUT` attaches this node to a gossip scope, and `DELETE` detaches it.
pub const SCOPE: &str = "/v1/scopes/{network}";
/// `GET` returns a list of [`Member`](crate::node::Member).
pub const PEERS: &str = "/v1/scopes/{network}/peers";
/// `POST` tells the daemon that the application has rewritten this node's rows after a restart. Rows from before the
/// restart that were not rewritten are deleted.
pub const COMPLETE: &str = "/v1/scopes/{network}/complete";
/// `GET` takes a [`RowQuery`](crate::rows::RowQuery) and returns a list of [`Table`](crate::rows::Table).
pub const TABLES: &str = "/v1/tables";
/// `GET` takes a [`RowQuery`](crate::rows::RowQuery) and returns one [`Row`](crate::rows::Row) per line. `POST` takes a
/// [`Write`](crate::rows::Write) and returns [`Receipt`](crate::rows::Receipt).
pub const ROWS: &str = "/v1/rows";
/// `POST` with a [`Load`](crate::rows::Load) as the query and one [`LoadRow`](crate::rows::LoadRow) per line returns
/// [`Loaded`](crate::rows::Loaded).
pub const LOAD: &str = "/v1/rows/load";
/// `GET` takes a [`RowQuery`](crate::rows::RowQuery) and returns server-sent [`WatchEvent`](crate::rows::WatchEvent)s.
pub const WATCH: &str = "/v1/watch";
/// `GET` returns [`Keys`](crate::keys::Keys).
pub const KEYS: &str = "/v1/keys";
/// `POST` starts a key rotation and returns [`Keys`](crate::keys::Keys).
pub const ROTATE_KEYS: &str = "/v1/keys/rotate";
/// `GET` returns the projects of `netdbctl compose`.
pub const PROJECTS: &str = "/v1/compose/projects";
/// `PUT` replaces this host's pinned addresses for a project.
pub const PINS: &str = "/v1/compose/pins";
/// `GET` returns the defaults of this host's Docker for new networks.
pub const DOCKER_SETUP: &str = "/v1/compose/docker";
/// `POST` returns the restrictions of this host that a network would escape.
pub const CHECK_NETWORK: &str = "/v1/compose/check-network";
/// `GET` returns [`Upgrade`](crate::upgrade::Upgrade).
pub const UPGRADE: &str = "/v1/upgrade";
/// `POST` switches the cluster to the highest protocol version that all live nodes support, and returns
/// [`Upgrade`](crate::upgrade::Upgrade).
pub const FINISH_UPGRADE: &str = "/v1/upgrade/finish";
/// `GET` returns the [`WireGuard`](crate::wireguard::WireGuard) status. `POST` of a
/// [`SwitchWireGuard`](crate::wireguard::SwitchWireGuard) turns WireGuard on or off and returns the status.
pub const WIREGUARD: &str = "/v1/wireguard";
/// `GET` returns all [`Evictions`](crate::evict::Evictions). `POST` takes an [`Evict`](crate::evict::Evict) and returns
/// the [`Evicted`](crate::evict::Evicted) nodes.
pub const EVICTIONS: &str = "/v1/evictions";
/// `GET` returns the [`Authority`](crate::evict::Authority) key's status. `POST` creates the key in a cluster that has
/// none, and `DELETE` removes it from this host. Both return the new status.
pub const AUTHORITY: &str = "/v1/authority";
/// `POST` takes an [`ExportAuthority`](crate::evict::ExportAuthority) and returns the
/// [`ExportedAuthority`](crate::evict::ExportedAuthority), which must be kept secret.
pub const EXPORT_AUTHORITY: &str = "/v1/authority/export";
/// `POST` takes an [`ImportAuthority`](crate::evict::ImportAuthority) and returns the
/// [`Authority`](crate::evict::Authority).
pub const IMPORT_AUTHORITY: &str = "/v1/authority/import";
/// `POST` takes a [`TrustAuthority`](crate::evict::TrustAuthority) and returns the
/// [`Authority`](crate::evict::Authority).
pub const TRUST_AUTHORITY: &str = "/v1/authority/trust";
/// `GET` returns [`Token`](crate::keys::Token). If the token has expired, a new one is created.
pub const TOKEN: &str = "/v1/token";
/// `POST` takes a [`RotateToken`](crate::keys::RotateToken) and returns [`Token`](crate::keys::Token).
pub const ROTATE_TOKEN: &str = "/v1/token/rotate";
/// `GET` returns [`Stats`](crate::node::Stats).
pub const STATS: &str = "/v1/stats";
/// `GET` returns all metrics in the Prometheus text format 0.0.4.
pub const METRICS: &str = "/v1/metrics";
/// `GET` returns a list of [`Metric`](crate::metrics::Metric).
pub const METRICS_JSON: &str = "/v1/metrics.json";
/// `POST` reloads the settings and returns [`Reloaded`](crate::node::Reloaded).
pub const RELOAD: &str = "/v1/reload";
/// `POST` of a [`Rejoin`](crate::node::Rejoin) reconnects this member to its cluster and returns
/// [`Rejoined`](crate::node::Rejoined).
pub const REJOIN: &str = "/v1/rejoin";
/// `POST` leaves the cluster permanently and returns [`Left`](crate::node::Left). The daemon then exits.
pub const LEAVE: &str = "/v1/leave";
/// `POST` of a [`ConfirmMachine`](crate::machine::ConfirmMachine) says whether this machine is a restored host or a
/// clone, and returns [`ConfirmedMachine`](crate::machine::ConfirmedMachine).
pub const MACHINE: &str = "/v1/machine";

/// `GET` takes a [`DiffQuery`](crate::diff::DiffQuery) and returns [`Diff`](crate::diff::Diff).
pub const DIFF: &str = "/v1/diff";
/// `GET` returns [`Debug`](crate::debug::Debug).
pub const DEBUG: &str = "/v1/debug";
/// `GET` returns a list of [`Setting`](crate::settings::Setting).
pub const SETTINGS: &str = "/v1/settings";
/// `GET` returns the description of this API, `OpenAPI` 3.1.
pub const OPENAPI: &str = "/v1/openapi.json";

/// Fills in the `{network}` placeholder of `path`.
pub fn of_network(path: &str, network: &str) -> String {
    path.replace("{network}", &percent_encode(network))
}

/// The path of one endpoint on one network.
pub fn of_endpoint(network: &str, endpoint: &str) -> String {
    of_network(ENDPOINT, network).replace("{endpoint}", &percent_encode(endpoint))
}

/// The path of one endpoint of this host.
pub fn of_one_endpoint(endpoint: &str) -> String {
    ONE_ENDPOINT.replace("{endpoint}", &percent_encode(endpoint))
}

/// The path of a local endpoint's backend state.
pub fn of_backend(endpoint: &str) -> String {
    BACKEND.replace("{endpoint}", &percent_encode(endpoint))
}

/// The path of an endpoint's reported state.
pub fn of_endpoint_state(endpoint: &str) -> String {
    ENDPOINT_STATE.replace("{endpoint}", &percent_encode(endpoint))
}

/// The path of one device.
pub fn of_device(device: &str) -> String {
    DEVICE.replace("{device}", &percent_encode(device))
}

/// The path of one service.
pub fn of_service(service: &str) -> String {
    SERVICE.replace("{service}", &percent_encode(service))
}

/// Appends a percent-encoded query string to `path`.
pub fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let query: Vec<String> = parameters
        .iter()
        .map(|(name, value)| format!("{}={}", percent_encode(name), percent_encode(value)))
        .collect();
    if query.is_empty() { path.to_owned() } else { format!("{path}?{}", query.join("&")) }
}

/// Fills in the first placeholder of `path`.
pub(crate) fn fill(path: &str, value: &str) -> String {
    let placeholder = path.split('/').find(|segment| segment.starts_with('{'));
    placeholder.map_or_else(|| path.to_owned(), |name| path.replace(name, &percent_encode(value)))
}

/// Escapes everything except unreserved characters (RFC 3986 §2.3).
fn percent_encode(text: &str) -> String {
    const ESCAPED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_path_segments_and_query_values_are_percent_encoded() {
        assert_eq!(of_network(PEERS, "a/../b"), "/v1/scopes/a%2F..%2Fb/peers");
        assert_eq!(with_query(ROWS, &[]), "/v1/rows");
        assert_eq!(of_backend("a/b"), "/v1/endpoints/a%2Fb/backend");
        assert_eq!(of_service("a-._~%+"), "/v1/services/a-._~%25%2B");
        assert_eq!(of_service("a b"), "/v1/services/a%20b");
        let query = with_query(ROWS, &[("key", "a&b=ü"), ("table", "t")]);
        assert_eq!(query, "/v1/rows?key=a%26b%3D%C3%BC&table=t");
    }
}
