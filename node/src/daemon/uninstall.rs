//! `netnode cleanup --docker`, which the packages run before they remove netnode.
//!
//! Without netnode, nothing can remove its networks from Docker quickly, or find the override files of Compose projects.
//! The command therefore refuses while it would have to leave either behind.

use std::{env, fs, io::Write};

use netnode_api::{
    client::Client,
    compose::{Placement, shell_word},
};
use netnode_docker::Config;

use super::cleanup::clean_up;
use crate::{Failure, control::ControlSocket, settings::Settings};

/// The `docker_plugin` setting of the systemd service. A command doesn't get the service's environment.
pub(crate) const SERVICE_PLUGIN: &str = "/run/docker/plugins/netnode.sock";

/// Removes netnode's networks from Docker, and its kernel state. A dry run also works while netnode is running.
pub(crate) async fn run(
    settings: &Settings,
    docker: &Config,
    is_dry_run: bool,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let obstacles = [in_docker(docker).await, placements(settings, docker).await];
    let (what, remedies): (Vec<_>, Vec<_>) = obstacles.into_iter().flatten().unzip();
    if !what.is_empty() {
        let message =
            format!("netnode can't be uninstalled yet, because {}", what.join(", and because "));
        return Err(Failure::new(message).with_hint(remedies.join("; then ")));
    }
    if is_dry_run {
        return Ok(());
    }
    // Bind the control socket as a guard, which fails if netnode is running.
    let guard = ControlSocket::bind(&settings.socket, None).await.map_err(Failure::new)?;
    let remaining = netnode_docker::remove_networks_without_daemon(docker).await;
    drop(guard);
    clean_up(settings, out).await?;
    if remaining.is_empty() { Ok(()) } else { Err(Failure::new(remaining.join("; "))) }
}

/// The reason why Docker can't remove netnode's networks now, and the remedy.
async fn in_docker(docker: &Config) -> Option<(String, String)> {
    match netnode_docker::connected_containers(docker).await {
        Some(names) if names.is_empty() => None,
        Some(names) => Some((
            format!("containers are running on its networks ({})", names.join(", ")),
            format!("run `docker stop {}`", names.join(" ")),
        )),
        None => (is_docker_installed() && netnode_docker::has_stored_networks(docker)).then(|| {
            (
                "Docker doesn't respond, and would keep netnode's networks".to_owned(),
                format!("start Docker, or delete {} if you can't", docker.state.display()),
            )
        }),
    }
}

fn is_docker_installed() -> bool {
    env::split_paths(&env::var_os("PATH").unwrap_or_default()).any(|it| it.join("dockerd").exists())
}

/// The projects whose override files would remain, and the remedy.
async fn placements(settings: &Settings, docker: &Config) -> Option<(String, String)> {
    let Ok(projects) = Client::new(&settings.socket).projects().await else {
        return override_files(docker);
    };
    let own = projects.placements.iter().filter(|it| it.is_self && !it.record.file.is_empty());
    let names: Vec<_> = own.map(|it| &*it.record.project).collect();
    let first = shell_word(names.first()?);
    Some((
        format!("Compose projects are placed on this host ({})", names.join(", ")),
        format!(
            "run `netdbctl leave`. To stay in the cluster instead, run `netdbctl compose -p {first} undo`, and the same \
             for any other project"
        ),
    ))
}

/// Like [`placements`], while netnode is stopped. The remedy must also work if netnode can't start.
fn override_files(docker: &Config) -> Option<(String, String)> {
    let mut files = netnode_docker::stored_override_files(docker);
    files.retain(|it| fs::read_to_string(it).is_ok_and(|it| it.contains(Placement::FILE_MARKER)));
    let words: Vec<_> = files.iter().map(|it| shell_word(it)).collect();
    (!words.is_empty()).then(|| {
        (
            "the override files of placed Compose projects would remain".to_owned(),
            format!(
                "start netnode, and run `netdbctl leave`. If you can't, run `rm {}`, after which `docker compose up` \
                 starts all services on this host",
                words.join(" ")
            ),
        )
    })
}
