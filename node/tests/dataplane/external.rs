//! Programs outside of netnode: the network driver and the client of `node/examples`, with real containers.

use std::{
    env, fs,
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use netdb_tests::skips::left_out;
use netnode_api::{
    client::ClientError,
    endpoints::{AttachEndpoint, Endpoint, EndpointState},
    error::Code,
    networks::CreateNetwork,
    services::CreateService,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{
    daemon::{Daemon, addresses, cluster, serving, until},
    lab::{Lab, by_hand, inside, links},
};

/// A program of `node/examples`, until it is dropped.
struct Program(Child);

impl Drop for Program {
    fn drop(&mut self) {
        // Use SIGTERM, so that the program can stop the daemons that it has started. It may have exited already.
        let _ = kill(Pid::from_raw(self.0.id().try_into().unwrap()), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

fn start(name: &str, words: &[&str], daemon: &Daemon, at: &Path) -> Program {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("examples").join(name);
    let mut command = Command::new(path);
    command.args(words).env("NETNODE_SOCKET", daemon.socket()).stdin(Stdio::null());
    Program(inside(at, || command.spawn()).unwrap())
}

/// Whether a connection from one container gets to another.
fn reaches(from: &Path, to: &Path, address: SocketAddr) -> bool {
    let listener = inside(to, || TcpListener::bind(address)).unwrap();
    let answer = thread::spawn(move || listener.accept().unwrap().0.write_all(b"here").unwrap());
    let limit = Duration::from_secs(5);
    let stream = inside(from, || TcpStream::connect_timeout(&address, limit));
    let mut text = String::new();
    let reached = stream.is_ok_and(|mut stream| stream.read_to_string(&mut text).is_ok());
    if reached {
        answer.join().unwrap();
    }
    text == "here"
}

fn state(daemon: &Daemon, name: &str) -> EndpointState {
    daemon.ask(daemon.client.endpoint(name)).unwrap().state
}

#[test]
fn python_driver_attaches_containers_across_driver_and_daemon_restarts() {
    let test = "python_driver_attaches_containers_across_driver_and_daemon_restarts";
    let Some(lab) = Lab::new(test, 1) else { return };
    if Command::new("python3").arg("--version").output().is_err() {
        return left_out(test, "Python is not installed");
    }
    let mut daemon = cluster(&lab, 1).remove(0);
    let host = &lab.hosts[0].namespace;
    by_hand(host, "ip link add br0 type bridge");
    by_hand(host, "ip link set br0 up");
    let lan = CreateNetwork {
        name: "lan".into(),
        driver: "wire".into(),
        subnets: vec!["10.9.0.0/24".into()],
        options: [("bridge".to_owned(), "br0".to_owned())].into(),
        ..CreateNetwork::default()
    };
    let refused = daemon.ask(daemon.client.create_network(&lan)).unwrap_err();
    let ClientError::Refused(problem) = refused else { panic!("{refused}") };
    assert_eq!(problem.code, Code::Invalid);
    assert!(problem.message.contains("the name of an external driver"), "{problem:?}");

    let driver = start("driver.py", &[], &daemon, host);
    until("the driver is known", || daemon.ask(daemon.client.create_network(&lan)).is_ok());
    let shown = daemon.ask(daemon.client.network("lan")).unwrap().network;
    assert_eq!((&*shown.driver, &shown.options, shown.labels.len()), ("wire", &lan.options, 0));
    let boxes = ["a", "b", "c"].map(|name| lab.namespace(name));
    daemon.attach("lan", "a", &boxes[0]);
    let b = daemon.attach("lan", "b", &boxes[1]);
    let address = |endpoint: &Endpoint| SocketAddr::new(addresses(endpoint)[0], 80);
    assert!(reaches(&boxes[0], &boxes[1], address(&b)));

    // Endpoints stay attached while the driver or the daemon restarts.
    drop(driver);
    assert!(reaches(&boxes[0], &boxes[1], address(&b)));
    let c = daemon.publish("lan", "c", &boxes[2], &[]).unwrap();
    let EndpointState::Pending(why) = &c.state else { panic!("{c:?}") };
    assert!(why.contains("external driver wire is not running"), "{why}");
    daemon.ask(daemon.client.detach_endpoint("lan", "a")).unwrap();
    // Simulate a veth pair left behind by a driver that was killed partway through an attach.
    let cable = &c.id[c.id.len() - 10..];
    by_hand(host, &format!("ip link add wire-{cable} type veth peer name xire-{cable}"));
    let _driver = start("driver.py", &[], &daemon, host);
    daemon.until_ready(&c);
    assert!(reaches(&boxes[1], &boxes[2], address(&c)));
    until("what went meanwhile is unplugged", || links(&boxes[0]) == ["lo"]);
    daemon.stop();
    assert!(reaches(&boxes[1], &boxes[2], address(&c)));
    daemon.start();
    until("both are ready again", || {
        ["b", "c"].iter().all(|name| state(&daemon, name) == EndpointState::Ready)
    });
    daemon.ask(daemon.client.detach_endpoint("lan", "c")).unwrap();
    until("it is unplugged", || links(&boxes[2]) == ["lo"]);
}

#[test]
fn haproxy_follows_the_backends_of_a_service() {
    let test = "haproxy_follows_the_backends_of_a_service";
    let Some(lab) = Lab::new(test, 2) else { return };
    if ["haproxy", "jq", "curl"].iter().any(|tool| !is_there(tool)) {
        return left_out(test, "haproxy, jq or curl is not installed");
    }
    let daemons = cluster(&lab, 2);
    let api =
        CreateService { name: "api".into(), network: "web".into(), ..CreateService::default() };
    daemons[0].ask(daemons[0].client.create_service(&api)).unwrap();
    let front = lab.namespace("front");
    daemons[0].attach("web", "front", &front);
    by_hand(&front, "ip link set lo up");
    let script = start("haproxy.sh", &["api", "80", "8080"], &daemons[0], &front);

    let answer = || {
        let stream = inside(&front, || TcpStream::connect("127.0.0.1:8080"));
        let mut answer = String::new();
        // Ignore errors, because `HAProxy` may not be listening yet, or may have no backend.
        let _ = stream.and_then(|mut stream| stream.read_to_string(&mut answer));
        answer
    };
    for (name, daemon) in [("one", &daemons[0]), ("two", &daemons[1])] {
        let at = lab.namespace(name);
        let listener = inside(&at, || TcpListener::bind("0.0.0.0:80")).unwrap();
        thread::spawn(move || {
            // The client may be gone already.
            listener.incoming().flatten().for_each(|mut s| drop(s.write_all(name.as_bytes())));
        });
        daemon.ask(daemon.client.attach_endpoint(&serving("web", name, &at))).unwrap();
        until("it gets connections", || answer() == name);
    }
    daemons[1].ask(daemons[1].client.detach_endpoint("web", "two")).unwrap();
    until("it gets none", || (0..4).all(|_| answer() == "one"));
    drop(script);
    let is_listening = || inside(&front, || TcpStream::connect("127.0.0.1:8080")).is_ok();
    until("HAProxy has stopped with the script", || !is_listening());
}

#[test]
fn caddy_example_from_the_manual_serves_https() {
    const MANUAL: &str = include_str!("../../../docs/guides/publish-service.md");
    let test = "caddy_example_from_the_manual_serves_https";
    let Some(lab) = Lab::new(test, 1) else { return };
    if ["caddy", "curl"].iter().any(|tool| !is_there(tool)) {
        return left_out(test, "caddy or curl is not installed");
    }
    let daemon = cluster(&lab, 1).remove(0);
    let web =
        CreateService { name: "web".into(), network: "web".into(), ..CreateService::default() };
    daemon.ask(daemon.client.create_service(&web)).unwrap();
    let (front, back) = (lab.namespace("front"), lab.namespace("back"));
    let backend = AttachEndpoint { service: Some("web".into()), ..serving("web", "web-1", &back) };
    daemon.ask(daemon.client.attach_endpoint(&backend)).unwrap();
    let listener = inside(&back, || TcpListener::bind("0.0.0.0:80")).unwrap();
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|mut stream| {
            // One read is enough for the request. Ignore errors, because the client may have disconnected.
            let _ = stream.read(&mut [0; 4096]);
            let _ = stream.write_all(b"HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\nhello");
        });
    });

    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let proxy = AttachEndpoint {
        service: None,
        resolv_conf: Some(file("resolv.conf")),
        ..serving("web", "front", &front)
    };
    daemon.ask(daemon.client.attach_endpoint(&proxy)).unwrap();
    by_hand(&front, "ip link set lo up");
    let shown = MANUAL.split("```caddyfile\n").nth(1).unwrap().split("```").next().unwrap();
    // The name is not public, so the certificate is Caddy's own.
    let config = format!("{{\n\tlocal_certs\n\tskip_install_trust\n\tadmin off\n}}\n{shown}");
    fs::write(file("Caddyfile"), config).unwrap();
    let mut caddy = Command::new("unshare");
    caddy.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\""]);
    caddy.args([&file("resolv.conf"), "caddy", "run", "--adapter", "caddyfile", "--config"]);
    caddy.arg(file("Caddyfile")).env("HOME", folder.path()).stderr(Stdio::null());
    let _caddy = Program(inside(&front, || caddy.spawn()).unwrap());
    until("it answers by HTTPS", || {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--insecure", "--resolve", "shop.example:443:127.0.0.1"]);
        let done = inside(&front, || curl.arg("https://shop.example/").output()).unwrap();
        done.stdout == b"hello"
    });
}

fn is_there(tool: &str) -> bool {
    let folders = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&folders).any(|folder| fs::exists(folder.join(tool)).unwrap_or(false))
}
