//! `netdbctl why` and `doctor` account for Docker's own published ports, gateway and container states.

use anyhow::ensure;
use netdb_tests::{
    engines::{Debian, Engines, Machine},
    namespaces::by_hand,
    node::{FAST_DETECTION, Node},
    wait::until,
};

use crate::{
    docker::{CREATE, wait_network},
    outside::{HEALTHY, HOSTS_RESOLVER, Outside},
};

/// Asserts the exit code of a command, and a part of its output.
async fn expect(node: &Node, line: &str, code: i32, text: &str) {
    let ended = node.netdbctl(&line.split(' ').collect::<Vec<_>>()).await.unwrap();
    assert!(
        ended.code == Some(code) && ended.stdout.contains(text),
        "{line}:\n{}{}",
        ended.stdout,
        ended.stderr
    );
}

/// Waits until the output of a command contains `text`, and returns the output.
pub(crate) async fn wait_output(node: &Node, line: &str, text: &str) -> String {
    let has_text = async || {
        let said = node.netdbctl(&line.split(' ').collect::<Vec<_>>()).await?.stdout;
        ensure!(said.contains(text), "{said}");
        Ok(said)
    };
    until(text, has_text).await.unwrap()
}

/// Starts a web server with the name and labels that Compose gives to the service `db` of a project.
async fn start_db(machine: &Machine, project: &str, flags: &[&str]) {
    let labels = [&format!("project={project}"), "service=db", "oneoff=False"]
        .map(|it| format!("--label=com.docker.compose.{it}"));
    let flags = [flags, &labels.each_ref().map(String::as_str)].concat();
    machine.container(&format!("{project}-db-1"), &flags, &["httpd", "-f"]).await.unwrap();
}

#[tokio::test]
async fn why_reports_ambiguous_names_and_the_host_and_state_of_a_stopped_backend() {
    let test = "why_reports_ambiguous_names_and_the_host_and_state_of_a_stopped_backend";
    let Some(mut engines) = Engines::start(test, 2).await.unwrap() else { return };
    let ([a, b], [n1, n2]) = (&engines.machines[..], &mut engines.cluster.nodes[..]) else {
        panic!()
    };
    a.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.unwrap();
    wait_network(b, "shop", true).await;
    a.container("web", &["--network=shop"], &[]).await.unwrap();
    start_db(b, "shop", &["--network=shop", "-p", "9090:81"]).await;
    // Another project's running `db` must not be mistaken for the backend.
    start_db(b, "blog", &[]).await;
    let why = "why web db:80";
    wait_output(n1, why, "1 of 1 ready").await;
    expect(n2, "why outside 9090", 1, "listens on 80 instead of port 81").await;
    wait_output(
        n2,
        "doctor",
        "fault port: published port 9090/tcp forwards to container shop-db-1",
    )
    .await;

    let idle = ["--network=shop", "-p", "9091:80", "-p", "9100-9102:70-72/udp"];
    b.container("idle", &idle, &[]).await.unwrap();
    until("doctor reports the single port, but not the range", async || {
        let said = n2.netdbctl(&["doctor"]).await?.stdout;
        ensure!(
            said.contains("note port: published port 9091/tcp") && !said.contains("9101/udp"),
            "{said}"
        );
        Ok(())
    })
    .await
    .unwrap();

    ambiguous_names_are_reported(a, n1).await;

    b.docker(&["pause", "shop-db-1"]).await.unwrap();
    for line in [why, "why web shop-db-1:80"] {
        wait_output(n1, line, "shop-db-1 on host n2 is paused").await;
    }
    b.docker(&["unpause", "shop-db-1"]).await.unwrap();
    b.docker(&["kill", "shop-db-1"]).await.unwrap();
    wait_output(n1, why, "shop-db-1 on host n2 is not running").await;

    // The backend's host loses power, and the client's host restarts, so that only persistent records remain.
    b.shell("ip link set eth0 down").await.unwrap();
    n2.kill().unwrap();
    n1.add_flags(FAST_DETECTION);
    n1.terminate().await.unwrap();
    n1.start().await.unwrap();
    wait_output(n1, why, "a container of service shop_db-n2 is on host n2, which is").await;
}

