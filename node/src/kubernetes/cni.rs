//! Creates the pod network, and installs the CNI plugin and its configuration on the node.
//!
//! The runtime must never see a partial file, and a configuration that the administrator wrote for netnode
//! must stay in effect.

use std::{
    fs::{self, File, Permissions},
    io::{self, Read},
    os::unix::fs::PermissionsExt,
    path::Path,
};

use netnode_api::{
    client::{Client, ClientError},
    doctor::Finding,
    endpoints::EndpointState,
    files::{self, Fsync},
    networks::{CreateNetwork, Network, Resource},
};
use netnode_plan::host::links::HOST;
use serde_json::{Value, json};

use super::{
    api::ApiServer, daemon_failure, file_failure, node_object::check_subnets, options::Options,
};
use crate::{Failure, runtime::state_file::remove_file};

const PLUGIN_TYPE: &str = "netnode-cni";
const PLUGIN_IN_IMAGE: &str = "usr/lib/cni/netnode-cni";
const PLUGIN_ON_NODE: &str = "opt/cni/bin/netnode-cni";
const CONFIG_DIR: &str = "etc/cni/net.d";
/// Runtimes use the first file in alphabetical order, and Flannel's file is `10-flannel.conflist`.
const CONFIG_FILE: &str = "05-netnode.conflist";
/// The extensions of the files that runtimes load.
const CONFIG_EXTENSIONS: [&str; 3] = ["conf", "conflist", "json"];

pub(super) struct Installer<'a> {
    options: &'a Options,
    has_plugin: bool,
    has_config: bool,
}

impl<'a> Installer<'a> {
    pub(super) fn new(options: &'a Options) -> Self {
        Self { options, has_plugin: false, has_config: false }
    }

    /// Installs the files that this pod hasn't written yet, or that are missing. The configuration comes last, because it makes the kubelet
    /// report the node as ready.
    pub(super) async fn install(&mut self, client: &Client) -> Result<(), Failure> {
        let root = &self.options.root;
        if !self.has_plugin || !root.join(PLUGIN_ON_NODE).exists() {
            let (from, to) = (root.join(PLUGIN_IN_IMAGE), root.join(PLUGIN_ON_NODE));
            let plugin = File::open(&from).map_err(file_failure("read", &from))?;
            replace(&to, plugin, 0o755).map_err(file_failure("install", &to))?;
            self.has_plugin = true;
        }
        let dir = root.join(CONFIG_DIR);
        let is_installed = self.has_config && dir.join(CONFIG_FILE).exists();
        if !is_installed && !other_config(&dir)?.is_some_and(|(_, text)| text.contains(PLUGIN_TYPE))
        {
            self.install_config(client, &dir).await?;
            self.has_config = true;
        }
        Ok(())
    }

    async fn install_config(&self, client: &Client, dir: &Path) -> Result<(), Failure> {
        // Check the node's pod subnets only if the pod network doesn't exist yet. For an existing network, a mismatch
        // must not stop the running pods, so `doctor` reports it instead.
        if client.network(&self.options.pod_network).await.is_err()
            && let Ok(node) = ApiServer::new(&self.options.root).node(&self.options.node_name).await
        {
            check_subnets(&node, self.options)?;
        }
        let network =
            client.create_network(&pod_network(self.options)).await.map_err(creation_failure)?;
        check_attached(client, &network).await?;
        let (path, config) = (dir.join(CONFIG_FILE), config(&network, client.socket()));
        replace(&path, format!("{config:#}\n").as_bytes(), 0o644)
            .map_err(file_failure("install", &path))
    }
}

/// Fails if the runtime ignores our configuration in favour of another plugin's.
pub(super) fn check_precedence(root: &Path) -> Result<(), Failure> {
    let dir = root.join(CONFIG_DIR);
    // Tolerate Multus, whose configuration comes first by design and delegates to netnode's.
    let other = other_config(&dir)?
        .filter(|(_, text)| !text.contains(PLUGIN_TYPE) && !text.contains("multus"));
    let Some((name, _)) = other.filter(|_| dir.join(CONFIG_FILE).exists()) else { return Ok(()) };
    let failure =
        Failure::new(format!("new pods use another network plugin, because {name} comes first"));
    Err(failure.with_hint(format!("remove /{CONFIG_DIR}/{name} from the node")))
}

