//! The URL paths of the control API, shared by the daemon and the client. Each path documents its methods and
//! request types, with the response type after a colon.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// `GET`: [`Status`](crate::node::Status).
pub const STATUS: &str = "/v1/status";
/// `GET`: a list of [`Member`](crate::node::Member).
pub const MEMBERS: &str = "/v1/members";
/// `GET`: a list of [`Network`](crate::networks::Network). `POST` of a
/// [`CreateNetwork`](crate::networks::CreateNetwork): the [`Network`](crate::networks::Network).
pub const NETWORKS: &str = "/v1/networks";
/// `GET`: [`NetworkDetail`](crate::networks::NetworkDetail). `DELETE` with a
/// [`RemoveNetwork`](crate::networks::RemoveNetwork) removes it.
pub const NETWORK: &str = "/v1/networks/{network}";
/// `GET` lists each [`Device`](crate::devices::Device), and `POST` of [`AddDevice`](crate::devices::AddDevice) adds one.
pub const DEVICES: &str = "/v1/devices";
/// `DELETE` with a [`RemoveDevice`](crate::devices::RemoveDevice) query removes a device, and `POST` of
/// [`UpdateDevice`](crate::devices::UpdateDevice) returns its settings.
pub const DEVICE: &str = "/v1/devices/{device}";
/// `GET` with a [`PolicyQuery`](crate::policies::PolicyQuery): [`Policies`](crate::policies::Policies).
pub const POLICIES: &str = "/v1/policies";
/// `POST` of [`ChangeRules`](crate::policies::ChangeRules) adds rules: [`ChangedRules`](crate::policies::ChangedRules).
pub const RULES: &str = "/v1/networks/{network}/rules";
/// Like [`RULES`], but removes the rules.
pub const REMOVE_RULES: &str = "/v1/networks/{network}/rules/remove";
/// `GET` with a [`PolicyQuery`](crate::policies::PolicyQuery): [`Denials`](crate::policies::Denials).
pub const DENIALS: &str = "/v1/policies/denied";
/// `POST` of [`Learn`](crate::policies::Learn): [`Learning`](crate::policies::Learning).
pub const LEARNING: &str = "/v1/networks/{network}/learning";
/// `GET`: [`Suggestion`](crate::policies::Suggestion).
pub const SUGGESTION: &str = "/v1/networks/{network}/suggestion";
/// `GET`: a list of [`Endpoint`](crate::endpoints::Endpoint), those of this host. `POST` of an
/// [`AttachEndpoint`](crate::endpoints::AttachEndpoint): the [`Endpoint`](crate::endpoints::Endpoint).
pub const ENDPOINTS: &str = "/v1/endpoints";
/// `DELETE` detaches an endpoint of this host.
pub const ENDPOINT: &str = "/v1/networks/{network}/endpoints/{endpoint}";
/// `GET`: the local [`Endpoint`](crate::endpoints::Endpoint) with this name, ID, ID prefix or key. `POST` of
/// a [`ChangeEndpoint`](crate::endpoints::ChangeEndpoint): the updated endpoint. `DELETE` detaches it.
pub const ONE_ENDPOINT: &str = "/v1/endpoints/{endpoint}";
/// `POST` of a [`ChangeBackend`](crate::endpoints::ChangeBackend): the updated
/// [`Endpoint`](crate::endpoints::Endpoint). Selects a local endpoint by name, ID or ID prefix.
pub const BACKEND: &str = "/v1/endpoints/{endpoint}/backend";
/// `GET`: server-sent [`DriverEvent`](crate::drivers::DriverEvent)s. The client acts as this driver on this
/// host while the connection is open.
pub const DRIVER: &str = "/v1/drivers/{driver}";
/// `POST` of an [`EndpointState`](crate::endpoints::EndpointState) by the network's external driver, or of the
/// error of a failed hand-over: the [`Endpoint`](crate::endpoints::Endpoint).
pub const ENDPOINT_STATE: &str = "/v1/endpoints/{endpoint}/state";
/// `GET`: [`AllEndpoints`](crate::hosts::AllEndpoints).
pub const ALL_ENDPOINTS: &str = "/v1/hosts/endpoints";
/// `GET` with a [`FindQuery`](crate::hosts::FindQuery): [`AllFound`](crate::hosts::AllFound).
pub const FIND: &str = "/v1/find";
/// `GET` with an [`EventsQuery`](crate::hosts::EventsQuery): server-sent [`HostEvent`](crate::hosts::HostEvent)s; the last
/// one is named `end` and has no event in it.
pub const EVENTS: &str = "/v1/events";
/// `GET`: [`AllLinks`](crate::traffic::AllLinks).
pub const LINKS: &str = "/v1/hosts/links";
/// `GET`: [`AllFlows`](crate::traffic::AllFlows).
pub const FLOWS: &str = "/v1/hosts/flows";
/// `GET`: [`AllSpread`](crate::traffic::AllSpread).
pub const SPREAD: &str = "/v1/hosts/spread";
/// `POST` of an [`OpenDashboard`](crate::dashboard::OpenDashboard): a server-sent
/// [`Dashboard`](crate::dashboard::Dashboard), which stays open until the connection closes.
pub const DASHBOARD: &str = "/v1/dashboard";
/// `GET`: a list of [`Service`](crate::services::Service). `POST` of a
/// [`CreateService`](crate::services::CreateService): the [`Service`](crate::services::Service).
pub const SERVICES: &str = "/v1/services";
/// `GET`: [`ServiceDetail`](crate::services::ServiceDetail). `POST` of an
/// [`UpdateService`](crate::services::UpdateService): the [`Service`](crate::services::Service). `DELETE`
/// removes it.
pub const SERVICE: &str = "/v1/services/{service}";
/// `GET` with a [`DnsQuery`](crate::dns::DnsQuery): the [`DnsAnswer`](crate::dns::DnsAnswer).
pub const DNS_QUERY: &str = "/v1/dns/query";
/// `GET`: the [`Diagnosis`](crate::doctor::Diagnosis) of this host, after some seconds.
pub const DOCTOR: &str = "/v1/doctor";
/// `GET`: the [`Finding`](crate::doctor::Finding)s that need no test of other hosts.
pub const DOCTOR_FINDINGS: &str = "/v1/doctor/findings";
/// `POST` of a [`WhyRequest`](crate::why::WhyRequest): its [`Explanation`](crate::why::Explanation), after some seconds.
pub const WHY: &str = "/v1/why";
/// `POST`: [`PluginWarnings`](crate::doctor::PluginWarnings), which `doctor` shows for a day.
pub const DOCTOR_WARNINGS: &str = "/v1/doctor/warnings";
/// `GET` with an [`LbQuery`](crate::lb::LbQuery): [`VirtualAddress`](crate::lb::VirtualAddress)es.
pub const LB: &str = "/v1/lb";
/// `GET` with a [`UsageQuery`](crate::ipam::UsageQuery): [`Usage`](crate::ipam::Usage).
pub const IPAM_USAGE: &str = "/v1/ipam/usage";
/// `POST` of a [`Reclaim`](crate::ipam::Reclaim): the resulting [`Takeovers`](crate::ipam::Takeovers).
pub const IPAM_RECLAIM: &str = "/v1/ipam/reclaim";
/// `GET`: the pending [`Takeovers`](crate::ipam::Takeovers).
pub const IPAM_TAKEOVERS: &str = "/v1/ipam/takeovers";
/// `GET`: [`Scopes`](crate::node::Scopes).
pub const SCOPES: &str = "/v1/scopes";
/// `PUT` attaches this node to a gossip scope, and `DELETE` detaches it.
pub const SCOPE: &str = "/v1/scopes/{network}";
/// `GET`: a list of [`Member`](crate::node::Member).
pub const PEERS: &str = "/v1/scopes/{network}/peers";
/// `POST` declares that this node has republished its rows. Rows that it did not republish are deleted.
pub const COMPLETE: &str = "/v1/scopes/{network}/complete";
/// `GET` with a [`RowQuery`](crate::rows::RowQuery): a list of [`Table`](crate::rows::Table).
pub const TABLES: &str = "/v1/tables";
/// `GET` with a [`RowQuery`](crate::rows::RowQuery): one [`Row`](crate::rows::Row) per line.
/// `POST` of a [`Write`](crate::rows::Write): [`Receipt`](crate::rows::Receipt).
pub const ROWS: &str = "/v1/rows";
/// `POST` with a [`Load`](crate::rows::Load) as the query and one
/// [`LoadRow`](crate::rows::LoadRow) per line: [`Loaded`](crate::rows::Loaded).
pub const LOAD: &str = "/v1/rows/load";
/// `GET` with a [`RowQuery`](crate::rows::RowQuery): server-sent
/// [`WatchEvent`](crate::rows::WatchEvent)s.
pub const WATCH: &str = "/v1/watch";
/// `GET`: [`Keys`](crate::keys::Keys).
pub const KEYS: &str = "/v1/keys";
/// `POST`: starts a rotation, [`Keys`](crate::keys::Keys).
pub const ROTATE_KEYS: &str = "/v1/keys/rotate";
/// `GET`: [`Upgrade`](crate::upgrade::Upgrade).
pub const UPGRADE: &str = "/v1/upgrade";
/// `POST` switches the cluster to the highest protocol version that all live nodes support:
/// [`Upgrade`](crate::upgrade::Upgrade).
pub const FINISH_UPGRADE: &str = "/v1/upgrade/finish";
/// `GET`, or `POST` of a [`SwitchWireGuard`](crate::wireguard::SwitchWireGuard):
/// [`WireGuard`](crate::wireguard::WireGuard).
pub const WIREGUARD: &str = "/v1/wireguard";
/// `GET`: all [`Evictions`](crate::evict::Evictions). `POST` of an [`Evict`](crate::evict::Evict): the
/// [`Evicted`](crate::evict::Evicted) nodes.
pub const EVICTIONS: &str = "/v1/evictions";
/// `GET`: the [`Authority`](crate::evict::Authority) key's status. `POST` creates the key in a cluster that
/// has none, and `DELETE` removes it from this host. Both return the new status.
pub const AUTHORITY: &str = "/v1/authority";
/// `POST` of an [`ExportAuthority`](crate::evict::ExportAuthority): the
/// [`ExportedAuthority`](crate::evict::ExportedAuthority), which stays a secret.
pub const EXPORT_AUTHORITY: &str = "/v1/authority/export";
/// `POST` of an [`ImportAuthority`](crate::evict::ImportAuthority): the [`Authority`](crate::evict::Authority).
pub const IMPORT_AUTHORITY: &str = "/v1/authority/import";
/// `POST` of a [`TrustAuthority`](crate::evict::TrustAuthority): the [`Authority`](crate::evict::Authority).
pub const TRUST_AUTHORITY: &str = "/v1/authority/trust";
/// `GET`: [`Token`](crate::keys::Token); a new one if the last has expired.
pub const TOKEN: &str = "/v1/token";
/// `POST` of a [`RotateToken`](crate::keys::RotateToken): [`Token`](crate::keys::Token).
pub const ROTATE_TOKEN: &str = "/v1/token/rotate";
/// `GET`: [`Stats`](crate::node::Stats).
pub const STATS: &str = "/v1/stats";
/// `GET`: all metrics in the Prometheus text format 0.0.4.
pub const METRICS: &str = "/v1/metrics";
/// `POST`: [`Reloaded`](crate::node::Reloaded).
pub const RELOAD: &str = "/v1/reload";
/// `POST` a [`Rejoin`](crate::node::Rejoin): reconnects this member to its cluster, [`Rejoined`](crate::node::Rejoined).
pub const REJOIN: &str = "/v1/rejoin";
/// `POST` leaves the cluster permanently: [`Left`](crate::node::Left). The daemon then exits.
pub const LEAVE: &str = "/v1/leave";

/// `GET` with a [`DiffQuery`](crate::diff::DiffQuery): [`Diff`](crate::diff::Diff).
pub const DIFF: &str = "/v1/diff";
/// `GET`: [`Debug`](crate::debug::Debug).
pub const DEBUG: &str = "/v1/debug";
/// `GET`: a list of [`Setting`](crate::settings::Setting).
pub const SETTINGS: &str = "/v1/settings";
/// `GET`: the description of this API, `OpenAPI` 3.1.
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