/// Adds another project's `db`, first on a Docker bridge and then on a netnode network, and removes it again.
async fn ambiguous_names_are_reported(machine: &Machine, node: &Node) {
    let why = "why web db:80";
    assert!(!wait_output(node, why, "ok    connect").await.contains("ambiguous"));
    machine.docker(&[&CREATE[..], &["null", "proxy"]].concat()).await.unwrap();
    machine.docker(&["network", "create", "wiki"]).await.unwrap();
    machine.docker(&["network", "connect", "wiki", "web"]).await.unwrap();
    start_db(machine, "wiki", &["--network=wiki", "--network-alias=db"]).await;
    wait_output(node, why, "service shop_db-n2 (network shop) and wiki-db-1 (network wiki)").await;

    for name in ["web", "wiki-db-1"] {
        machine.docker(&["network", "connect", "proxy", name]).await.unwrap();
    }
    let both = "matches service shop_db-n2 (network shop) and service wiki_db-n1 (network proxy)";
    for line in [why, "why db web"] {
        wait_output(node, line, both).await;
    }
    wait_output(node, "why web db:81", "Check that this is the intended server").await;
    for line in ["why web wiki-db-1:80", "why web shop_db:80", "why db@n2 web"] {
        assert!(!wait_output(node, line, "ok    connect").await.contains("ambiguous"), "{line}");
    }
    machine.docker(&["rm", "--force", "wiki-db-1"]).await.unwrap();
    machine.docker(&["network", "disconnect", "proxy", "web"]).await.unwrap();
}

#[tokio::test]
async fn netdbctl_why_explains_docker_published_ports_gateway_and_container_states() {
    let engines = Engines::start(
        "netdbctl_why_explains_docker_published_ports_gateway_and_container_states",
        1,
    )
    .await;
    let Some(engines) = engines.unwrap() else { return };
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    machine.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.unwrap();
    let serve = ["httpd", "-f", "-h", "/www"];
    let ports = ["--network=shop", "-p", "9090:80", "-p", "9091:81", "-p", "127.0.0.1:9092:80"];
    let ports = [&ports[..], &["-p", "192.0.2.1:9094:80"]].concat();
    machine.container("web", &ports, &serve).await.unwrap();
    machine.container("app", &["--network=shop"], &[]).await.unwrap();
    machine.container("sidecar", &["--network=container:app"], &[]).await.unwrap();
    machine.container("plain", &["-p", "9093:80"], &serve).await.unwrap();
    // Endpoints get the names of their containers a moment after the start.
    until("both containers have their names", async || {
        let ended = node.netdbctl(&["why", "app", "web:80"]).await?;
        // Also wait for the name to appear in the output, because DNS resolves a container's name before netnode has
        // renamed its endpoint.
        let is_named = ended.code == Some(0) && ended.stdout.contains("web listens");
        ensure!(is_named, "{}{}", ended.stdout, ended.stderr);
        Ok(())
    })
    .await
    .unwrap();
    for (line, code, text) in [
        ("why sidecar web:80", 0, "web listens on port 80/tcp"),
        ("why plain web:80", 1, "default bridge"),
        ("why outside web:9090", 0, "Docker container web"),
        ("why outside 9093", 0, "Docker container plain"),
        ("why outside web:9091", 1, "listens on 80 instead of port 81"),
        ("why outside web:9092", 1, "published only on 127.0.0.1"),
        ("why outside web:9094", 0, "published only on the address 192.0.2.1"),
        ("find 9090", 0, "publishes 9090-9091:80-81/tcp"),
        ("doctor", 0, "and 3 published ports"),
        ("doctor", 0, "published port 9091/tcp forwards to container web"),
    ] {
        expect(node, line, code, text).await;
    }
    machine.docker(&["pause", "web"]).await.unwrap();
    expect(node, "why app web:80", 1, "is paused").await;
    machine.docker(&["rm", "--force", "web"]).await.unwrap();

    let chain = "nft add table inet f && nft add chain inet f f '{ type filter hook forward priority 10; }'";
    let rule = "nft add rule inet f f iifname docker_gwbridge reject";
    machine.shell(&format!("{chain} && {rule}")).await.unwrap();
    expect(node, "why app 192.0.2.200:80", 1, "inet f/f on host").await;
    expect(node, "doctor", 1, "blocks outbound traffic from Docker containers").await;
}

