//! DNS under egress rules: which queries leave the host, and which addresses a response allows.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    sync::mpsc::{self, Receiver},
    thread,
};

use hickory_proto::{
    op::{Message, OpCode},
    rr::{Name, RData, Record, RecordType, rdata::CNAME},
};
use netdb_tests::{dns::question, wait::WAIT_TIMEOUT};
use netnode_api::{
    endpoints::{AttachEndpoint, ChangeEndpoint},
    policies::EndpointPolicy,
};
use netnode_plan::access::MAX_RESOLVED;

use crate::{
    daemon::{Daemon, members_with, until},
    lab::{Lab, by_hand, inside},
    names::{short, status},
    resolver_files::host_says,
    resolvers::{Container, build_musl_lookup, has},
};

/// The number of addresses that the fake upstream resolver returns for each name of the form `N.many.example`.
const ADDRESSES_PER_NAME: u8 = 64;

/// A fake upstream resolver that records the queries it receives. It answers with a CNAME to `edge.cdn.example`, which
/// resolves to the lab's second host.
struct Upstream(Receiver<String>);

impl Upstream {
    fn start(lab: &Lab, namespace: &Path, at: &str) -> Self {
        let socket = inside(namespace, || UdpSocket::bind(at).unwrap());
        let ((names, received), server) = (mpsc::sync_channel(1_024), server_addresses(lab));
        thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut buffer) {
                let query = Message::from_vec(&buffer[..length]).unwrap();
                let _ = names.send(query.queries[0].name.to_ascii());
                let _ = socket.send_to(&respond(&query, server).to_vec().unwrap(), from);
            }
        });
        Self(received)
    }

    /// Returns the distinct names that were queried since the last call. Omits queries for the root (`.`), which
    /// netnode sends as liveness probes.
    fn names(&self) -> Vec<String> {
        let names: BTreeSet<_> = self.0.try_iter().filter(|name| name != ".").collect();
        names.into_iter().collect()
    }
}

fn respond(query: &Message, [v4, v6]: [IpAddr; 2]) -> Message {
    let mut response = Message::response(query.metadata.id, OpCode::Query);
    let (question, edge) = (&query.queries[0], Name::from_ascii("edge.cdn.example.").unwrap());
    let addresses = match question.name.to_ascii().strip_suffix(".many.example.") {
        Some(n) => {
            (0..ADDRESSES_PER_NAME).map(|last| [198, 18, n.parse().unwrap(), last].into()).collect()
        }
        None if question.query_type == RecordType::AAAA => vec![v6],
        None => vec![v4],
    };
    response.add_query(question.clone());
    response.add_answer(Record::from_rdata(
        question.name.clone(),
        600,
        RData::CNAME(CNAME(edge.clone())),
    ));
    response.add_answers(
        addresses.into_iter().map(|it| Record::from_rdata(edge.clone(), 600, it.into())),
    );
    response
}

fn server_addresses(lab: &Lab) -> [IpAddr; 2] {
    [&lab.hosts[1].v4, &lab.hosts[1].v6].map(|address| address.parse().unwrap())
}

/// One daemon with the network `web`, and an upstream resolver on a second host.
fn site(test: &str) -> Option<(Lab, Daemon, Upstream)> {
    let lab = Lab::new(test, 2).filter(|_| has("dig", "bind9-dnsutils", test))?;
    let upstream = Upstream::start(&lab, &lab.hosts[1].namespace, "192.0.2.2:53");
    let daemon = members_with(&lab, &[[("NETNODE_DNS_RESOLVERS", "192.0.2.2")]]).remove(0);
    daemon.create("overlay", "web", false);
    Some((lab, daemon, upstream))
}

fn egress(rules: &str) -> EndpointPolicy {
    EndpointPolicy { egress: Some(rules.to_owned()), ..EndpointPolicy::default() }
}

fn attach(daemon: &Daemon, name: &str, sandbox: &Path, policy: EndpointPolicy) {
    let request = AttachEndpoint {
        network: "web".to_owned(),
        name: name.to_owned(),
        netns: sandbox.to_str().unwrap().to_owned(),
        policy,
        ..AttachEndpoint::default()
    };
    daemon.until_ready(&daemon.ask(daemon.client.attach_endpoint(&request)).unwrap());
}

fn set_policy(daemon: &Daemon, name: &str, policy: EndpointPolicy) {
    let request = ChangeEndpoint { policy: Some(policy), ..ChangeEndpoint::default() };
    daemon.ask(daemon.client.change_endpoint(name, &request)).unwrap();
}

