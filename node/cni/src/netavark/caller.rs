//! Gets the settings that Podman doesn't pass to plugins, by inspecting the Podman process that invoked this plugin.
//!
//! That process holds the locks of the container and of all networks. Never run a Podman command that needs them, such
//! as `inspect` or `ps`.

use std::{
    collections::BTreeMap, error::Error, fs, net::IpAddr, os::unix::process::parent_id,
    time::Duration,
};

use netnode_api::{client::Client, doctor::PluginWarnings, endpoints::AttachEndpoint};
use serde::Deserialize;
use tokio::{process::Command, time::timeout};

use super::warn;

const DNS_REMEDY: &str = "use `podman network update --dns-add` instead";
/// The longest wait for Podman's description of a container.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of a regular container ID. The temporary containers of an image build have different IDs, and Podman
/// can't describe them.
const ID_LEN: usize = 64;
/// The Podman subcommands that can attach a container. Everything before the subcommand on Podman's command line is a
/// global option, such as the storage location.
const COMMANDS: [&str; 12] = [
    "run",
    "start",
    "restart",
    "init",
    "container",
    "pod",
    "network",
    "kube",
    "play",
    "system",
    "auto-update",
    "healthcheck",
];

/// The parts of `podman generate spec` that concern netnode.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    /// The command line that created the container. Podman 5.8 omits the DNS servers from the other fields.
    container_create_command: Vec<String>,
    /// The command that runs in the container. It may appear at the end of `container_create_command`, and must not be
    /// parsed as Podman's options.
    command: Vec<String>,
    labels: BTreeMap<String, String>,
}

impl Spec {
    /// The values of `--dns`, or `None` if the container wasn't created by `podman run` or `podman create`.
    fn dns_servers(&self) -> Option<Vec<String>> {
        let line = &self.container_create_command;
        let line = line.strip_suffix(&*self.command).unwrap_or(line);
        let values = line.iter().zip(line.iter().skip(1)).filter_map(|(before, word)| {
            if before == "--dns" { Some(word.as_str()) } else { word.strip_prefix("--dns=") }
        });
        let servers =
            values.flat_map(|list| list.split(',')).filter(|it| it.parse::<IpAddr>().is_ok());
        line.iter()
            .any(|word| word == "run" || word == "create")
            .then(|| servers.map(str::to_owned).collect())
    }
}

/// Whether the parent process has this command-line argument. For the plugin's `create` call, the parent is Podman 5
/// itself.
pub(super) fn has_argument(argument: &str) -> bool {
    arguments(parent_id()).iter().any(|word| word == argument)
}

/// Applies `podman run --dns` to a request, and reports the container's settings that have no effect.
pub(super) async fn apply_container_settings(
    client: &Client,
    (id, name): (&str, &str),
    request: &mut AttachEndpoint,
) {
    if id.len() != ID_LEN {
        return;
    }
    let source = format!("Podman container {name}");
    let spec = match describe(id).await {
        Ok(spec) => spec,
        Err(error) => {
            let message = format!(
                "any --dns option is ignored; {DNS_REMEDY}. `podman generate spec` failed: {error}"
            );
            return warn(client, source, vec![message]).await;
        }
    };
    match spec.dns_servers() {
        Some(servers) if !servers.is_empty() => request.dns_servers = servers,
        None if request.dns_servers.is_empty() => {
            let message = format!(
                "if you chose DNS servers for a pod, or for a container that was created through the API, they are \
                 ignored, because Podman doesn't pass them to plugins; {DNS_REMEDY}"
            );
            // Containers in pods or from Podman's API rarely set DNS servers, so show this warning only in `netdbctl
            // doctor` instead of printing it at every start.
            let _ = client
                .set_warnings(&PluginWarnings { source: "Podman".into(), messages: vec![message] })
                .await;
        }
        _ => {}
    }
    // Warn about `netnode.*` container labels instead of applying them. They are known only through `podman generate
    // spec`, which may fail, and policy rules must not depend on that.
    let ours = spec.labels.into_keys().filter(|key| key.starts_with("netnode."));
    let warning = |key| {
        format!(
            "the label {key} is ignored, because Podman doesn't pass labels to plugins; set netnode.allow, \
             netnode.egress and netnode.service with `--network NETWORK:KEY=VALUE`"
        )
    };
    warn(client, source, ours.map(warning).collect()).await;
}

/// Reads a container's configuration by running `podman generate spec`, with the same executable and global options as
/// the Podman process that started netavark.
async fn describe(id: &str) -> Result<Spec, Box<dyn Error>> {
    let status = fs::read_to_string(format!("/proc/{}/status", parent_id()))?;
    let podman = status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:"))
        .unwrap_or_default()
        .trim()
        .parse()?;
    let program = format!("/proc/{podman}/exe");
    if !fs::read_link(&program)?
        .file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b"podman"))
    {
        return Err("netavark was not started by Podman".into());
    }
    let words = arguments(podman);
    let global = words.iter().position(|word| COMMANDS.contains(&word.as_str())).unwrap_or(0);
    let mut command = Command::new(program);
    command.arg0("podman").args(words.iter().take(global));
    // Override any output options copied from the calling Podman process, so that the spec goes to standard output and
    // not to that process's `--out` file. Podman uses the last value of a repeated option.
    command.args([
        "--out=",
        "--noout=false",
        "--log-level=error",
        "generate",
        "spec",
        "--name=false",
        id,
    ]);
    let output = timeout(DESCRIBE_TIMEOUT, command.kill_on_drop(true).output()).await??;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().into());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn arguments(process: u32) -> Vec<String> {
    let line = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&line).split_terminator('\0').skip(1).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_options_are_read_from_podmans_arguments_but_not_the_containers_command() {
        let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let servers = |line, command| {
            let (container_create_command, command) = (words(line), words(command));
            Spec { container_create_command, command, ..Spec::default() }.dns_servers()
        };
        let line =
            "podman run --dns 10.0.0.1,::1 --dns-search a --dns=10.0.0.2 vpn up --dns 10.0.0.3";
        assert_eq!(servers(line, "up --dns 10.0.0.3"), Some(words("10.0.0.1 ::1 10.0.0.2")));
        assert_eq!(servers("podman create --dns none bb", "sh"), Some(Vec::new()));
        assert_eq!(servers("podman system service", "sh"), None);
    }
}