on_old_and_new_docker!(a_broken_way_out_to_the_internet_is_distinguished_from_a_firewall, 1);
async fn a_broken_way_out_to_the_internet_is_distinguished_from_a_firewall(mut engines: Engines) {
    let outside = Outside::start(&mut engines);
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    machine.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.unwrap();
    let pid = machine.container("app", &["--network=shop"], &[]).await.unwrap();
    let is_healthy = async || {
        node.netdbctl(&["why", "app", "http://www.example/path"]).await?.succeeded()?;
        node.netdbctl(&["doctor"]).await?.succeeded()
    };
    let said = until("the container has a way out", is_healthy).await.unwrap().stdout;
    assert!(said.contains("tested DNS, the host's gateway or resolver from 1 container"), "{said}");

    a_blocked_docker_port_is_a_fault(machine, node).await;

    let gateway =
        machine.shell("ip -4 -o address show docker_gwbridge | awk '{ print $4 }'").await.unwrap();
    let port = machine
        .shell("ip -o link show master docker_gwbridge | awk -F '[ @]' '{ print $2 }'")
        .await
        .unwrap();
    let vpn = "ip link add vpn up type veth peer name vpn1 && ip link set vpn1 up && ip route add default dev vpn table 52 && \
               ip route add throw 192.0.2.0/24 table 52 && ip rule add pref 5270 lookup 52";
    for (fault, repair, cause) in [
        (
            &*format!("ip address del {gateway} dev docker_gwbridge"),
            &*format!("ip address add {gateway} dev docker_gwbridge"),
            "has lost the gateway address",
        ),
        (
            &format!("ip link set {port} nomaster"),
            &format!("ip link set {port} master docker_gwbridge"),
            "is not on any bridge",
        ),
        (vpn, "ip rule del pref 5270", "replies for bridge docker_gwbridge are routed to vpn"),
        (
            "iptables -t raw -I PREROUTING -i docker_gwbridge -j DROP",
            "iptables -t raw -D PREROUTING 1",
            "(table raw)",
        ),
        ("iptables -I DOCKER-USER -i eth0 -j DROP", "iptables -D DOCKER-USER 1", "the replies"),
        (
            "iptables-save -t nat >nat && iptables -t nat -F POSTROUTING",
            "iptables-restore <nat",
            "leave without NAT",
        ),
    ] {
        machine
            .run(&["sh", "-c", &format!("cd {} && {fault}", machine.folder().display())])
            .await
            .unwrap();
        tokio::join!(
            expect(node, "why app 198.51.100.1:80", 1, cause),
            expect(node, "doctor", 1, cause)
        );
        machine
            .run(&["sh", "-c", &format!("cd {} && {repair}", machine.folder().display())])
            .await
            .unwrap();
        until("the repair works", is_healthy).await.unwrap();
    }

    expect(node, "why app 198.51.100.1:81", 1, "refuses that port, also for the host").await;
    machine.shell("ip route delete default").await.unwrap();
    expect(node, "why app 198.51.100.1:80", 1, "the host has no route").await;
    machine.shell(&format!("ip route add default via {}", outside.host.address)).await.unwrap();

    let drop = |rule: &str| {
        let chain = "add table inet t; add chain inet t in { type filter hook input priority 0; }; flush chain inet t in";
        assert!(
            outside
                .host
                .command("nft")
                .arg(format!("{chain}; add rule inet t in {rule} drop"))
                .status()
                .unwrap()
                .success()
        );
    };
    drop("meta length gt 1400");
    expect(node, "why app 198.51.100.1:80", 0, "packets of 1500 bytes are lost").await;
    drop("th dport { 53, 80 }");
    tokio::join!(
        expect(node, "why app other.example:80", 1, "the upstream resolver 192.0.2.254"),
        expect(
            node,
            "why app 198.51.100.1:80",
            1,
            "The cause is unknown. The packets were last seen leaving eth0"
        ),
    );
    drop("th dport 9");
    // If a firewall inside the container blocks traffic, `why` must name it, but `doctor` must not report a fault on
    // the host.
    crate::outside::kill_switch(machine, pid).await;
    expect(node, "why app 198.51.100.1:80", 1, "inside app, the firewall inet vpn/out blocks")
        .await;
    expect(node, "doctor", 0, "no faults").await;
}

