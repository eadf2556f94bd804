//! The records about policies: denied connections, learned connections, and the event after a flush.

use std::{
    io::Write,
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
};

use crate::{
    access_commands::{attach, knock, run},
    daemon::{addresses, until},
    lab::{by_hand, in_shell, inside},
    outbound::Site,
    talk::{Call, ask, ask_udp, serve_as},
};

/// The addresses of an endpoint, in brackets where a port needs them.
pub(crate) fn addresses_of(site: &Site, host: usize, name: &str) -> [String; 2] {
    let daemon = &site.daemons[host];
    let all = addresses(&daemon.ask(daemon.client.endpoint(name)).unwrap());
    [all[0].to_string(), format!("[{}]", all[1])]
}

fn until_denied(site: &Site, line: &str, mut attempt: impl FnMut()) {
    until(&format!("`policy denied` shows {line:?}"), || {
        attempt();
        run(site, 0, "policy denied", 0, &[]).contains(line)
    });
}

#[test]
fn denied_overlay_published_and_egress_connections_are_listed_with_client_server_and_port() {
    let test =
        "denied_overlay_published_and_egress_connections_are_listed_with_client_server_and_port";
    let Some(site) = Site::new(test, 2) else { return };
    let client = attach(&site, 0, "app-1", "-n web --service app --egress lan:80");
    attach(&site, 1, "db", "-n web -p 8080:80 --allow app:80 --allow 198.51.100.0/24:80");
    attach(&site, 0, "admin", "-n web -p 8081:80 --allow none");
    let [v4, v6] = addresses_of(&site, 1, "db");
    until("the allowed connection works", || ask(&client, &format!("{v4}:80")).is_some());
    assert!(ask(&client, "192.0.2.3:80").is_some());
    let admin = addresses_of(&site, 0, "admin");
    for (from, to, line) in [
        (&*client, format!("{v4}:22"), "web\tallow\tapp\tdb\t22/tcp"),
        (&client, format!("{v6}:23"), "web\tallow\tapp\tdb\t23/tcp"),
        (&client, format!("{}:80", admin[0]), "web\tallow\tapp\tadmin\t80/tcp"),
        (site.outside(), "192.0.2.2:8080".into(), "web\tallow\t192.0.2.3\tdb\t80/tcp"),
        (&client, "[2001:db8::3]:25".into(), "web\tegress\tapp\t2001:db8::3\t25/tcp"),
        (&client, "192.0.2.1:8081".into(), "web\tegress\tapp\thost (published for"),
    ] {
        until_denied(&site, line, || knock(from, &to));
    }
    until_denied(&site, "app\t192.0.2.3\t53/udp", || drop(ask_udp(&client, "192.0.2.3:53")));
    let all = run(&site, 1, "policy denied -n web", 0, &[]);
    assert!(!all.contains("app\tdb\t80/") && !all.contains("app\t192.0.2.3\t80/"), "{all}");
    run(&site, 0, "policy denied -n missing", 3, &["missing"]);
}

#[test]
fn a_denied_dns_query_is_counted_and_listed_without_control_characters() {
    let Some(site) =
        Site::new("a_denied_dns_query_is_counted_and_listed_without_control_characters", 1)
    else {
        return;
    };
    let job = attach(&site, 0, "job", "-n web --egress none");
    let mut query = netdb_tests::dns::question(1, "abcdef.example");
    query[13..19].copy_from_slice(b"\x1b[2J\n\t");
    let socket = inside(&job, || UdpSocket::bind("127.0.0.1:0").unwrap());
    until_denied(&site, ".example\tdns", || drop(socket.send_to(&query, "127.0.0.11:53")));
    let all = run(&site, 0, "policy denied", 0, &[]);
    assert!(!all.contains('\x1b') && all.lines().count() <= 2, "{all:?}");
    assert!(!run(&site, 0, "policy ls", 0, &[]).contains("enforced\t0"));
}

#[test]
fn policies_are_still_enforced_if_another_program_has_bound_netnodes_nflog_group() {
    let test = "policies_are_still_enforced_if_another_program_has_bound_netnodes_nflog_group";
    let Some(site) = Site::new(test, 1) else { return };
    let taken = take_log_group(site.host(0));
    let job = attach(&site, 0, "job", "-n web --egress none");
    assert_eq!(ask(&job, "192.0.2.2:80"), None);
    until("the missing records are reported", || {
        run(&site, 0, "policy denied", 0, &[]).contains("denied packets are not recorded")
    });
    drop(taken);
    attach(&site, 0, "other", "-n web");
    until_denied(&site, "job\t192.0.2.2\t80/tcp", || knock(&job, "192.0.2.2:80"));
}

/// Binds netnode's log group, as `ulogd` could.
fn take_log_group(host: &Path) -> socket2::Socket {
    let (netlink, netfilter) = (16.into(), Some(12.into()));
    let open = || socket2::Socket::new(netlink, socket2::Type::RAW, netfilter).unwrap();
    let mut socket = inside(host, open);
    let header =
        [&28_u32.to_ne_bytes()[..], &0x401_u16.to_ne_bytes(), &1_u16.to_ne_bytes(), &[0; 8]];
    let bind = [&b"\0\0nn"[..], &5_u16.to_ne_bytes(), &1_u16.to_ne_bytes(), &[1, 0, 0, 0]];
    socket.write_all(&[header, bind].concat().concat()).unwrap();
    socket
}

