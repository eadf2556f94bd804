//! Validates the parameters of a CNI invocation, and converts them into an attach request.

use std::collections::BTreeMap;

use netnode_api::endpoints::AttachEndpoint;

use super::config::{Aliases, Config};
use crate::{
    attach::Attachment,
    failure::{Failure, Kind},
    names::{aliases, candidates},
    ports::{Mapping, published},
};

/// The maximum length of an interface name (`IFNAMSIZ` without the terminating NUL).
const MAX_INTERFACE_LEN: usize = 15;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Add,
    Del,
    Check,
    Gc,
    Status,
    Version,
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) command: Command,
    /// The runtime's container ID.
    pub(super) container: String,
    /// The path of the container's network namespace; empty if it no longer exists.
    pub(super) netns: String,
    pub(super) interface: String,
    /// Arguments of the container, from `CNI_ARGS`.
    args: BTreeMap<String, String>,
    pub(super) config: Config,
}

impl Command {
    fn read(text: &str) -> Result<Self, Failure> {
        Ok(match text {
            "ADD" => Self::Add,
            "DEL" => Self::Del,
            "CHECK" => Self::Check,
            "GC" => Self::Gc,
            "STATUS" => Self::Status,
            "VERSION" => Self::Version,
            _ => {
                let message = format!(
                    "invalid CNI_COMMAND={text}: expected ADD, DEL, CHECK, GC, STATUS or VERSION"
                );
                return Err(Failure::new(Kind::Environment, message));
            }
        })
    }

    /// The oldest supported CNI version that defines this command.
    fn min_version(self) -> &'static str {
        match self {
            Self::Add | Self::Del | Self::Version => "0.3.1",
            Self::Check => "0.4.0",
            Self::Gc | Self::Status => "1.1.0",
        }
    }
}

impl Call {
    pub(super) fn read(
        variable: &impl Fn(&str) -> Option<String>,
        config: Config,
    ) -> Result<Self, Failure> {
        let value = |name| variable(name).unwrap_or_default();
        let args = value("CNI_ARGS");
        let args = args.split(';').filter_map(|pair| pair.split_once('='));
        let call = Self {
            command: Command::read(&value("CNI_COMMAND"))?,
            container: value("CNI_CONTAINERID"),
            netns: value("CNI_NETNS"),
            interface: value("CNI_IFNAME"),
            args: args.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            config,
        };
        call.check()?;
        Ok(call)
    }

    fn check(&self) -> Result<(), Failure> {
        if self.command == Command::Version {
            return Ok(());
        }
        let (asked, since) = (&self.config.cni_version, self.command.min_version());
        if self.config.known_version().is_none_or(|version| version < since) {
            let message = format!(
                "unsupported cniVersion {asked:?} in the network configuration: {:?} requires a version from \
                 {since} to {}",
                self.command,
                super::LATEST_VERSION
            );
            return Err(Failure::new(Kind::Version, message));
        }
        if !is_valid_id(&self.config.name) {
            let message =
                format!("invalid name {:?} in the network configuration", self.config.name);
            return Err(Failure::new(Kind::Config, message));
        }
        let of_container = !matches!(self.command, Command::Gc | Command::Status);
        let in_sandbox = matches!(self.command, Command::Add | Command::Check);
        let wrong = [
            ("CNI_CONTAINERID", &self.container, of_container && !is_valid_id(&self.container)),
            ("CNI_IFNAME", &self.interface, of_container && !is_valid_interface(&self.interface)),
            ("CNI_NETNS", &self.netns, in_sandbox && self.netns.is_empty()),
        ];
        match wrong.into_iter().find(|(_, _, is_wrong)| *is_wrong) {
            Some((name, value, _)) => Err(Failure::new(
                Kind::Environment,
                format!("{name}={value} is missing or invalid"),
            )),
            None => Ok(()),
        }
    }

    /// netnode's key for the endpoint.
    pub(super) fn key(&self) -> String {
        self.config.key(&self.container, &self.interface)
    }