#[tokio::test]
async fn why_reports_containers_that_lost_their_network_and_a_missing_no_proxy_entry() {
    let engines = Engines::start(
        "why_reports_containers_that_lost_their_network_and_a_missing_no_proxy_entry",
        1,
    )
    .await;
    let Some(engines) = engines.unwrap() else { return };
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    machine.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.unwrap();
    machine.container("web", &["--network=shop"], &["httpd", "-f"]).await.unwrap();
    machine
        .container("vpn", &["--network=shop", "--env=HTTP_PROXY=http://proxy"], &[])
        .await
        .unwrap();
    machine.container("sidecar", &["--network=container:vpn"], &[]).await.unwrap();
    let is_healthy = async || node.netdbctl(&["why", "sidecar", "web:80"]).await?.succeeded();
    until("the sidecar connects", is_healthy).await.unwrap();
    expect(node, "why vpn http://web/", 0, "Add web to NO_PROXY").await;

    machine.docker(&["restart", "-t0", "vpn"]).await.unwrap();
    expect(node, "why sidecar web:80", 1, "lost its network when container vpn").await;
    expect(node, "why sidecar web:80", 1, "--no-deps").await;
    expect(node, "doctor", 1, "run `docker restart sidecar`").await;
    machine.docker(&["restart", "-t0", "sidecar"]).await.unwrap();
    until("the sidecar connects again", is_healthy).await.unwrap();

    node.netdbctl(&["endpoint", "detach", "web"]).await.unwrap().succeeded().unwrap();
    expect(node, "why web vpn", 1, "has no endpoint on network shop").await;
    expect(node, "doctor", 1, "run `docker restart web`").await;
    machine.docker(&["restart", "-t0", "web"]).await.unwrap();
    until("the server is back", is_healthy).await.unwrap();
    expect(node, "doctor", 0, "no faults").await;
}

on_old_and_new_docker!(containers_are_reported_but_not_reconnected_after_leave_and_join, 2);
async fn containers_are_reported_but_not_reconnected_after_leave_and_join(mut engines: Engines) {
    let (machines, nodes) = (&engines.machines, &mut engines.cluster.nodes);
    for machine in machines {
        machine.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.ok();
    }
    machines[0].container("app", &["--network=shop"], &[]).await.unwrap();
    let flags = [
        "--network=shop",
        "--network-alias=db",
        "-p",
        "9090:80",
        "--label=netnode.allow=app:80,0.0.0.0/0:80",
    ];
    machines[1].container("postgres", &flags, &["httpd", "-f"]).await.unwrap();
    machines[1].container("backup", &["--network=container:postgres"], &[]).await.unwrap();
    let connects = async |node: &Node| {
        let said = node.netdbctl(&["why", "app", "db:80"]).await?.succeeded()?.stdout;
        ensure!(said.contains("ok    policy"), "{said}");
        node.netdbctl(&["why", "outside", "postgres:9090"]).await?.succeeded()
    };
    until("the containers connect", async || connects(&nodes[0]).await).await.unwrap();

    nodes[1].netdbctl(&["leave", "--yes", "--force"]).await.unwrap().succeeded().unwrap();
    nodes[1].wait_end().await.unwrap();
    until("the host joins again", async || {
        let token = nodes[0].netdbctl(&["token", "show"]).await?.succeeded()?.stdout;
        nodes[1].join(token.trim(), &[nodes[0].address()]).await
    })
    .await
    .unwrap();
    nodes[1].start().await.unwrap();
    let remedy = "docker restart postgres backup";
    until("status suggests a restart", async || {
        let said = nodes[1].netdbctl(&["status"]).await?;
        ensure!((said.stdout + &said.stderr).contains(remedy));
        Ok(())
    })
    .await
    .unwrap();
    expect(&nodes[1], "doctor", 1, remedy).await;
    machines[1].shell(remedy).await.unwrap();
    until("the containers connect again", async || connects(&nodes[0]).await).await.unwrap();
    expect(&nodes[1], "doctor", 0, "no faults").await;
}

