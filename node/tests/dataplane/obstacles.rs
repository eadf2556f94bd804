//! `why` and `doctor` must identify faults in the host's outbound path, and faults inside a container. Each repair is
//! checked too.

use std::{net::TcpListener, path::Path, thread};

use crate::{
    access_commands::{attach, run},
    access_records::addresses_of,
    daemon::{until, use_clear_text},
    doctor::faults,
    lab::{by_hand, in_shell, inside},
    outbound::Site,
    outcomes::{chain, online_site},
    talk::ask,
};

const FLUSH: &str = "nft delete table inet t";

fn nat(hook: &str, rule: &str) -> String {
    chain(hook, rule).replace("type filter", "type nat").replace("priority 0", "priority -150")
}

/// Injects each fault on the first host, and checks the output of `why` and `doctor`, and then the repair.
fn check_way_out(test: &str, cases: &[(&str, &str, &str, &str)]) {
    let Some((site, _resolver)) = online_site(test) else { return };
    let app = attach(&site, 0, "app", "-n web");
    until("the host is healthy", || faults(&site.daemons[0]).is_empty());
    for (fault, repair, why, doctor) in cases {
        in_shell(site.host(0), fault);
        thread::scope(|scope| {
            scope.spawn(|| run(&site, 0, "why app 198.51.100.1:80", 1, &[why]));
            let found = run(&site, 0, "doctor", 1, &[doctor]);
            let is_named = doctor.contains("blocks");
            assert!(!(is_named && found.contains("The cause is unknown")), "{found}");
        });
        in_shell(site.host(0), repair);
        until("the repair works", || ask(&app, "198.51.100.1:80").is_some());
    }
    assert_eq!(faults(&site.daemons[0]), []);
}

#[test]
fn the_why_and_doctor_commands_identify_a_broken_default_route() {
    let (restore, wrong) =
        ("ip route replace default via 192.0.2.3", "ip route replace default via 192.0.2.77");
    let shaper = "tc qdisc add dev eth0 root tbf rate 20mbit burst 32 latency 400ms";
    let stray = "ip link add br9 up type bridge && ip link add stray up master br9 type veth peer name stray1 && \
                 ip link set stray1 up && ip route prepend default dev stray";
    let outdated = "ip neighbour replace 192.0.2.3 lladdr 02:00:00:00:00:09 dev eth0";
    check_way_out(
        "the_why_and_doctor_commands_identify_a_broken_default_route",
        &[
            (
                shaper,
                "tc qdisc delete dev eth0 root",
                "traffic control on eth0",
                "traffic control on eth0",
            ),
            ("ip route delete default", restore, "has no route to", "has lost its default route"),
            (
                wrong,
                restore,
                "192.0.2.77, which doesn't answer",
                "the default route leads to the gateway 192.0.2.77",
            ),
            (
                stray,
                "ip link delete stray",
                "bridge port stray",
                "the default route leads to the bridge port stray",
            ),
            (
                outdated,
                "ip neighbour delete 192.0.2.3 dev eth0",
                "static neighbour entry",
                "static neighbour entry",
            ),
        ],
    );
}

#[test]
fn the_why_and_doctor_commands_identify_firewall_rules_that_drop_one_port_or_only_replies() {
    check_way_out(
        "the_why_and_doctor_commands_identify_firewall_rules_that_drop_one_port_or_only_replies",
        &[
            (
                &chain("forward", "tcp dport 80 drop"),
                FLUSH,
                "inet t/c on host n0 blocks",
                "port 80 on the internet",
            ),
            (
                &chain("forward", "tcp sport 80 drop; add rule inet t c ip saddr 192.0.2.3 drop"),
                FLUSH,
                "blocks the replies",
                "inet t/c blocks the replies",
            ),
            (
                &nat("prerouting", "tcp dport 80 redirect to :3128"),
                FLUSH,
                "to the host itself",
                "a closed port",
            ),
            (
                &nat(
                    "postrouting",
                    "ip saddr 172.16.0.0/12 ip daddr != 192.0.2.2 snat ip to 192.0.2.99",
                ),
                FLUSH,
                "192.0.2.99",
                "routes: a NAT rule gives the packets the source 192.0.2.99",
            ),
        ],
    );
}

