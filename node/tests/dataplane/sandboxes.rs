//! Tests how namespace paths map to sandboxes: the host's own namespace can be a sandbox, and two paths to the same
//! namespace identify the same sandbox.

use std::{
    path::Path,
    process::{Child, Command},
};

use netnode_api::endpoints::{AttachEndpoint, Endpoint, EndpointState};

use crate::{
    daemon::{Daemon, addresses, cluster, until_known},
    lab::{Lab, by_hand, inside, links},
    outbound::Site,
    ping::answers,
    silence::is_silent,
};

fn attached(daemon: &Daemon, network: &str, name: &str, path: &str) -> Endpoint {
    let endpoint = daemon.publish(network, name, Path::new(path), &[]).unwrap();
    assert_eq!(endpoint.state, EndpointState::Ready, "{endpoint:?}");
    endpoint
}

fn refused(daemon: &Daemon, network: &str, path: &str, ports: &[&str]) -> String {
    daemon.publish(network, "refused", Path::new(path), ports).unwrap_err().to_string()
}

#[test]
fn host_can_be_attached_to_an_overlay() {
    let test = "host_can_be_attached_to_an_overlay";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, lab.hosts.len());
    let (near, far) = (lab.namespace("near"), lab.namespace("far"));
    let here = daemons[0].attach("web", "near", &near);
    let there = daemons[1].attach("web", "far", &far);
    let host = &lab.hosts[0].namespace;
    let before = links(host);
    let own = attached(&daemons[0], "web", "host-0", "host");
    assert_eq!((&*own.netns, &*own.interface), ("host", "nn0"));
    let all_answer = || {
        for to in addresses(&here).into_iter().chain(addresses(&there)) {
            assert!(answers(host, to, 56), "{to} from the host");
        }
        for to in addresses(&own) {
            assert!(answers(&near, to, 56) && answers(&far, to, 56), "{to}");
        }
    };
    all_answer();
    daemons[0].kill();
    daemons[0].start();
    daemons[0].until_ready(&own);
    all_answer();
    // Attaching the host to a bridge network is refused, because the host is already connected to its bridges.
    daemons[0].create("bridge", "own", false);
    assert!(
        refused(&daemons[0], "own", "host", &[])
            .contains("already connected to every bridge network")
    );
    assert!(
        refused(&daemons[0], "web", "host", &["8080:80"]).contains("cannot have published ports")
    );
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "host-0")).unwrap();
    assert_eq!(links(host), before);
    assert!(addresses(&there).into_iter().all(|to| answers(&near, to, 56)));
}

/// A process that runs in a sandbox, as a container's does.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn two_paths_to_one_namespace_are_the_same_sandbox() {
    let test = "two_paths_to_one_namespace_are_the_same_sandbox";
    let Some(lab) = Lab::new(test, 1) else { return };
    let daemons = cluster(&lab, 1);
    let daemon = &daemons[0];
    let sandbox = lab.namespace("box");
    daemon.create("overlay", "more", false);
    let process = inside(&sandbox, || Command::new("sleep").arg("60").spawn().unwrap());
    let process = Process(process);
    let first = daemon.attach("web", "first", &sandbox);
    let path = format!("/proc/{}/ns/net", process.0.id());
    let second = attached(daemon, "more", "second", &path);
    assert_eq!((&second.netns, &*second.interface), (&first.netns, "eth1"));
    let mut there = links(&sandbox);
    there.sort();
    assert_eq!(there, ["eth0", "eth1", "gw0", "lo"]);
    daemon.until_ready(&first);
    // A `/proc` path to the host's namespace must be recognised as `host`. If netnode treated it as a separate sandbox,
    // it would remove its own links from that namespace.
    let own = attached(daemon, "web", "own", &format!("/proc/{}/ns/net", daemon.pid()));
    assert_eq!(own.netns, "host");
    assert!(addresses(&own).into_iter().all(|to| answers(&sandbox, to, 56)));
    let file = lab.hosts[0].namespace.with_file_name("file");
    std::fs::write(&file, "").unwrap();
    let told = refused(daemon, "web", file.to_str().unwrap(), &[]);
    assert!(
        told.contains(&format!("cannot open {} as a network namespace", file.display())),
        "{told}"
    );
}

