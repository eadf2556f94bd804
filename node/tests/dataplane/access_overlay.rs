//! Ingress rules on overlays: revocation, restarts, address binding and failures.

use std::{
    io::Write,
    net::{SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    process::{Command, Stdio},
};

use netnode_api::{
    endpoints::{AttachEndpoint, ChangeEndpoint, Endpoint, EndpointState},
    policies::{ChangeRules, EndpointPolicy},
    services::CreateService,
};

use crate::{
    daemon::{Daemon, addresses, cluster, serving, until},
    doctor::typed,
    lab::{Lab, by_hand, inside},
    ping::answers,
    talk::{Call, Flow, serve_as},
};

/// An endpoint on the network `web` that answers on port 80.
struct Container {
    netns: PathBuf,
    endpoint: Endpoint,
}

impl Container {
    fn start(lab: &Lab, daemon: &Daemon, name: &str, policy: EndpointPolicy) -> Self {
        let netns = lab.namespace(name);
        let request = AttachEndpoint {
            network: "web".into(),
            name: name.into(),
            netns: netns.to_str().unwrap().into(),
            policy,
            ..AttachEndpoint::default()
        };
        let endpoint = daemon.ask(daemon.client.attach_endpoint(&request)).unwrap();
        daemon.until_ready(&endpoint);
        serve_as(&netns, "[::]:80", name);
        Self { netns, endpoint }
    }

    /// Opens one UDP flow per IP version.
    fn flows_to(&self, server: &Self) -> Vec<Flow> {
        let all = addresses(&server.endpoint).into_iter();
        all.map(|at| Flow::to(&self.netns, SocketAddr::new(at, 80))).collect()
    }

    fn relabel(&self, daemon: &Daemon, policy: EndpointPolicy) {
        let change = ChangeEndpoint { policy: Some(policy), ..ChangeEndpoint::default() };
        daemon.ask(daemon.client.change_endpoint(&self.endpoint.id, &change)).unwrap();
    }
}

fn allowing(rules: &str) -> EndpointPolicy {
    EndpointPolicy { allow: Some(rules.into()), ..EndpointPolicy::default() }
}

fn member_of(service: &str) -> EndpointPolicy {
    EndpointPolicy { services: vec![service.into()], ..EndpointPolicy::default() }
}

#[track_caller]
fn until_open(flows: &[Flow]) {
    until("the flows are answered", || flows.iter().all(|flow| flow.poll().is_ok()));
}

fn are_closed(flows: &[Flow]) -> bool {
    flows.iter().all(|flow| flow.poll().is_err())
}

fn nft(daemon: &Daemon, command: &str) -> String {
    by_hand(&daemon.namespaces()[0], &format!("nft {command}"))
}

#[test]
fn rules_are_confirmed_while_other_endpoints_keep_changing() {
    let Some(lab) = Lab::new("rules_are_confirmed_while_other_endpoints_keep_changing", 1) else {
        return;
    };
    let daemon = &cluster(&lab, 1)[0];
    let start = |n| Container::start(&lab, daemon, &format!("c{n}"), allowing("any:1"));
    let all: Vec<_> = (0..7).map(start).collect();
    let allow_ports = async |container: &Container, last_port: u16| {
        for port in 2..=last_port {
            let policy = Some(allowing(&format!("any:{port}")));
            let change =
                ChangeEndpoint { policy, require_enforcement: true, ..ChangeEndpoint::default() };
            daemon.client.change_endpoint(&container.endpoint.id, &change).await?;
        }
        Ok(())
    };
    // The other endpoints are still changing when the first has finished.
    let changes = all
        .iter()
        .enumerate()
        .map(|(n, it)| Box::pin(allow_ports(it, if n == 0 { 20 } else { u16::MAX })));
    daemon.ask(async { futures_util::future::select_all(changes).await.0 }).unwrap();
    let shown = daemon.ask(daemon.client.endpoint(&all[0].endpoint.id)).unwrap();
    assert_eq!(shown.policy.allow.as_deref(), Some("any:20"));
}

#[test]
fn changing_a_clients_service_or_a_servers_policy_also_affects_established_flows() {
    let Some(lab) = Lab::new(
        "changing_a_clients_service_or_a_servers_policy_also_affects_established_flows",
        2,
    ) else {
        return;
    };
    let daemons = cluster(&lab, 2);
    let service = "a-service-with-a-long-name";
    let db = Container::start(&lab, &daemons[0], "db", allowing(&format!("{service}:80/udp, app")));
    let job = Container::start(&lab, &daemons[1], "job", member_of(service));
    let app = Container::start(&lab, &daemons[0], "app", EndpointPolicy::default());
    let flows = job.flows_to(&db);
    until_open(&flows);
    until_open(&db.flows_to(&job));
    daemons[0].attach("web", "own", "host".as_ref());
    for at in addresses(&db.endpoint) {
        until("fragments pass", || answers(&app.netns, at, 4000));
        Call::to(&lab.hosts[0].namespace, SocketAddr::new(at, 80)).unwrap();
    }
    until_open(&flows);
    job.relabel(&daemons[1], member_of("other"));
    until("the former member is cut off", || are_closed(&flows));
    assert!(are_closed(&job.flows_to(&db)));
    let rules = nft(&daemons[0], "list ruleset");
    assert!(rules.contains("counter packets") && !rules.contains("counter packets 0"), "{rules}");
    db.relabel(&daemons[0], allowing("other"));
    until_open(&flows);
    db.relabel(&daemons[0], EndpointPolicy { pending: true, ..EndpointPolicy::default() });
    until("a pending endpoint is cut off", || are_closed(&flows));
    db.relabel(&daemons[0], EndpointPolicy::default());
    until("no rules remain", || daemons.iter().all(|it| nft(it, "list tables").trim().is_empty()));
    until_open(&flows);
}

#[test]
fn a_first_rule_applies_to_older_connections_even_if_the_server_sends_first() {
    let test = "a_first_rule_applies_to_older_connections_even_if_the_server_sends_first";
    let Some(lab) = Lab::new(test, 1) else { return };
    let daemons = cluster(&lab, 1);
    let daemon = &daemons[0];
    let [db, app, job] = ["db", "app", "job"]
        .map(|name| Container::start(&lab, daemon, name, EndpointPolicy::default()));
    // The server's port is one that a client could have, so the port numbers don't reveal the direction.
    let connect = |client: &Container, server: &Container, port| {
        let at = SocketAddr::new(addresses(&server.endpoint)[0], port);
        let listener = inside(&server.netns, || TcpListener::bind(at).unwrap());
        let stream = inside(&client.netns, || TcpStream::connect(at).unwrap());
        (stream, listener.accept().unwrap().0, listener)
    };
    let mut all =
        [connect(&job, &db, 61_500), connect(&app, &db, 61_501), connect(&db, &job, 5432)];
    let rules =
        ChangeRules { subject: "db".into(), allow: vec!["app".into()], ..ChangeRules::default() };
    daemon.ask(daemon.client.add_rules("web", &rules)).unwrap();
    for (client, server, _) in &mut all {
        server.write_all(b"!").unwrap();
        client.set_nonblocking(true).unwrap();
    }
    let received = || all.each_ref().map(|(client, ..)| client.peek(&mut [0]).is_ok());
    until("the allowed and the outbound connection continue", || received()[1..] == [true; 2]);
    assert!(!received()[0]);
}

#[test]
fn network_policies_block_neither_allowed_vip_traffic_nor_doctors_tunnel_probes() {
    let Some(lab) =
        Lab::new("network_policies_block_neither_allowed_vip_traffic_nor_doctors_tunnel_probes", 2)
    else {
        return;
    };
    let daemons = cluster(&lab, 2);
    let (daemon, netns) = (&daemons[0], lab.namespace("backend"));
    let service =
        CreateService { name: "api".into(), network: "web".into(), ..CreateService::default() };
    let vips = daemon.ask(daemon.client.create_service(&service)).unwrap().vips;
    let request =
        AttachEndpoint { policy: allowing("app:80/udp"), ..serving("web", "backend", &netns) };
    daemon.ask(daemon.client.attach_endpoint(&request)).unwrap();
    serve_as(&netns, "[::]:80", "backend");
    let app = Container::start(&lab, &daemons[1], "app", allowing("none"));
    for vip in vips {
        let to = SocketAddr::new(vip.parse().unwrap(), 80);
        until("the service answers", || Flow::to(&app.netns, to).poll().is_ok());
    }
    let (code, out) = typed(&lab, 0, daemon, &[]);
    assert!(code == 0 && out.contains("1 tunnel tested"), "{out}");
}

#[test]
fn a_host_restarting_alone_keeps_allowing_remote_clients_until_their_rule_is_removed() {
    let test = "a_host_restarting_alone_keeps_allowing_remote_clients_until_their_rule_is_removed";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    let db = Container::start(&lab, &daemons[0], "db", allowing("app, job"));
    let [app, job] = ["app", "job"]
        .map(|name| Container::start(&lab, &daemons[1], name, EndpointPolicy::default()));
    let revoked = job.flows_to(&db);
    until_open(&revoked);
    until_open(&app.flows_to(&db));
    daemons[1].kill();
    daemons[0].kill();
    daemons[0].start();
    until_open(&revoked);
    db.relabel(&daemons[0], allowing("app"));
    until("the revoked client is cut off", || are_closed(&revoked));
    until_open(&app.flows_to(&db));
    nft(&daemons[0], "flush ruleset");
    until("the rules are restored", || !nft(&daemons[0], "list tables").trim().is_empty());
    assert!(are_closed(&revoked));
}

#[test]
fn address_spoofing_is_blocked_even_on_hosts_whose_own_endpoints_have_no_policy() {
    let test = "address_spoofing_is_blocked_even_on_hosts_whose_own_endpoints_have_no_policy";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    let [app, job] = ["app", "job"]
        .map(|name| Container::start(&lab, &daemons[1], name, EndpointPolicy::default()));
    for (container, last) in [(&app, 1), (&job, 2)] {
        let link = &container.endpoint.interface;
        by_hand(&container.netns, &format!("ip address add 203.0.113.{last}/24 dev {link}"));
    }
    let unassigned = [Flow::to(&job.netns, "203.0.113.1:80".parse().unwrap())];
    until_open(&unassigned);
    Container::start(&lab, &daemons[0], "db", allowing("app"));
    until("unassigned addresses are dropped", || are_closed(&unassigned));
    until_open(&job.flows_to(&app));
}

#[test]
fn an_endpoint_is_disconnected_while_its_policy_rules_cannot_be_installed() {
    let Some(lab) =
        Lab::new("an_endpoint_is_disconnected_while_its_policy_rules_cannot_be_installed", 1)
    else {
        return;
    };
    let daemons = cluster(&lab, 1);
    let daemon = &daemons[0];
    let [app, db] =
        ["app", "db"].map(|name| Container::start(&lab, daemon, name, EndpointPolicy::default()));
    let flows = app.flows_to(&db);
    until_open(&flows);
    // Block netnode from installing its rules: a separate `nft` process creates netnode's table with the `owner` flag,
    // so nobody else can change the table until that process exits.
    let spawn =
        || Command::new("nft").arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
    let mut owner = inside(&daemon.namespaces()[0], spawn).unwrap();
    writeln!(owner.stdin.as_ref().unwrap(), "add table bridge netnode {{ flags owner; }}").unwrap();
    until("the table is taken", || nft(daemon, "list tables").contains("netnode"));
    let change = ChangeEndpoint {
        policy: Some(allowing("app")),
        require_enforcement: true,
        ..ChangeEndpoint::default()
    };
    let error = daemon.ask(daemon.client.change_endpoint(&db.endpoint.id, &change)).unwrap_err();
    assert!(error.to_string().contains("failed to install"), "{error}");
    until("the endpoint is disconnected", || are_closed(&flows));
    until("the endpoint shows an error", || {
        let all = daemon.ask(daemon.client.endpoints()).unwrap();
        all.iter().any(|it| it.name == "db" && matches!(it.state, EndpointState::Error(_)))
    });
    owner.wait().unwrap();
    until_open(&flows);
}