pub(super) fn uninstall(root: &Path) -> Result<(), Failure> {
    let installed = [root.join(CONFIG_DIR).join(CONFIG_FILE), root.join(PLUGIN_ON_NODE)];
    installed.iter().try_for_each(|path| remove_file(path).map_err(file_failure("remove", path)))
}

fn pod_network(options: &Options) -> CreateNetwork {
    let routed = ("routed".to_owned(), "true".to_owned());
    CreateNetwork {
        name: options.pod_network.clone(),
        subnets: options.pod_subnets.iter().map(ToString::to_string).collect(),
        ipv6: options.pod_subnets.iter().any(|subnet| subnet.addr().is_ipv6()),
        options: options.driver_settings.iter().cloned().chain([routed]).collect(),
        or_existing: true,
        compare: true,
        ..CreateNetwork::default()
    }
}

/// Converts an error from creating the pod network. Replaces the daemon's hint about `--subnet`, because the pod has no
/// such flag.
fn creation_failure(error: ClientError) -> Failure {
    match &error {
        ClientError::Refused(problem) if problem.subject == Some(Resource::Subnet) => {
            daemon_failure(error)
                .with_hint("to use a different subnet, change POD_SUBNETS in netnode.yaml")
        }
        _ => daemon_failure(error),
    }
}

/// Fails until the host has attached itself to the network, which shows that the daemon can configure the kernel.
async fn check_attached(client: &Client, network: &Network) -> Result<(), Failure> {
    let endpoints = client.endpoints().await.map_err(daemon_failure)?;
    let mut own = endpoints.iter().filter(|it| it.netns == HOST && it.network == network.id);
    if own.any(|endpoint| endpoint.state == EndpointState::Ready) {
        return Ok(());
    }
    let findings = client.findings().await.unwrap_or_default();
    let cause =
        findings.iter().find(|it| it.is_fault && it.network.as_ref() == Some(&network.name));
    let hint = cause.map_or("run `netdbctl doctor` in this pod".to_owned(), Finding::told);
    Err(Failure::new(format!("this node is not attached to network {} yet", network.name))
        .with_hint(hint))
}

fn config(network: &Network, socket: &Path) -> Value {
    json!({
        "cniVersion": "1.0.0",
        // Offer both CNI versions. Newer container runtimes choose 1.1.0, and then also call the plugin's STATUS
        // command.
        "cniVersions": ["1.0.0", "1.1.0"],
        "name": network.name,
        "plugins": [{
            "type": PLUGIN_TYPE,
            "socket": socket.to_string_lossy(),
            "capabilities": {
                "portMappings": true, "aliases": true, "ips": true, "mac": true, "bandwidth": true,
            },
        }],
    })
}

/// The name and text of the configuration that the runtime uses, unless that is ours.
fn other_config(dir: &Path) -> Result<Option<(String, String)>, Failure> {
    let paths = fs::read_dir(dir)
        .map_err(file_failure("read", dir))?
        .filter_map(|entry| Some(entry.ok()?.path()));
    let configs = paths.filter(|path| {
        path.extension().is_some_and(|found| CONFIG_EXTENSIONS.iter().any(|it| found == *it))
    });
    Ok(configs.min().filter(|path| !path.ends_with(CONFIG_FILE)).map(|path| {
        (
            path.file_name().unwrap_or_default().display().to_string(),
            fs::read_to_string(&path).unwrap_or_default(),
        )
    }))
}

/// Replaces a file atomically, together with its mode. This also works while the file is being executed.
fn replace(path: &Path, mut content: impl Read, mode: u32) -> io::Result<()> {
    files::replace_with(path, files::Options::new(Fsync::File, mode), |file| {
        io::copy(&mut content, file)?;
        // The umask must not restrict the mode.
        file.set_permissions(Permissions::from_mode(mode))
    })
}
