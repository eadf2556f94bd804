//! Fills a cluster with networks, containers, services, policies and rows, and writes the files that commands read.
//!
//! These containers are bare network namespaces, because 300 Docker containers would take minutes to start.

use std::{fmt::Write, fs};

use anyhow::{Context, Result, bail};
use futures_util::future::try_join_all;
use netdb_tests::{wait::until, web};
use netnode_api::{endpoints::AttachEndpoint, networks::CreateNetwork, services::CreateService};

use super::{
    lab::Lab,
    shape::{FIXED_SERVICES, HOSTS, Shape},
};

const NETNODE_DEFAULT: &str =
    r#"networks: { default: { driver: netnode, ipam: { driver: "null" } } }"#;
/// `compose move` requires a service that stops cleanly.
const PROJECT_WITH_DATA: &str = "\
services:
  db: { image: bb, command: [sh, -c, 'trap exit TERM; sleep 3600 & wait'], volumes: [data:/data] }
volumes: { data: }
";

/// The shell variables that `rows.toml` describes, with their values.
pub(super) type Variables = Vec<(&'static str, String)>;

pub(super) async fn create(lab: &Lab, shape: &Shape) -> Result<Variables> {
    write_files(lab, shape)?;
    let first = lab.node(0)?;
    for name in shape.networks.iter().cloned() {
        let network = CreateNetwork { name, driver: "overlay".into(), ..Default::default() };
        first.client().create_network(&network).await?;
    }
    for service in &shape.services {
        let (name, network) = (service.name.clone(), service.network.clone());
        let request = CreateService { name, network, ..Default::default() };
        first.client().create_service(&request).await?;
    }
    try_join_all((0..HOSTS).map(|host| attach(lab, shape, host))).await?;
    for service in shape.services.iter().filter(|it| it.has_policy) {
        let server = format!("{}:{}", service.name, shape.port);
        first
            .netdbctl(&["policy", "allow", &service.network, "any", &server])
            .await?
            .succeeded()?;
    }
    lab.attach_scope(&shape.scope).await?;
    let file = lab.machine(0)?.folder().join("rows.tsv").display().to_string();
    first.netdbctl(&["table", "load", &shape.scope, &shape.table, &file]).await?.succeeded()?;
    variables(lab, shape)
}

/// Attaches the containers of one host. Those of the first services get the servers that `why` connects to.
async fn attach(lab: &Lab, shape: &Shape, host: usize) -> Result<()> {
    let client = lab.node(host)?.client();
    for (nth, service) in shape.services.iter().enumerate() {
        until("the host knows the network", async || Ok(client.network(&service.network).await?))
            .await?;
        for (name, _) in service.backends.iter().filter(|(_, on)| *on == host) {
            let sandbox = lab.sandbox(name)?;
            let resolv_conf = sandbox.with_extension("conf");
            fs::write(&resolv_conf, "")?;
            let request = AttachEndpoint {
                network: service.network.clone(),
                name: name.clone(),
                netns: sandbox.display().to_string(),
                service: Some(service.name.clone()),
                resolv_conf: Some(resolv_conf.display().to_string()),
                ..AttachEndpoint::default()
            };
            client.attach_endpoint(&request).await?;
            if nth < FIXED_SERVICES {
                web::serve(&sandbox, shape.port, name)?;
                web::serve(&sandbox, shape.port + 1, name)?;
            }
        }
    }
    Ok(())
}

/// Writes into the home of `a`.
fn write_files(lab: &Lab, shape: &Shape) -> Result<()> {
    let (mut rows, mut project) = (String::new(), String::from("services:\n"));
    for (key, value) in &shape.rows {
        writeln!(rows, "{key}\t{value}")?;
    }
    for (name, settings) in &shape.project {
        writeln!(project, "  {name}: {{ image: bb, stop_signal: KILL, {settings} }}")?;
    }
    let home = lab.machine(0)?.folder();
    fs::write(home.join("rows.tsv"), rows)?;
    fs::write(home.join("netnode.yml"), format!("{project}{NETNODE_DEFAULT}\n"))?;
    fs::write(home.join("plain.yml"), project)?;
    Ok(fs::write(home.join("data.yml"), PROJECT_WITH_DATA)?)
}

fn variables(lab: &Lab, shape: &Shape) -> Result<Variables> {
    let [clients, servers, guarded, ..] = &shape.services[..] else { bail!("too few services") };
    let backend = |all: &[(String, usize)], host: usize| {
        all.get(host).map(|(name, _)| name.clone()).context("too few backends")
    };
    let project = Vec::from_iter(shape.project.iter().map(|(name, _)| name.as_str()));
    let (here, there) = project.split_at(project.len() / 2);
    let (key, _) = shape.rows.first().context("the table is empty")?;
    Ok(vec![
        ("a", lab.node(0)?.address().to_string()),
        ("b", lab.node(1)?.address().to_string()),
        ("spare_home", lab.spare().folder().display().to_string()),
        ("network", clients.network.clone()),
        ("client", backend(&clients.backends, 0)?),
        ("service", servers.name.clone()),
        ("backend", backend(&servers.backends, 0)?),
        ("server", backend(&servers.backends, 1)?),
        ("guarded", backend(&guarded.backends, 1)?),
        ("port", shape.port.to_string()),
        ("denied_port", (shape.port + 1).to_string()),
        ("scope", shape.scope.clone()),
        ("table", shape.table.clone()),
        ("key", key.clone()),
        ("rows", shape.rows.len().to_string()),
        ("here", here.join(" ")),
        ("there", there.join(" ")),
    ])
}