    /// Builds the attach request for ADD.
    pub(super) fn attachment(&self) -> Result<Attachment, Failure> {
        if let Some(why) = &self.config.invalid {
            return Err(Failure::new(Kind::Decoding, why.clone()));
        }
        if let Some(kind) = self.config.ipam.get("type") {
            let message = format!(
                "ipam.type {kind} is not supported, because netnode allocates addresses itself; remove \
                     `ipam` from the network configuration"
            );
            return Err(Failure::new(Kind::Unsupported, message));
        }
        let runtime = &self.config.runtime;
        let (display_name, other_names) = self.nomad_names().unwrap_or_else(|| self.pod_names());
        let names = candidates(&display_name, &self.container, &self.interface);
        // Also request the container's full name as an alias, because the endpoint's name may have been shortened.
        let wanted = runtime.aliases.for_network(&self.config.name).iter().cloned();
        let wanted = [display_name].into_iter().chain(wanted).chain(other_names);
        let (aliases, mut warnings) = aliases(names.first(), wanted);
        let ips = runtime.ips.iter().chain(&self.config.args.cni.ips).map(String::as_str);
        let ips = ips.chain(self.arg("IP").into_iter().flat_map(|ips| ips.split(',')));
        let ports = runtime.port_mappings.iter().filter(|port| port.host_port != 0);
        let ports = ports.map(|it| Mapping {
            address: &it.host_ip,
            protocol: &it.protocol,
            host_port: it.host_port,
            port: it.container_port,
            count: 1,
        });
        let request = AttachEndpoint {
            aliases,
            // Some runtimes append a prefix length.
            addresses: ips.map(|ip| ip.split('/').next().unwrap_or(ip).to_owned()).collect(),
            mac: runtime.mac.clone().or_else(|| self.arg("MAC").map(str::to_owned)),
            netns: self.netns.clone(),
            interface: Some(self.interface.clone()),
            published: published(ports.collect()),
            key: Some(self.key()),
            // Under Podman or Kubernetes, tell netnode not to reserve the host ports by binding them. Podman keeps them
            // bound itself while the container runs; it is recognised as the only runtime that sends aliases per
            // network. In Kubernetes, the scheduler assigns host ports, and a listener on one address of the node must
            // not block them.
            ports_held: matches!(runtime.aliases, Aliases::ByNetwork(_))
                || self.arg("K8S_POD_UID").is_some(),
            bandwidth: self.config.bandwidth(&mut warnings),
            ..AttachEndpoint::default()
        };
        let (network, create) = (self.config.network().to_owned(), self.config.create_request());
        Ok(Attachment { request, names, warnings, network, create })
    }

    /// The name and aliases of a Nomad allocation. The group's name is an alias, because several allocations of
    /// a group may run on one host.
    fn nomad_names(&self) -> Option<(String, Vec<String>)> {
        let (group, job) = (self.arg("NOMAD_GROUP_NAME")?, self.arg("NOMAD_JOB_ID")?);
        // The container ID is the allocation's UUID, whose first part Nomad shows as the short ID.
        let short_id = self.container.split('-').next()?;
        let mut aliases = vec![group.to_owned(), format!("{group}.{job}")];
        aliases.extend(
            self.arg("NOMAD_NAMESPACE").map(|namespace| format!("{group}.{job}.{namespace}")),
        );
        Some((format!("{group}-{short_id}"), aliases))
    }

    /// The name and aliases of a Kubernetes pod or a Podman 4 container. The name is empty for other runtimes.
    fn pod_names(&self) -> (String, Vec<String>) {
        let Some(pod) = self.arg("K8S_POD_NAME") else { return Default::default() };
        // Pod names are unique only within a Kubernetes namespace.
        let qualified = self.arg("K8S_POD_NAMESPACE").map(|namespace| format!("{pod}.{namespace}"));
        (pod.to_owned(), qualified.into_iter().collect())
    }

    fn arg(&self, name: &str) -> Option<&str> {
        self.args.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }
}

/// Whether the CNI specification allows `text` as a container ID or network name.
fn is_valid_id(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.chars().all(allowed)
}

fn is_valid_interface(text: &str) -> bool {
    let refused = |c: char| matches!(c, '/' | ':') || c.is_whitespace();
    (1..=MAX_INTERFACE_LEN).contains(&text.len())
        && !text.contains(refused)
        && text != "."
        && text != ".."
}