#[test]
fn a_dead_resolver_and_a_route_that_makes_a_peer_unreachable_are_diagnosed() {
    use_clear_text();
    let test = "a_dead_resolver_and_a_route_that_makes_a_peer_unreachable_are_diagnosed";
    let Some((site, resolver)) = online_site(test) else { return };
    attach(&site, 0, "app", "-n web");
    attach(&site, 1, "db", "-n web");
    let why = format!("why app {}:80", addresses_of(&site, 1, "db")[0]);
    until("the host is healthy", || faults(&site.daemons[0]).is_empty());
    drop(resolver);
    let blocklist = crate::resolvers::Dnsmasq::at(
        site.outside(),
        "192.0.2.3",
        &["--address=/ads.example/0.0.0.0"],
    );
    let (file, sandbox) = (site.daemons[0].state("resolv.conf"), site.lab.namespace("job"));
    std::fs::write(&file, "").unwrap();
    run(
        &site,
        0,
        &format!(
            "endpoint attach job -n web --netns {} --resolv-conf {}",
            sandbox.display(),
            file.display()
        ),
        0,
        &[],
    );
    until("the blocklist is named", || {
        run(&site, 0, "why job ads.example:80", 1, &[]).contains("as DNS blocklists do")
    });
    run(&site, 0, "endpoint detach job", 0, &[]);
    drop(blocklist);
    run(
        &site,
        0,
        "doctor",
        1,
        &["the upstream resolver 192.0.2.3", "so app can't resolve external names"],
    );
    let vpn = "ip link add vpn up type veth peer name vpn1 && ip link set vpn1 up && ip route add 192.0.2.2 dev vpn";
    in_shell(site.host(0), &format!("sysctl -qw net.ipv4.conf.all.arp_ignore=1 && {vpn}"));
    let cause = "192.0.2.2 is in the subnet of eth0, but a route sends its packets to vpn";
    run(&site, 0, &why, 1, &[cause]);
    assert!(!run(&site, 0, "doctor", 1, &[cause]).contains("isolated"));
}

#[test]
fn diagnostics_identify_a_leftover_nat_rule_that_captures_a_published_port() {
    let Some((site, _resolver)) =
        online_site("diagnostics_identify_a_leftover_nat_rule_that_captures_a_published_port")
    else {
        return;
    };
    attach(&site, 0, "app", "-n web -p 8080:80");
    until("the host is healthy", || faults(&site.daemons[0]).is_empty());
    in_shell(site.host(0), &nat("prerouting", "tcp dport 8080 dnat ip to 192.0.2.77"));
    for command in ["doctor", "why outside 8080"] {
        run(&site, 0, command, 1, &["a NAT rule sends connections for port 8080 to 192.0.2.77"]);
    }
}

#[test]
fn diagnostics_identify_faults_inside_either_container_of_a_connection() {
    let Some(site) =
        Site::new("diagnostics_identify_faults_inside_either_container_of_a_connection", 2)
    else {
        return;
    };
    let (app, db) = (attach(&site, 0, "app", "-n web"), attach(&site, 1, "db", "-n web"));
    let ([client, _], [server, _]) = (addresses_of(&site, 0, "app"), addresses_of(&site, 1, "db"));
    let (to, why) = (format!("{server}:80"), format!("why app {server}:80"));
    let check = |namespace: &Path, fault: &str, repair: &str, text: &str| {
        until("the containers connect", || ask(&app, &to).is_some());
        in_shell(namespace, fault);
        run(&site, 0, &why, 1, &[text]);
        in_shell(namespace, repair);
    };
    check(
        &app,
        &chain("output", "tcp dport 80 drop"),
        FLUSH,
        "inside app, the firewall inet t/c blocks outgoing",
    );
    check(
        &app,
        &chain("input", "tcp sport 80 drop"),
        FLUSH,
        "inside app, the firewall inet t/c blocks the replies",
    );
    check(
        &db,
        &chain("input", "tcp dport 80 reject"),
        FLUSH,
        "inside db, the firewall inet t/c blocks packets",
    );
    check(
        &db,
        &chain("output", "tcp sport 80 drop"),
        FLUSH,
        "inside db, the firewall inet t/c blocks the replies",
    );
    let rule = |verb| format!("ip rule {verb} to {client} blackhole");
    check(
        &db,
        &rule("add"),
        &rule("delete"),
        &format!("inside db, packets for {client} have no route"),
    );
    let entry = format!("ip neighbour replace {server} lladdr 02:00:00:00:00:09 dev eth0");
    check(
        &app,
        &entry,
        &format!("ip neighbour delete {server} dev eth0"),
        "inside app, a static neighbour entry",
    );

    by_hand(&db, "sysctl -qw net.ipv4.icmp_echo_ignore_all=1");
    run(&site, 0, &format!("why app {server}"), 1, &["only ignores pings"]);
    let _hung = inside(&db, || TcpListener::bind("0.0.0.0:81")).unwrap();
    let hung = ["doesn't accept its connections"];
    assert!(!run(&site, 0, &format!("why app {server}:81"), 1, &hung).contains("succeeded"));
    assert!(!run(&site, 0, &why, 0, &[]).contains("warn"));
}
