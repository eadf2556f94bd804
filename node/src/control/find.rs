//! API handler for `netdbctl find`, which searches the cluster's hosts, networks, services and endpoints by
//! name, ID, address or port.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use axum::{Json, extract::State};
use netdb::MemberInfo;
use netnode_api::{
    endpoints::Endpoint,
    hosts::{AllEndpoints, AllFound, FindQuery, Found, HostEndpoint, Kind},
    naming::MIN_ID_PREFIX,
};
use netnode_plan::{host::publish::Published, tables::catalog::Listed};

use super::{
    Control, convert,
    problem::{ApiError, Params, invalid},
};

/// The search text, and its value as an IP address if it parses.
struct SearchTerm {
    text: String,
    address: Option<IpAddr>,
}

impl SearchTerm {
    fn matches_name(&self, name: &str) -> bool {
        name.eq_ignore_ascii_case(&self.text)
    }

    fn matches_id(&self, id: &str) -> bool {
        self.text.len() >= MIN_ID_PREFIX && id.starts_with(&self.text)
    }

    /// Whether the text is `PORT` or `PORT/PROTOCOL` and matches the host side of a published port or range.
    fn matches_port(&self, published: &Published) -> bool {
        let front = &published.front;
        let number = self.text.strip_suffix(&format!("/{}", front.protocol)).unwrap_or(&self.text);
        number.parse().is_ok_and(|number| front.offset(number).is_some())
    }

    fn matches_address(&self, addresses: impl IntoIterator<Item = IpAddr>) -> bool {
        addresses.into_iter().any(|address| Some(address) == self.address)
    }
}

pub(super) async fn find(
    State(control): State<Arc<Control>>,
    Params(query): Params<FindQuery>,
) -> Result<Json<AllFound>, ApiError> {
    let text = query.what.trim().to_lowercase();
    if text.is_empty() {
        return Err(invalid("specify a name, ID, address or port to search for"));
    }
    let address = text.split('/').next().and_then(|address| address.parse().ok());
    let term = SearchTerm { text, address };
    let members = control.db.members().await?;
    let mut found: Vec<Found> = members
        .iter()
        .filter_map(|info| match_host(&term, info, control.wireguard.shown_address(&info.member)))
        .collect();
    let catalog = control.networks.catalog();
    found.extend(
        catalog.iter().filter_map(|(id, listed)| match_network(&term, &id.to_string(), listed)),
    );
    let (services, endpoints) =
        tokio::join!(find_services(&control, &term), control.all_endpoints());
    found.extend(services?);
    let AllEndpoints { endpoints, silent } = endpoints?;
    found.extend(endpoints.into_iter().filter_map(|it| match_endpoint(&term, it)));
    Ok(Json(AllFound { found, silent }))
}

async fn find_services(control: &Control, term: &SearchTerm) -> Result<Vec<Found>, ApiError> {
    let (all, catalog) = (control.services.all(), control.networks.catalog());
    let mut found = Vec::new();
    for (id, listed) in all.iter() {
        let record = &listed.record;
        let addresses: Vec<String> = record.vips.iter().map(ToString::to_string).collect();
        let port = record.ports.iter().find(|port| term.matches_port(&Published::from(**port)));
        let is_match = term.matches_name(record.name.as_str())
            || record.aliases().any(|alias| term.matches_name(alias))
            || term.matches_id(&id.to_string())
            || term.matches_address(record.vips.iter().copied())
            || port.is_some();
        if !is_match {
            continue;
        }
        let backends = control.services.backends(Some((record.network, &record.name))).await?;
        let state = match backends.tally(record.network, &record.name) {
            Some(tally) => format!("{}/{} ready", tally.ready, tally.all),
            None => "backends unknown".to_owned(),
        };
        let network = catalog.get(record.network).map(|network| network.record.name.to_string());
        let (name, state) = (record.name.to_string(), with_port(state, port));
        found.push(Found { kind: Kind::Service, name, host: None, network, addresses, state });
    }
    Ok(found)
}

/// Appends ", publishes PORT" to the state of a search result that matched by port, because no other field of the
/// result shows the port.
fn with_port(state: String, port: Option<impl std::fmt::Display>) -> String {
    match port {
        Some(port) => format!("{state}, publishes {port}"),
        None => state,
    }
}

