//! `bench discovery`: times Traefik on netnode's read-only Docker socket, next to Traefik on Docker's own socket.

use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use netdb_tests::{
    engines::{IMAGE, Machine},
    namespaces::inside,
    wait::until,
};
use tokio::time::sleep;
use xtask::tools::conda::PROXIES;

use super::{
    engines::{NETNODE_NETWORK, join_by_netnode, start_hosts},
    lines::{Line, Unit},
    programs::build_shell,
};

pub(super) const ABOUT: &str =
    "how soon Traefik routes to a container on another host, beside Traefik on one Docker";

const BRIDGE: &str = "plain";
/// The pause before each round. It exceeds Traefik's throttle, which applies at most one configuration change every two
/// seconds.
const THROTTLE_PAUSE: Duration = Duration::from_millis(2500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const ROUTE_TIMEOUT: Duration = Duration::from_secs(30);
const LISTED_CONTAINERS: usize = 1000;

pub(super) async fn measure(rounds: u16) -> Result<Vec<Line>> {
    let traefik = PROXIES.folder(&build_shell())?.join("traefik").display().to_string();
    let engines = start_hosts(3).await?;
    let [proxy, remote, single] = &engines.machines[..] else { bail!("three hosts") };
    join_by_netnode(proxy, remote).await?;
    single.docker(&["network", "create", BRIDGE]).await?;
    start_traefik(proxy, &traefik, NETNODE_NETWORK, "/run/netnode/docker.sock").await?;
    start_traefik(single, &traefik, BRIDGE, "/run/docker.sock").await?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for round in 0..=rounds {
        eprintln!("round {round} of {rounds}");
        sleep(THROTTLE_PAUSE).await;
        let name = format!("r{round}");
        ours.push(time_route(proxy, remote, NETNODE_NETWORK, &name).await?);
        theirs.push(time_route(single, single, BRIDGE, &name).await?);
    }
    let mut lines = vec![line("docker run → first routed request", &ours, &theirs)];

    eprintln!("creating {LISTED_CONTAINERS} containers");
    single.shell("docker rm --force $(docker ps -aq)").await?;
    let sockets = ["/run/netnode/docker.sock", "/run/docker.sock"];
    for number in 0..LISTED_CONTAINERS {
        single
            .docker(&["create", "--name", &format!("c{number}"), &rule_label("listed"), IMAGE])
            .await?;
    }
    until("netnode lists them", async || {
        let listed = get(single, sockets[0], "/containers/json?all=1").await?.1;
        ensure!(listed.matches("\"Names\"").count() == LISTED_CONTAINERS);
        Ok(())
    })
    .await?;
    for (what, path) in [
        ("list 1,000 containers", "/containers/json?all=1"),
        ("inspect one of 1,000 containers", "/containers/c500/json"),
    ] {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..=rounds {
            for (socket, times) in sockets.iter().zip(&mut times) {
                times.push(get(single, socket, path).await?.0);
            }
        }
        lines.push(line(what, &times[0], &times[1]));
    }
    Ok(lines)
}

/// Builds a results line that compares netnode's times with those on a single Docker engine. Discards the first sample
/// of each, which runs with cold caches.
fn line(what: &'static str, ours: &[Duration], theirs: &[Duration]) -> Line {
    let of =
        |times: &[Duration]| Line::of(what, Unit::Microseconds, times.get(1..).unwrap_or_default());
    of(ours).beside(of(theirs).median, "one Docker, now and here")
}

fn rule_label(name: &str) -> String {
    format!("--label=traefik.http.routers.{name}.rule=Host(`{name}`)")
}

async fn start_traefik(on: &Machine, program: &str, network: &str, socket: &str) -> Result<()> {
    on.import_with("traefik", program, r#"ENTRYPOINT ["traefik"]"#).await?;
    let mount = format!("--volume={socket}:/var/run/docker.sock:ro");
    let run = ["run", "--detach", "--network", network, "--publish=80:80", &mount, "traefik"];
    on.docker(&[&run[..], &["--providers.docker", "--global.checkNewVersion=false"]].concat())
        .await
        .map(drop)
}

/// The time from `docker run` on `server` until the Traefik on `proxy` returns the container's page.
async fn time_route(
    proxy: &Machine,
    server: &Machine,
    network: &str,
    name: &str,
) -> Result<Duration> {
    let (host, request) =
        (proxy.host.clone(), format!("GET /passwd HTTP/1.0\r\nHost: {name}\r\n\r\n"));
    let began = Instant::now();
    let poll = move || {
        while began.elapsed() < ROUTE_TIMEOUT {
            let response =
                TcpStream::connect((host.address, 80)).and_then(|it| exchange(it, &request));
            if response.is_ok_and(|text| text.contains("root:")) {
                return Some(began.elapsed());
            }
            thread::sleep(POLL_INTERVAL);
        }
        None
    };
    let namespace = proxy.host.namespace.clone();
    let poller = tokio::task::spawn_blocking(move || inside(&namespace, poll));
    let run = ["run", "--detach", "--network", network, "--expose=80", &rule_label(name), IMAGE];
    server.docker(&[&run[..], &["httpd", "-f", "-h", "/etc"]].concat()).await?;
    poller.await??.context("Traefik doesn't route to the container")
}

/// Sends one request to a Docker socket, and returns its duration and the response. The client runs on the host, because
/// netnode refuses a process that it can't identify.
async fn get(on: &Machine, socket: &str, path: &str) -> Result<(Duration, String)> {
    let request = format!("curl -sf -w ' %{{time_total}}' --unix-socket {socket} 'http://d{path}'");
    let output = on.shell(&request).await?;
    let (response, seconds) = output.rsplit_once(' ').context("curl printed no time")?;
    Ok((Duration::try_from_secs_f64(seconds.parse()?)?, response.to_owned()))
}

fn exchange(mut stream: impl Read + Write, request: &str) -> std::io::Result<String> {
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response).map(|_| response)
}
