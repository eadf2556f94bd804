//! Two hosts, `a` and `b`, that reach each other with real `sshd`.

pub(crate) use netdb_tests::engines::HOME;
use netdb_tests::engines::{Engines, Machine};

use crate::{guides::shell_in, vendor_networks};

pub(crate) async fn start(test: &str) -> Option<Engines> {
    let mut engines = vendor_networks::start(test).await?;
    engines.connect_by_ssh().await.unwrap();
    Some(engines)
}

/// Runs a command in the project `shop`, and returns all its output.
pub(super) async fn run(host: &Machine, command: &str) -> String {
    println!("{command}");
    let output = shell_in(host, &format!("{HOME}/shop"), &format!("{{ {command}\n}} 2>&1")).await;
    output.inspect(|it| println!("{it}")).unwrap()
}

/// Runs a command that must fail, and checks its output.
pub(super) async fn refused(host: &Machine, command: &str, reasons: &[&str]) {
    let output = run(host, &format!("! {{ {command}; }}")).await;
    assert!(reasons.iter().all(|it| output.contains(it)), "{reasons:?}");
}

/// The ID and the start time of each running container of the project, on one host.
pub(super) async fn starts(host: &Machine) -> String {
    let inspect = "xargs -r docker inspect -f '{{.Name}} {{.Id}} {{.State.StartedAt}}'";
    host.shell(&format!("docker ps -q | {inspect} | sort")).await.unwrap()
}