/// Sends a query to a port of the resolver's address, without waiting for the response.
fn send(sandbox: &Path, port: u16, name: &str) -> UdpSocket {
    let socket = inside(sandbox, || UdpSocket::bind("127.0.0.1:0").unwrap());
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket.send_to(&question(1, name), ("127.0.0.11", port)).unwrap();
    socket
}

fn response_code(socket: &UdpSocket) -> u8 {
    let mut header = [0; 4];
    socket.recv(&mut header).unwrap();
    header[3] & 0xf
}

fn connects(sandbox: &Path, address: IpAddr, port: u16) -> bool {
    let to = SocketAddr::new(address, port);
    let connected = inside(sandbox, || TcpStream::connect_timeout(&to, WAIT_TIMEOUT));
    connected.inspect_err(|error| assert_ne!(error.kind(), ErrorKind::TimedOut, "{to}")).is_ok()
}

#[test]
fn dns_queries_denied_by_egress_rules_are_not_forwarded_upstream() {
    let Some((lab, daemon, upstream)) =
        site("dns_queries_denied_by_egress_rules_are_not_forwarded_upstream")
    else {
        return;
    };
    let open = lab.namespace("open");
    daemon.attach("web", "open", &open);
    assert_eq!(status(&open, "cached.example"), "NOERROR");
    daemon.create("overlay", "back", false);
    for (name, rules) in [("closed", "none"), ("typo", "intrenet"), ("job", "*.api.example")] {
        let sandbox = lab.namespace(name);
        attach(&daemon, name, &sandbox, egress(rules));
        daemon.attach("back", name, &sandbox);
        for query in [
            "cached.example",
            "+tcp other.example AAAA",
            "api.example TXT",
            "x\\.api.example ANY",
            "-x 198.51.100.1",
        ] {
            assert_eq!(status(&sandbox, query), "NXDOMAIN", "{rules}: {query}");
        }
        let address = short(&sandbox, "open").remove(0);
        assert_eq!(short(&sandbox, &format!("-x {address}")), ["open.web.netnode.internal."]);
    }
    assert_eq!(upstream.names(), ["cached.example."]);
    assert_eq!(daemon.events("denied_by_policy"), 15);
}

#[test]
fn resolvers_try_the_next_search_domain_after_egress_rules_deny_a_name() {
    let test = "resolvers_try_the_next_search_domain_after_egress_rules_deny_a_name";
    let Some((lab, daemon, upstream)) = site(test) else { return };
    let folder = tempfile::tempdir().unwrap();
    host_says(folder.path(), "search denied.example corp.example\n");
    let job = Container::new(&lab, folder.path(), &daemon, "web", "job");
    set_policy(&daemon, "job", egress("git.corp.example"));
    until("the rule applies", || status(&job.sandbox, "other.example") == "NXDOMAIN");
    upstream.names();
    let server = server_addresses(&lab).map(|address| address.to_string()).into();
    assert_eq!(job.glibc("git"), server);
    assert_eq!(job.glibc("job"), job.own());
    if has("musl-gcc", "musl-tools", test) {
        let lookup = build_musl_lookup(folder.path());
        assert_eq!(job.first_words(lookup.to_str().unwrap(), &["git"]), server);
    }
    assert_eq!(upstream.names(), ["git.corp.example."]);
}

#[test]
fn dns_queries_wait_until_the_containers_egress_rules_are_known() {
    let Some((lab, daemon, upstream)) =
        site("dns_queries_wait_until_the_containers_egress_rules_are_known")
    else {
        return;
    };
    let job = lab.namespace("job");
    attach(&daemon, "job", &job, EndpointPolicy { pending: true, ..EndpointPolicy::default() });
    let queries = ["api.example", "other.example"].map(|name| send(&job, 53, name));
    // The server reads queries in order, so once this local name is answered, both earlier queries are waiting for the
    // rules.
    assert_eq!(response_code(&send(&job, 53, "job")), 0);
    set_policy(&daemon, "job", egress("api.example"));
    assert_eq!(queries.each_ref().map(response_code), [0, 3]);
    assert_eq!(upstream.names(), ["api.example."]);
}