fn match_host(term: &SearchTerm, info: &MemberInfo, at: SocketAddr) -> Option<Found> {
    let id = info.member.id.to_string();
    let name = info.name.as_ref().map_or_else(|| id.clone(), ToString::to_string);
    let is_match = term.matches_name(&name)
        || term.matches_name(&format!("@{name}"))
        || term.matches_id(&id)
        || term.matches_address([at.ip(), info.member.addr.ip()]);
    let state = convert::member_state(info.state).as_str().to_owned();
    let (kind, addresses) = (Kind::Host, vec![at.to_string()]);
    is_match.then_some(Found { kind, name, host: None, network: None, addresses, state })
}

fn match_network(term: &SearchTerm, id: &str, listed: &Listed) -> Option<Found> {
    let record = &listed.record;
    let has_it =
        |address: &IpAddr| record.subnets.iter().any(|subnet| subnet.prefix.contains(address));
    let is_within = term.address.as_ref().is_some_and(has_it);
    let is_match = term.matches_name(record.name.as_str()) || term.matches_id(id);
    let state = if is_match { record.driver_name() } else { "contains the address".to_owned() };
    (is_match || is_within).then(|| Found {
        kind: Kind::Network,
        name: record.name.to_string(),
        host: None,
        network: None,
        addresses: record.subnets.iter().map(|subnet| subnet.prefix.to_string()).collect(),
        state,
    })
}

fn match_endpoint(term: &SearchTerm, found: HostEndpoint) -> Option<Found> {
    let is_host = found.is_host(&term.text);
    let HostEndpoint { host, endpoint } = found;
    let Endpoint { id, mac, key, .. } = &endpoint;
    let port = endpoint.published().chain(endpoint.docker_ports()).find(|it| term.matches_port(it));
    let is_match = is_host
        || endpoint.names().any(|name| term.matches_name(name))
        || term.matches_id(id)
        || term.matches_name(mac)
        || key.as_deref().is_some_and(|key| term.matches_name(key) || term.matches_id(key))
        || term.matches_address(endpoint.addresses().map(|it| it.addr()))
        || port.is_some();
    let network = endpoint.network_name.clone().unwrap_or_else(|| endpoint.network.clone());
    is_match.then(|| Found {
        kind: Kind::Endpoint,
        name: endpoint.name.clone(),
        host: Some(host),
        network: Some(network),
        addresses: endpoint.addresses.clone(),
        state: with_port(endpoint.describe_state(), port),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_port_of_docker_is_not_shown_as_a_range() {
        let docker_ports = vec!["443:443/unknown".into(), "443-443:443-443/tcp".into()];
        let endpoint = Endpoint { docker_ports, ..Endpoint::default() };
        let host = netnode_api::node::Who { id: String::new(), name: None };
        let term = SearchTerm { text: "443".into(), address: None };
        let found = match_endpoint(&term, HostEndpoint { host, endpoint }).unwrap();
        assert!(found.state.ends_with("publishes 443:443/tcp"), "{}", found.state);
    }

    #[test]
    fn searching_for_a_port_matches_published_host_ports_by_range_and_protocol() {
        let range: Published = "8080-8089:80-89/udp".parse().unwrap();
        let matches =
            |text: &str| SearchTerm { text: text.to_owned(), address: None }.matches_port(&range);
        assert_eq!(["8080", "8089", "8085/udp"].map(matches), [true; 3]);
        assert_eq!(["80", "8090", "8080/tcp", "99999", "web"].map(matches), [false; 5]);
    }

    #[test]
    fn searching_for_an_ip_address_matches_any_notation_of_that_address() {
        let term = |text: &str| SearchTerm { text: text.to_owned(), address: text.parse().ok() };
        let all = ["10.0.0.7", "192.0.2.1", "2001:db8::1", "fd00::2"]
            .map(|it| it.parse::<IpAddr>().unwrap());
        for (text, is_there) in [
            ("10.0.0.7", true),
            ("192.0.2.1", true),
            ("2001:db8:0::1", true),
            ("fd00::2", true),
            ("10.0.0.70", false),
            ("web", false),
        ] {
            assert_eq!(term(text).matches_address(all), is_there, "{text}");
        }
        assert!(term("ab12").matches_id("ab12ff") && !term("ab1").matches_id("ab12ff"));
        assert!(term("web").matches_name("Web"));
    }
}
