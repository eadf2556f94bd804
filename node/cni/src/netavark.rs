//! Implements netavark's `plugin-API.md` for Podman 5. The driver's name is the file name under which the
//! plugin is installed.

mod caller;
mod network;
mod network_use;
mod options;

use std::{
    collections::BTreeMap,
    env,
    io::{self, Write},
};

use netnode_api::{
    DEFAULT_SOCKET, SOCKET_VARIABLE,
    client::{Client, ClientError},
    doctor::PluginWarnings,
    endpoints::AttachEndpoint,
    error::Code,
    services::CreateService,
};
use network::{ID_OPTION, PodmanNetwork};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{
    Response,
    attach::{Attached, Attachment, tear_down},
    block_on,
    failure::{Failure, Kind},
    names::{aliases, candidates, key},
    ports::{Mapping, published},
    startup::{attach_across_restarts, wait_for_daemon},
};

/// The endpoint key prefix.
const KEY_PREFIX: &str = "netavark";

/// The input of `setup` and `teardown`.
#[derive(Deserialize)]
struct ContainerRequest {
    container_id: String,
    container_name: String,
    port_mappings: Option<Vec<PortMapping>>,
    network: PodmanNetwork,
    network_options: NetworkOptions,
}

#[derive(Deserialize)]
struct PortMapping {
    container_port: u16,
    host_ip: String,
    host_port: u16,
    /// A comma-separated list of protocols.
    protocol: String,
    /// The number of consecutive ports.
    range: u16,
}

#[derive(Clone, Deserialize)]
struct NetworkOptions {
    aliases: Option<Vec<String>>,
    interface_name: String,
    static_ips: Option<Vec<String>>,
    static_mac: Option<String>,
    options: Option<BTreeMap<String, String>>,
}

/// Handles a netavark invocation, given its command-line arguments.
pub(crate) fn handle(arguments: &[&str], input: impl Fn() -> Result<Vec<u8>, Failure>) -> Response {
    let done = match arguments {
        ["create"] => input().and_then(|input| create(&input)).map(Some),
        ["setup", netns] => input().and_then(|input| setup(&input, netns)).map(Some),
        ["teardown", _] => input().and_then(|input| teardown(&input)).map(|()| None),
        ["info"] => {
            Ok(Some(json!({ "version": env!("CARGO_PKG_VERSION"), "api_version": "1.0.0" })))
        }
        _ => Err(Failure::new(
            Kind::Environment,
            "invalid arguments: expected info, create, setup NETNS or teardown NETNS",
        )),
    };
    done.map_err(|Failure { message, hint, .. }| {
        let hint = hint.map_or_else(String::new, |hint| format!(" ({hint})"));
        json!({ "error": format!("{message}{hint}") })
    })
}

/// Ensures that the cluster network exists, and returns the definition for Podman to store.
fn create(input: &[u8]) -> Result<Value, Failure> {
    let mut kept: Map<String, Value> = read(input)?;
    let asked = read::<PodmanNetwork>(input)?;
    let mut unsupported = asked.unsupported();
    // Reject `podman network create --dns` here. Podman would reject it too, but only after this plugin had created the
    // cluster network.
    if asked.network_dns_servers.iter().flatten().next().is_some() {
        let remedy = "create the network without it, then run `podman network update --dns-add`";
        unsupported.push(format!("netnode does not support --dns here; {remedy}"));
    }
    // Check Podman's command line, because the `dns_enabled` field is unreliable: Podman's Docker API clears it for all
    // networks of plugins.
    if caller::has_argument("--disable-dns") {
        let remedy = "to bypass netnode's resolver, mount your own /etc/resolv.conf";
        unsupported.push(format!("netnode does not support --disable-dns; {remedy}"));
    }
    if !unsupported.is_empty() {
        let message = format!("network {} was not created: {}", asked.name, unsupported.join(". "));
        return Err(Failure::new(Kind::Unsupported, message));
    }
    let wanted = asked.create_request()?;
    let client = client();
    wait_for_daemon(client.socket());
    let network = block_on(async {
        let network = client.create_network(&wanted).await?;
        network_use::claim(&client, &network).await?;
        Ok(network)
    })?;
    let subnet = |subnet: &netnode_api::networks::Subnet| json!({ "subnet": subnet.subnet, "gateway": subnet.gateway });
    kept.insert("subnets".to_owned(), network.subnets.iter().map(subnet).collect());
    kept.insert("internal".to_owned(), network.internal.into());
    let options = kept.entry("options").or_insert(Value::Null);
    if !options.is_object() {
        *options = Map::new().into();
    }
    if let Some(options) = options.as_object_mut() {
        options.insert(ID_OPTION.to_owned(), network.id.into());
    }
    // Disable Podman's IPAM and DNS, which only know about this host.
    kept.insert("ipam_options".to_owned(), json!({ "driver": "none" }));
    kept.insert("dns_enabled".to_owned(), false.into());
    Ok(Value::Object(kept))
}

