//! Two hosts, `a` and `b`, that reach each other with real `sshd`.

use std::env;

pub(crate) use netdb_tests::engines::HOME;
use netdb_tests::{
    engines::{Engines, Machine},
    skips,
};

use crate::{guides::shell_in, vendor_networks};

pub(crate) async fn start(test: &str) -> Option<Engines> {
    let mut engines = vendor_networks::start(test).await?;
    engines.connect_by_ssh().await.unwrap();
    Some(engines)
}

/// Like [`start`], with the release of Compose in the folder that `variable` names.
pub(crate) async fn start_with_compose(test: &str, variable: &str) -> Option<Engines> {
    let Ok(folder) = env::var(variable) else {
        let why =
            format!("${variable} is not set: `cargo xtask test --long --lane engines` sets it");
        skips::left_out(test, &why);
        return None;
    };
    let engines = start(test).await?;
    for host in &engines.machines {
        let plugins = "/usr/local/lib/docker/cli-plugins";
        host.shell(&format!("mkdir -p {plugins}; ln -s '{folder}/docker-compose' {plugins}"))
            .await
            .unwrap();
        assert!(!host.shell("docker compose version --short").await.unwrap().starts_with("2.26"));
    }
    Some(engines)
}

/// Runs a command in the project `shop`, and returns all its output.
pub(crate) async fn run(host: &Machine, command: &str) -> String {
    println!("{command}");
    let output = shell_in(host, &format!("{HOME}/shop"), &format!("{{ {command}\n}} 2>&1")).await;
    output.inspect(|it| println!("{it}")).unwrap()
}

/// Runs a command that must fail, and checks its output.
pub(crate) async fn refused(host: &Machine, command: &str, reasons: &[&str]) {
    let output = run(host, &format!("! {{ {command}; }}")).await;
    assert!(reasons.iter().all(|it| output.contains(it)), "{reasons:?}");
}

/// The ID and the start time of each running container of the project, on one host.
pub(crate) async fn starts(host: &Machine) -> String {
    let inspect = "xargs -r docker inspect -f '{{.Name}} {{.Id}} {{.State.StartedAt}}'";
    host.shell(&format!("docker ps -q | {inspect} | sort")).await.unwrap()
}
