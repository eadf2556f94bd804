//! Clients that disconnect while their request is in progress.

use std::{io::Write, os::unix::net::UnixStream};

use netnode_api::{endpoints::AttachEndpoint, ipam::SpaceUsage, paths};

use crate::{
    daemon::{Daemon, until},
    outbound::Site,
};

/// Sends a request, and doesn't wait for the answer.
fn ask_and_go(daemon: &Daemon, what: &str, body: &str) {
    let mut stream = UnixStream::connect(daemon.socket()).unwrap();
    let length = body.len();
    let head = format!("{what} HTTP/1.1\r\nHost: netnode\r\nContent-Length: {length}\r\n\r\n");
    stream.write_all((head + body).as_bytes()).unwrap();
}

/// How many addresses are in use in each subnet.
pub(crate) fn in_use(daemon: &Daemon) -> Vec<(String, String)> {
    let usage = daemon.ask(daemon.client.ipam_usage(None)).unwrap();
    let subnets = usage.spaces.into_iter().filter(|space| space.network.is_some());
    subnets.map(|SpaceUsage { space, used, .. }| (space, used)).collect()
}

#[test]
fn attach_and_detach_complete_after_the_client_disconnects() {
    let test = "attach_and_detach_complete_after_the_client_disconnects";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, sandbox) = (&site.daemons[0], site.lab.namespace("box"));
    let there = || daemon.ask(daemon.client.endpoints()).unwrap().len();
    // Attach one container first, because the first attach also creates the gateway network.
    daemon.attach("web", "box", &sandbox);
    daemon.ask(daemon.client.detach_endpoint("web", "box")).unwrap();
    until("its addresses are free", || in_use(daemon).iter().all(|(_, used)| used == "0"));
    let wanted = AttachEndpoint {
        network: "web".into(),
        name: "box".into(),
        netns: sandbox.to_str().unwrap().into(),
        ..AttachEndpoint::default()
    };
    let wanted = serde_json::to_string(&wanted).unwrap();
    ask_and_go(daemon, &format!("POST {}", paths::ENDPOINTS), &wanted);
    until("it is attached", || there() == 1);
    ask_and_go(daemon, &format!("DELETE {}", paths::of_endpoint("web", "box")), "");
    until("it is detached", || there() == 0);
    until("its addresses are free", || in_use(daemon).iter().all(|(_, used)| used == "0"));
}

/// Repeats the request, because it is a matter of chance whether the daemon reads the request and the disconnect
/// together.
#[test]
fn request_is_processed_even_if_the_client_has_already_disconnected() {
    let test = "request_is_processed_even_if_the_client_has_already_disconnected";
    let Some(site) = Site::new(test, 1) else { return };
    for name in (0..100).map(|n| format!("none-{n}-such")) {
        ask_and_go(&site.daemons[0], &format!("DELETE {}/{name}", paths::NETWORKS), "");
        until("it is refused", || site.daemons[0].log().contains(&name));
    }
}