fn setup(input: &[u8], netns: &str) -> Result<Value, Failure> {
    let asked = read::<ContainerRequest>(input)?;
    let client = client();
    let attached = block_on(attach_across_restarts(&client, &asked.key(), async || {
        asked.network.check(&client.networks().await?)?;
        // Only warn about unsupported settings. An earlier release created networks with them, and the containers on
        // those networks must still start.
        let remedy =
            |why| format!("{why}. The setting is ignored, so recreate the network without it");
        let ignored = asked.network.unsupported().into_iter().map(remedy).collect();
        warn(&client, format!("Podman network {}", asked.network.name), ignored).await;
        let mut attachment = asked.attachment(netns)?;
        let container = (asked.container_id.as_str(), asked.container_name.as_str());
        caller::apply_container_settings(&client, container, &mut attachment.request).await;
        let attached = attachment.attach(&client).await?;
        // Record that Podman uses this network, so that Docker hosts don't remove it. An earlier release didn't record
        // that when the network was created. If this fails, the next container start tries again.
        let _ = network_use::claim(&client, &attached.network).await;
        ensure_service(&client, &attached).await?;
        Ok(attached)
    }))?;
    Ok(status(&attached))
}

/// Creates the service of an endpoint that is a backend, unless it exists on the endpoint's network.
async fn ensure_service(client: &Client, attached: &Attached) -> Result<(), Failure> {
    let Some(backend) = &attached.endpoint.backend else { return Ok(()) };
    let (name, network) = (backend.service.clone(), attached.network.id.clone());
    match client.create_service(&CreateService { name, network, ..CreateService::default() }).await
    {
        // An existing service must be on this network, because netnode would otherwise have refused to attach the
        // backend.
        Err(ClientError::Refused(problem)) if problem.code == Code::Exists => Ok(()),
        created => Ok(created.map(drop)?),
    }
}

/// Prints warnings for Podman's user, and sends them to `netdbctl doctor`. An empty list clears the earlier warnings
/// from the same `source`.
async fn warn(client: &Client, source: String, messages: Vec<String>) {
    for message in &messages {
        let _ = writeln!(io::stderr(), "netnode-cni: {source}: {message}");
    }
    // Ignore errors, because the user has already seen the warnings.
    let _ = client.set_warnings(&PluginWarnings { source, messages }).await;
}

fn status(Attached { endpoint, resolver, .. }: &Attached) -> Value {
    let addresses = endpoint.addresses.iter().map(|address| json!({ "ipnet": address }));
    let interface = json!({ "mac_address": endpoint.mac, "subnets": addresses.collect::<Value>() });
    let servers: Vec<&str> = resolver.iter().map(|resolver| resolver.address.as_str()).collect();
    let domains: Vec<&str> = resolver.iter().map(|resolver| resolver.domain.as_str()).collect();
    json!({
        "dns_server_ips": servers,
        "dns_search_domains": domains,
        "interfaces": { &endpoint.interface: interface },
    })
}

fn teardown(input: &[u8]) -> Result<(), Failure> {
    let key = read::<ContainerRequest>(input)?.key();
    block_on(tear_down(client(), &key))
}

impl ContainerRequest {
    fn key(&self) -> String {
        key(
            KEY_PREFIX,
            &self.network.name,
            &self.container_id,
            &self.network_options.interface_name,
        )
    }