#[test]
fn connections_recorded_by_policy_learning_are_kept_after_containers_and_hosts_stop() {
    let test = "connections_recorded_by_policy_learning_are_kept_after_containers_and_hosts_stop";
    let Some(mut site) = Site::new(test, 2) else { return };
    run(&site, 0, "policy suggest web", 3, &["netdbctl policy learn web"]);
    let app = attach(&site, 0, "app", "-n web");
    let db = attach(&site, 1, "db", "-n web -p 8080:80");
    let [v4, v6] = addresses_of(&site, 1, "db");
    // Set up a connection whose direction is easy to mistake: the server's port is higher than the client's, and the
    // server sends the first tracked packet.
    let listener = inside(&db, || TcpListener::bind("[::]:61500").unwrap());
    until("the hosts are connected", || ask(&app, &format!("{v4}:80")).is_some());
    let _pool = inside(&app, || TcpStream::connect(format!("{v4}:61500")).unwrap());
    let (mut pooled, _) = listener.accept().unwrap();
    serve_as(&db, "[::]:81", "db");

    run(&site, 0, "policy learn web --for 1h", 0, &["is learning"]);
    pooled.write_all(b"!").unwrap();
    let job = attach(&site, 0, "job", "-n web");
    until("the job connects", || Call::to(&job, format!("{v6}:81").parse().unwrap()).is_ok());
    assert!(ask_udp(&job, "192.0.2.3:80").is_some());
    knock(&job, &format!("{v4}:82"));
    assert!(ask(site.outside(), "192.0.2.2:8080").is_some());
    run(&site, 0, "endpoint detach job", 0, &[]);
    let expected = [
        "db, which is not from Compose: --label netnode.allow='any:80, app:61500, job:81'\n",
        "may renew certificates, which is too rare to be recorded. If it doesn't, add netnode.egress: \"none\"",
        "Add rules for rare jobs",
        "job, which is not from Compose: --label netnode.allow='none' --label netnode.egress='192.0.2.3:80/udp'",
    ];
    run(&site, 0, "policy suggest web", 0, &expected);

    site.daemons[1].kill();
    site.daemons[0].stop();
    site.daemons[0].start();
    let output = run(&site, 0, "policy suggest web", 0, &expected);
    assert!(
        output.contains("host n0 recorded only part of the time")
            && !output.contains("recorded nothing"),
        "{output}"
    );
    run(&site, 0, "policy learn web --stop", 0, &[]);
    run(&site, 0, "policy learn web", 0, &[]);
    // A proxy without privileges listens on another port than it publishes.
    attach(&site, 0, "proxy", "-n web -p 443:8443");
    run(&site, 0, "policy suggest web", 0, &["recorded nothing", "netnode.allow='any:8443'\n"]);
}

#[test]
fn policy_learning_expires_and_removes_its_nftables_table_from_the_container() {
    let test = "policy_learning_expires_and_removes_its_nftables_table_from_the_container";
    let Some(site) = Site::new(test, 1) else { return };
    let app = attach(&site, 0, "app", "-n web");
    let is_tracked = || by_hand(&app, "nft list tables").contains("netnode-learning");
    run(&site, 0, "policy learn web --for 31d", 2, &["at most 30 days"]);
    run(&site, 0, "policy learn web", 0, &[]);
    assert!(is_tracked());
    run(&site, 0, "policy learn web --for 1s", 0, &[]);
    until("learning has ended", || !is_tracked());
    assert!(!run(&site, 0, "policy ls", 0, &[]).contains("learning"));
    assert!(ask(&app, "192.0.2.2:80").is_some());
    run(&site, 0, "policy suggest web", 0, &["netnode.egress='none'"]);
}

#[test]
fn policy_rules_are_restored_after_nft_flush_ruleset_and_an_event_is_recorded() {
    let Some(site) =
        Site::new("policy_rules_are_restored_after_nft_flush_ruleset_and_an_event_is_recorded", 1)
    else {
        return;
    };
    let job = attach(&site, 0, "job", "-n web --egress lan:81");
    let is_recorded = || run(&site, 0, "events --since 1h", 0, &[]).contains("nft flush ruleset");
    assert!(!is_recorded());
    by_hand(site.host(0), "nft flush ruleset");
    until("the event is recorded", is_recorded);
    until_denied(&site, "job\t192.0.2.2\t80/tcp", || knock(&job, "192.0.2.2:80"));
}

#[test]
fn the_egress_target_internet_excludes_on_link_networks_and_metadata_addresses() {
    let test = "the_egress_target_internet_excludes_on_link_networks_and_metadata_addresses";
    let Some(site) = Site::new(test, 1) else { return };
    let addresses =
        "198.51.100.1 203.0.113.9 2001:db8:7::9 100.100.100.200 168.63.129.16 fd00:ec2::254";
    in_shell(
        site.outside(),
        &format!("for it in {addresses}; do ip address add $it dev eth0 nodad; done"),
    );
    let routes = "ip route add default via 192.0.2.2 && ip route add default via 2001:db8::2 && \
                  ip route add 203.0.113.0/24 dev eth0 && ip route add 2001:db8:7::/64 dev eth0";
    in_shell(site.host(0), routes);
    for (rule, expected) in [("internet", 0..1), ("lan", 1..3), ("any", 0..6)] {
        let job = attach(&site, 0, &format!("{rule}-job"), &format!("-n web --egress {rule}"));
        until(&format!("{rule} allows only its own addresses"), || {
            addresses.split(' ').enumerate().all(|(index, address)| {
                let to = SocketAddr::new(address.parse().unwrap(), 80);
                ask(&job, &to.to_string()).is_some() == expected.contains(&index)
            })
        });
    }
}
