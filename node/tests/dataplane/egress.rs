//! Containers on several networks keep one default route and their published ports as endpoints are attached
//! and detached.

use std::{fs, path::Path};

use netnode_api::{
    endpoints::{AttachEndpoint, Endpoint, EndpointState},
    services::{CreateService, PublishedPort},
};

use crate::{
    daemon::{Daemon, until},
    lab::by_hand,
    outbound::Site,
    silence::is_refused,
    talk::{Call, ask},
};

fn default_routes(sandbox: &Path) -> usize {
    by_hand(sandbox, "ip -4 route show default").lines().count()
}

fn wish(network: &str, at: &Path, gw_priority: i32) -> AttachEndpoint {
    AttachEndpoint {
        network: network.into(),
        name: "box".into(),
        netns: at.to_str().unwrap().into(),
        gw_priority,
        ..AttachEndpoint::default()
    }
}

fn attach(daemon: &Daemon, wanted: &AttachEndpoint) -> Endpoint {
    let endpoint = daemon.ask(daemon.client.attach_endpoint(wanted)).unwrap();
    assert_eq!(endpoint.state, EndpointState::Ready, "{endpoint:?}");
    endpoint
}

#[test]
fn container_keeps_egress_when_it_changes_networks() {
    let test = "container_keeps_egress_when_it_changes_networks";
    let Some(site) = Site::new(test, 1) else { return };
    let daemon = &site.daemons[0];
    for (driver, name) in [("overlay", "next"), ("bridge", "side")] {
        daemon.create(driver, name, false);
    }
    let client = &daemon.client;
    for (n, (from, to)) in
        [("web", "next"), ("side", "web"), ("next", "side")].into_iter().cycle().take(9).enumerate()
    {
        let sandbox = site.lab.namespace(&format!("box{n}"));
        attach(daemon, &wish(from, &sandbox, 0));
        let joins = wish(to, &sandbox, 0);
        let (joined, left) = daemon
            .ask(async {
                Ok(tokio::join!(
                    client.attach_endpoint(&joins),
                    client.detach_endpoint(from, "box")
                ))
            })
            .unwrap();
        assert_eq!(joined.unwrap().network_name.as_deref(), Some(to));
        left.unwrap();
        until("it gets out", || default_routes(&sandbox) == 1);
        assert_eq!(ask(&sandbox, "192.0.2.2:80"), Some("::ffff:192.0.2.1".into()), "{from} {to}");
        daemon.ask(client.detach_endpoint(to, "box")).unwrap();
    }
    // Concurrent attaches must not collide on an interface name.
    let sandbox = site.lab.namespace("crowd");
    let [one, two, three] = ["web", "next", "side"].map(|network| wish(network, &sandbox, 0));
    let attach = |wanted| client.attach_endpoint(wanted);
    let all =
        daemon.ask(async { Ok(tokio::join!(attach(&one), attach(&two), attach(&three))) }).unwrap();
    for joined in [all.0, all.1, all.2] {
        joined.unwrap();
    }
    until("it gets out", || default_routes(&sandbox) == 1);
}

/// Earlier releases, or a daemon that was killed between two steps, could leave a container without a default route.
#[test]
fn missing_default_route_is_restored_at_daemon_start() {
    let test = "missing_default_route_is_restored_at_daemon_start";
    let Some(mut site) = Site::new(test, 1) else { return };
    let sandbox = site.lab.namespace("box");
    attach(&site.daemons[0], &wish("web", &sandbox, 0));
    site.daemons[0].stop();
    let file = site.daemons[0].endpoints_file();
    let mut stored: serde_json::Value =
        serde_json::from_str(&fs::read_to_string(&file).unwrap()).unwrap();
    let local = stored["endpoints"][0][1].as_object_mut().unwrap();
    assert_eq!(local.insert("default_route".into(), false.into()), Some(true.into()));
    assert!(!local.insert("way_out".into(), serde_json::Value::Null).unwrap().is_null());
    fs::write(&file, stored.to_string()).unwrap();
    site.daemons[0].start();
    until("it gets out", || ask(&sandbox, "192.0.2.2:80").is_some());
    assert_eq!(default_routes(&sandbox), 1);
}

#[test]
fn published_ports_stay_open_whichever_network_provides_the_containers_default_route() {
    let test = "published_ports_stay_open_whichever_network_provides_the_containers_default_route";
    let Some(site) = Site::new(test, 1) else { return };
    let (daemon, outside) = (&site.daemons[0], site.outside());
    for (driver, name) in [("overlay", "back"), ("bridge", "side")] {
        daemon.create(driver, name, false);
    }
    let service = |name: &str, network: &str, published, mode: &str| {
        let (protocol, mode) = ("tcp".into(), mode.into());
        let port = PublishedPort { published, target: 80, protocol, mode, bind: None, count: None };
        let (name, network) = (name.into(), network.into());
        let wanted = CreateService { name, network, ports: vec![port], ..Default::default() };
        daemon.ask(daemon.client.create_service(&wanted)).unwrap();
    };
    service("web", "web", 8080, "ingress");
    service("adm", "back", 8081, "host");
    let sandbox = site.sandbox("box");
    let serves = |service: &str, wish| AttachEndpoint { service: Some(service.into()), ..wish };
    attach(daemon, &serves("web", wish("web", &sandbox, 0)));
    until("its port is open", || ask(outside, "192.0.2.1:8080").is_some());
    let ports = |wish| AttachEndpoint { published: vec!["8082:80".into()], ..wish };
    attach(daemon, &serves("adm", wish("back", &sandbox, 0)));
    let link = by_hand(&sandbox, "ip -o link show gw0");
    // This endpoint's higher priority gives it the default route. The next attach has an even higher priority but is
    // refused, so it must not change the route.
    attach(daemon, &ports(wish("side", &sandbox, 1)));
    let taken = AttachEndpoint { name: "other".into(), ..ports(wish("web", &sandbox, 2)) };
    assert!(daemon.ask(daemon.client.attach_endpoint(&taken)).is_err());
    for port in [8080, 8081, 8082] {
        until("all are open", || ask(outside, &format!("192.0.2.1:{port}")).is_some());
    }
    daemon.ask(daemon.client.detach_endpoint("side", "box")).unwrap();
    assert_ne!(by_hand(&sandbox, "ip -o link show gw0"), link, "it was not needed meanwhile");
    for port in [8080, 8081] {
        until("they still are", || ask(outside, &format!("192.0.2.1:{port}")).is_some());
    }
    until("what it published is not", || is_refused(outside, "192.0.2.1:8082"));
}

#[test]
fn outbound_connections_survive_detaching_one_of_two_networks() {
    let test = "outbound_connections_survive_detaching_one_of_two_networks";
    let Some(site) = Site::new(test, 1) else { return };
    let daemon = &site.daemons[0];
    daemon.create("overlay", "next", false);
    crate::talk::serve_as(site.outside(), "[::]:81", "outside");
    let sandbox = site.lab.namespace("box");
    attach(daemon, &wish("web", &sandbox, 0));
    attach(daemon, &wish("next", &sandbox, 0));
    let mut call = Call::to(&sandbox, "192.0.2.2:81".parse().unwrap()).unwrap();
    daemon.ask(daemon.client.detach_endpoint("web", "box")).unwrap();
    call.goes_on().unwrap();
}