#[test]
fn attach_and_detach_preserve_a_sandboxs_existing_links_and_routes() {
    let test = "attach_and_detach_preserve_a_sandboxs_existing_links_and_routes";
    let Some(lab) = Lab::new(test, 1) else { return };
    let daemons = cluster(&lab, 1);
    let sandbox = lab.namespace("box");
    // The interface and routes of a container that another runtime has attached.
    for command in [
        "ip link add eth0 type veth peer name other",
        "ip link set other up",
        "ip link set eth0 up",
        "ip address add 198.51.100.2/24 dev eth0",
        "ip address add 2001:db8:1::2/64 dev eth0 nodad",
        "ip route add default via 198.51.100.1",
        "ip -6 route add default via 2001:db8:1::1",
    ] {
        by_hand(&sandbox, command);
    }
    let ways =
        || ["ip route show default", "ip -6 route show default"].map(|c| by_hand(&sandbox, c));
    let before = ways();
    let taken = AttachEndpoint {
        network: "web".into(),
        name: "box".into(),
        netns: sandbox.to_str().unwrap().into(),
        interface: Some("eth0".into()),
        ..AttachEndpoint::default()
    };
    let refused = daemons[0].ask(daemons[0].client.attach_endpoint(&taken)).unwrap_err();
    for part in ["interface eth0 already exists", "is not managed by netnode"] {
        assert!(refused.to_string().contains(part), "{refused}");
    }
    for driver in ["overlay", "bridge"] {
        let name = format!("of-{driver}");
        daemons[0].create(driver, &name, false);
        let endpoint = daemons[0].attach(&name, "box", &sandbox);
        assert_eq!(endpoint.interface, "eth1");
        for to in [&lab.hosts[0].v4, &lab.hosts[0].v6] {
            assert!(answers(&sandbox, to.parse().unwrap(), 56), "{to} by {driver}");
        }
        daemons[0].ask(daemons[0].client.detach_endpoint(&name, "box")).unwrap();
        assert_eq!(ways(), before, "after {driver}");
    }
}

#[test]
fn a_host_attached_to_overlays_does_not_act_as_a_router_into_or_out_of_them() {
    let test = "a_host_attached_to_overlays_does_not_act_as_a_router_into_or_out_of_them";
    let Some(site) = Site::new(test, 2) else { return };
    let [near, far] = &*site.daemons else { panic!("two hosts") };
    near.create("overlay", "inner", true);
    near.create("bridge", "own", false);
    until_known(&site.daemons, "inner");
    let boxes = [("web", "there"), ("inner", "closed")].map(|(network, name)| {
        let at = site.sandbox(name);
        (far.attach(network, name, &at), at)
    });
    let other = site.sandbox("other");
    near.attach("own", "other", &other);
    // Enable forwarding, as a container engine does on every host.
    by_hand(site.host(0), "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
    let members = ["web", "inner"].map(|network| attached(near, network, "host-0", "host"));
    for (endpoint, _) in &boxes {
        for to in addresses(endpoint) {
            let by = if to.is_ipv4() { "192.0.2.1" } else { "2001:db8::1" };
            by_hand(site.outside(), &format!("ip route add {to} via {by}"));
            assert!(answers(site.host(0), to, 56), "{to} from the host itself");
            assert!(is_silent(&other, to), "{to} from another network");
            assert!(is_silent(site.outside(), to), "{to} from a neighbour");
        }
    }
    // A container on an internal network can't use the attached host as a router to the outside either.
    let [_, (_, closed)] = &boxes;
    let [_, inner] = &members;
    by_hand(closed, &format!("ip route add 192.0.2.3 via {}", addresses(inner)[0]));
    assert!(is_silent(closed, "192.0.2.3".parse().unwrap()));
    assert!(answers(&other, "192.0.2.3".parse().unwrap(), 56), "others have their way out");
}