#[test]
fn resolving_an_allowed_domain_permits_egress_to_its_addresses() {
    let Some((lab, mut daemon, _upstream)) =
        site("resolving_an_allowed_domain_permits_egress_to_its_addresses")
    else {
        return;
    };
    let listen =
        |port| inside(&lab.hosts[1].namespace, || TcpListener::bind(("::", port)).unwrap());
    let (_listeners, [v4, v6]) = ([80, 443].map(listen), server_addresses(&lab));
    // Run the check for two containers. The second gets its DNS responses from netnode's cache, and cached responses
    // must permit egress too.
    let [job, _] = ["job", "second"].map(|name| {
        let sandbox = lab.namespace(name);
        attach(&daemon, name, &sandbox, egress("*.api.example:443 other.example:80"));
        for (query, address) in [("EU.api.example A", v4), ("+tcp eu.api.example AAAA", v6)] {
            assert!(!connects(&sandbox, address, 443), "{name}: {query}");
            assert_eq!(status(&sandbox, query), "NOERROR");
            assert_eq!([80, 443].map(|port| connects(&sandbox, address, port)), [false, true]);
        }
        sandbox
    });
    assert_eq!(daemon.events("answered_from_cache"), 2);
    daemon.kill();
    daemon.start();
    daemon.attach("web", "later", &lab.namespace("later"));
    assert!(connects(&job, v4, 443));
    by_hand(&lab.hosts[0].namespace, "nft flush ruleset");
    assert_eq!(response_code(&send(&job, 53, "eu.api.example")), 0);
    assert_eq!([v4, v6].map(|address| connects(&job, address, 443)), [true, false]);
    set_policy(&daemon, "job", egress("other.example:443"));
    until("the address is denied", || !connects(&job, v4, 443));
}

#[test]
fn dns_lookups_refresh_allowed_egress_addresses_and_a_full_set_evicts_the_oldest() {
    let Some((lab, daemon, _upstream)) =
        site("dns_lookups_refresh_allowed_egress_addresses_and_a_full_set_evicts_the_oldest")
    else {
        return;
    };
    let (job, host) = (lab.namespace("job"), &lab.hosts[0].namespace);
    attach(&daemon, "job", &job, egress("*.many.example"));
    let resolve = |n: usize| assert_eq!(status(&job, &format!("{n}.many.example")), "NOERROR");
    let capacity = MAX_RESOLVED / usize::from(ADDRESSES_PER_NAME);
    resolve(0);
    let rules = by_hand(host, "nft list table inet netnode");
    let set = rules.split("\tset ").find(|set| set.contains("198.18.0.0 ")).unwrap();
    let set = format!("inet netnode {}", set.split(' ').next().unwrap());
    by_hand(host, &format!("nft add element {set} {{ 198.18.1.0 timeout 9m }}"));
    resolve(1);
    let list = || by_hand(host, &format!("nft list set {set}"));
    until("the address is renewed", || list().contains("198.18.1.0 timeout 1h"));
    (2..=capacity + 1).for_each(resolve);
    // Retry, because `nft list set` can miss elements while the kernel resizes the set.
    until("the oldest addresses are evicted", || {
        let list = list();
        list.matches("198.18.").count() == MAX_RESOLVED && !list.contains("198.18.0.")
    });
}

#[test]
fn a_container_cannot_bypass_its_egress_rules_through_dockers_resolver() {
    let Some((lab, mut daemon, _upstream)) =
        site("a_container_cannot_bypass_its_egress_rules_through_dockers_resolver")
    else {
        return;
    };
    let job = lab.namespace("job");
    attach(&daemon, "job", &job, egress("api.example"));
    let engine = Upstream::start(&lab, &job, "127.0.0.11:5300");
    by_hand(&job, "nft add table ip docker");
    by_hand(&job, "nft -- add chain ip docker out { type nat hook output priority -100 ; }");
    by_hand(&job, "nft add rule ip docker out udp dport 53 dnat to 127.0.0.11:5300");
    assert_eq!(status(&job, "other.example"), "NXDOMAIN");
    send(&job, 5300, "direct.example");
    daemon.kill();
    send(&job, 53, "stopped.example");
    daemon.start();
    until("DNS is back", || status(&job, "api.example") == "NOERROR");
    set_policy(&daemon, "job", EndpointPolicy::default());
    let is_unblocked = || !by_hand(&job, "nft list tables").contains("guard");
    until("the resolver is unblocked", is_unblocked);
    assert_eq!(status(&job, "open.example"), "NOERROR");
    assert_eq!(engine.names(), ["open.example."]);
    set_policy(&daemon, "job", egress("none"));
    until("the resolver is blocked", || !is_unblocked());
    daemon.ask(daemon.client.detach_endpoint("web", "job")).unwrap();
    until("detaching unblocks the resolver", is_unblocked);
}