#[tokio::test]
async fn bash_completes_netdbctl_commands_and_object_names() {
    let Some(engines) =
        Engines::start("bash_completes_netdbctl_commands_and_object_names", 1).await.unwrap()
    else {
        return;
    };
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    machine.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.unwrap();
    machine
        .container("web", &["--network=shop", "--label=netnode.service=site"], &[])
        .await
        .unwrap();
    let program = std::path::PathBuf::from(node.netdbctl_command(&[]).get_program());
    let script = r#"PATH=$0:$PATH; source <(netdbctl completions bash); COMP_WORDS=(netdbctl "$@"); COMP_CWORD=$#
        $(complete -p netdbctl | sed 's/.*-F \([^ ]*\).*/\1/') netdbctl "${!#}" 2>/dev/null; echo "${COMPREPLY[*]}""#;
    for (line, expected) in [
        ("doc", "doctor"),
        ("doctor --f", "--fix"),
        ("why we", "web"),
        ("why out", "outside"),
        ("status --color = a", ""),
        ("why web si", "site"),
        ("network rm sh", "shop"),
        ("service ps s", "site"),
        ("endpoint inspect web --network sh", "shop"),
    ] {
        until(line, async || {
            let mut bash = std::process::Command::new("bash");
            bash.args(["-c", script]).arg(program.parent().unwrap()).args(line.split(' '));
            let offered =
                String::from_utf8(bash.env("NETNODE_SOCKET", node.socket()).output()?.stdout)?;
            ensure!(offered.trim() == expected, "{offered}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

async fn a_blocked_docker_port_is_a_fault(machine: &Machine, node: &Node) {
    machine.container("web", &["--network=shop", "-p", "9090:80"], &["httpd", "-f"]).await.unwrap();
    machine
        .shell("iptables -I FORWARD -p tcp -o docker_gwbridge --dport 80 -j DROP")
        .await
        .unwrap();
    until("the port is reported", async || {
        let said = node.netdbctl(&["doctor"]).await?.stdout;
        ensure!(
            said.contains("fault port: iptables blocks connections to port 9090 of web"),
            "{said}"
        );
        Ok(())
    })
    .await
    .unwrap();
    machine.shell("iptables -D FORWARD 1").await.unwrap();
    machine.docker(&["rm", "--force", "web"]).await.unwrap();
}

#[tokio::test]
async fn why_reports_a_changed_host_resolver_and_docker0_losing_its_address_on_docker_28() {
    let test = "why_reports_a_changed_host_resolver_and_docker0_losing_its_address_on_docker_28";
    let Some(mut engines) = Engines::start_on(test, &[Some(Debian::Forky)]).await.unwrap() else {
        return;
    };
    let outside = Outside::start(&mut engines);
    let (machine, node) = (&engines.machines[0], &engines.cluster.nodes[0]);
    machine.docker(&[&CREATE[..], &["null", "shop"]].concat()).await.unwrap();
    let flags = ["--network=shop", "--add-host=host.docker.internal:host-gateway"];
    machine.container("app", &flags, &[]).await.unwrap();
    until("the name resolves", async || {
        node.netdbctl(&["why", "app", "www.example:80"]).await?.succeeded()
    })
    .await
    .unwrap();

    by_hand(&outside.host.namespace, &format!("ip address delete {HOSTS_RESOLVER}/32 dev eth0"))
        .unwrap();
    machine.shell(&format!("echo nameserver {HEALTHY} >/etc/resolv.conf")).await.unwrap();
    expect(
        node,
        "why app new.example:80",
        1,
        &format!("to {HOSTS_RESOLVER}, but the host now uses {HEALTHY}"),
    )
    .await;
    machine.shell("ip address flush dev docker0").await.unwrap();
    expect(node, "why app host.docker.internal:80", 1, "the host doesn't have that address").await;
    expect(node, "doctor", 1, "bridge docker0 has lost its address").await;
}