    fn attachment(&self, netns: &str) -> Result<Attachment, Failure> {
        let key = self.key();
        let options = self.network_options.clone();
        let names = candidates(&self.container_name, &self.container_id, &options.interface_name);
        // A name that is too long for an endpoint can still be an alias.
        let wanted =
            [self.container_name.clone()].into_iter().chain(options.aliases.into_iter().flatten());
        let (aliases, warnings) = aliases(names.first(), wanted);
        let mut request = AttachEndpoint {
            aliases,
            addresses: options.static_ips.unwrap_or_default(),
            mac: options.static_mac,
            netns: netns.to_owned(),
            interface: Some(options.interface_name),
            published: published(
                self.port_mappings.iter().flatten().flat_map(PortMapping::all).collect(),
            ),
            key: Some(key),
            // Podman keeps the host ports bound while the container runs.
            ports_held: true,
            dns_servers: self.network.network_dns_servers.clone().unwrap_or_default(),
            ..AttachEndpoint::default()
        };
        options::apply(options.options.unwrap_or_default(), &mut request)?;
        Ok(Attachment {
            request,
            names,
            warnings,
            network: self.network.cluster_name(),
            create: None,
        })
    }
}

impl PortMapping {
    /// Returns one mapping per protocol.
    fn all(&self) -> impl Iterator<Item = Mapping<'_>> {
        self.protocol.split(',').map(|protocol| Mapping {
            address: &self.host_ip,
            protocol,
            host_port: self.host_port.into(),
            port: self.container_port.into(),
            count: self.range.max(1).into(),
        })
    }
}

fn read<T: serde::de::DeserializeOwned>(input: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(input).map_err(|error| {
        Failure::new(Kind::Decoding, format!("failed to parse Podman's request: {error}"))
    })
}

fn client() -> Client {
    Client::new(env::var_os(SOCKET_VARIABLE).unwrap_or_else(|| DEFAULT_SOCKET.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attach::{
        Resolver,
        samples::{endpoint, network},
    };

    /// Recorded from Podman 5.8.
    const SETUP: &str = r#"{"container_id":"48048d1a47b97e4da28e44a666afc146b590040ddec15d2c646ac79119de2f96",
        "container_name":"v1","port_mappings":[{"container_port":80,"host_ip":"","host_port":8080,"protocol":"tcp","range":1}],
        "network":{"dns_enabled":true,"driver":"nnav","id":"739d","internal":false,"ipv6_enabled":false,"name":"nv1",
        "network_interface":"nnav0","options":{"vni":"5001"},"ipam_options":null,"subnets":[{"gateway":"10.131.0.1",
        "lease_range":null,"subnet":"10.131.0.0/24"}],"routes":null,"network_dns_servers":null},"network_options":
        {"aliases":["48048d1a47b9"],"interface_name":"eth0","static_ips":["10.131.0.2"],"static_mac":null,"options":null}}"#;

    #[test]
    fn podman_5_setup_request_is_converted_to_an_attachment() {
        let asked: ContainerRequest = read(SETUP.as_bytes()).unwrap();
        let key = asked.key();
        assert_eq!(key, format!("netavark:nv1:{}:eth0", asked.container_id));
        let Attachment { request, names, network, .. } = asked.attachment("/run/netns/x").unwrap();
        assert_eq!((names[0].as_str(), network.as_str()), ("v1", "nv1"));
        assert_eq!(request.key, Some(key));
        assert_eq!(
            (request.addresses, request.published),
            (vec!["10.131.0.2".into()], vec!["8080:80/tcp".into()])
        );
    }

    #[test]
    fn port_mapping_yields_one_range_per_protocol() {
        let (host_ip, protocol) = ("127.0.0.1".into(), "tcp,udp".into());
        let mapping =
            PortMapping { container_port: 80, host_ip, host_port: 8080, protocol, range: 2 };
        let each = ["127.0.0.1:8080-8081:80-81/tcp", "127.0.0.1:8080-8081:80-81/udp"];
        assert_eq!(published(mapping.all().collect()), each);
    }

    #[test]
    fn responses_use_the_netavark_plugin_format() {
        let resolver = Resolver { address: "127.0.0.11".into(), domain: "netnode.internal".into() };
        let (endpoint, network) = (endpoint("nv1", "v1"), network("nv1"));
        let message = status(&Attached { endpoint, network, resolver: Some(resolver) });
        assert_eq!(message["interfaces"]["eth0"]["subnets"][0]["ipnet"], "10.0.0.2/20");
        assert_eq!(message["dns_server_ips"][0], "127.0.0.11");
        let input = || Ok(b"{}".to_vec());
        assert_eq!(handle(&["info"], input).unwrap().unwrap()["api_version"], "1.0.0");
        assert!(handle(&["setup", "/x"], input).unwrap_err()["error"].is_string());
    }
}
