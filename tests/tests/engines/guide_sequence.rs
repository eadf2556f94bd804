//! Follows the guides one after another on one cluster, with the real Caddy, Traefik and Prometheus. No guide may break
//! the result of an earlier guide, or leave a finding in `doctor`. The applications are stand-ins.

use std::{fs, path::Path};

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, IMAGE, Machine},
    markdown::code_blocks,
    wait::until,
};
use netnode_api::doctor::Cause;
use nix::sys::signal::Signal;

use crate::{
    guides::{blocks, follow_in, save, shell_in, start, wait_output},
    outside::Outside,
};

/// Sends requests until the file `stop` exists, and prints each status.
const LOAD: &str = "rm -f stop; while [ ! -e stop ]; do
curl -sk -m 10 -o /dev/null -w '%{http_code}\\n' --resolve shop.internal:443:127.0.0.1 https://shop.internal/ || :; done";
/// The initial configuration file, which shortens a key rotation.
const SETTINGS: &str = "key_retire_after = \"1s\"\n";
/// The sites of the Traefik guide, each with its page.
const SITES: [(&str, &str); 4] =
    [("shop", "shop 3"), ("logs-a", "logs of a"), ("logs-b", "logs of b"), ("home", "home")];

#[tokio::test]
async fn the_guides_work_in_sequence_and_leave_no_findings_with_compose_2() {
    let test = "the_guides_work_in_sequence_and_leave_no_findings_with_compose_2";
    let Some((mut engines, programs)) = start(test).await else { return };
    let outside = Outside::start(&mut engines);
    let route = format!("ip route add default via {}", outside.host.address);
    engines.machines[1].shell(&route).await.unwrap();
    configure(&mut engines).await;
    import_images(hosts(&engines), &programs).await;

    get_started(hosts(&engines)).await;
    let compose = page("guides/compose");
    deploy_and_update(hosts(&engines), compose.split("\n## Use Traefik").next().unwrap()).await;
    wait_no_findings(&engines).await;
    deploy_and_update(hosts(&engines), &page("guides/traefik")).await;
    check_sites(&engines).await;
    check_remote_label(hosts(&engines)).await;
    restrict(&engines).await;
    check_sites(&engines).await;
    wait_no_findings(&engines).await;
    for block in blocks(&page("guides/prometheus")) {
        follow_in(hosts(&engines), "metrics", block).await;
    }
    publish(hosts(&engines)).await;
    allow_host_access(&engines).await;
    drain(&engines).await;
    maintain(&mut engines).await;
    check_sites(&engines).await;
    wait_no_findings(&engines).await;
}

/// Restarts netnode with a configuration file in each host's folder.
async fn configure(engines: &mut Engines) {
    save(hosts(engines), "netnode.toml", SETTINGS);
    for (machine, node) in engines.machines.iter().zip(&mut engines.cluster.nodes) {
        node.add_flags(&["--config", machine.folder().join("netnode.toml").to_str().unwrap()]);
        node.terminate().await.unwrap();
        node.start().await.unwrap();
    }
    engines.cluster.wait_whole().await.unwrap();
}

/// Imports the guides' images, and starts the application that the Traefik guide expects on the host's network.
async fn import_images([a, b]: [&Machine; 2], programs: &str) {
    for (image, program, instruction) in [
        ("caddy:2", "caddy", r#"CMD ["caddy", "run", "--config", "/etc/caddy/Caddyfile"]"#),
        ("traefik:3", "traefik", r#"ENTRYPOINT ["traefik"]"#),
        (
            "prom/prometheus",
            "prometheus",
            r#"CMD ["prometheus", "--config.file=/etc/prometheus/prometheus.yml"]"#,
        ),
    ] {
        a.import_with(image, &format!("{programs}/{program}"), instruction).await.unwrap();
    }
    let exporter = r#"CMD ["sh", "-c", "cd /www; mkdir metrics; echo app_up 1 >metrics/m.txt; echo I:m.txt >c; echo .html:text/plain >>c; httpd -f -c c"]"#;
    for (machine, name) in [(a, "a"), (b, "b")] {
        let logs = format!("CMD echo logs of {name} >/www/index.html; httpd -f -h /www");
        machine.import("example/logs", &[&logs]).await.unwrap();
        machine.import("example/exporter", &[exporter]).await.unwrap();
        machine.docker(&["tag", IMAGE, "busybox"]).await.unwrap();
    }
    let home = ["sh", "-c", "echo home >/www/index.html; httpd -f -p 8123 -h /www"];
    b.container("home", &["--network=host"], &home).await.unwrap();
}

/// Follows the tutorial's replicas without the optional power cut, which `getting_started` tests.
async fn get_started(hosts: [&Machine; 2]) {
    let page = page("getting-started");
    save(hosts, "tutorial/compose.yml", code_blocks(&page, "yaml")[1]);
    let steps = page.split("<!-- needs Docker").nth(3).unwrap().split("\n## ");
    for block in steps.filter(|step| !step.contains("poweroff")).flat_map(blocks).skip(1) {
        follow_in(hosts, "tutorial", block).await;
    }
}

/// Follows a guide that updates `shop` once. No request may fail during the update.
async fn deploy_and_update(hosts: [&Machine; 2], page: &str) {
    let is_update = |block: &str| block.starts_with("console") && block.contains("VERSION=");
    assert_eq!(blocks(page).filter(|block| is_update(block)).count(), 1);
    for block in blocks(page) {
        if !is_update(block) {
            follow_in(hosts, "shop", block).await;
            continue;
        }
        let update = async {
            follow_in(hosts, "shop", block).await;
            save(hosts, "stop", "");
        };
        let (statuses, ()) = tokio::join!(hosts[0].shell(LOAD), update);
        let statuses = statuses.unwrap();
        let (all, failed) = (statuses.lines().count(), statuses.lines().filter(|it| *it != "200"));
        assert_eq!(failed.collect::<Vec<_>>(), [""; 0], "of {all} requests");
        assert!(all > 10, "{all} requests");
        println!("{all} requests during the update, none lost");
    }
}

/// Checks that the security model is right about the reach of another host's labels.
async fn check_remote_label([a, b]: [&Machine; 2]) {
    let server = "echo private >/www/index.html; httpd -p 127.0.0.1:8081 -h /www";
    a.docker(&["exec", "--detach", "proxy-traefik-1", "sh", "-c", server]).await.unwrap();
    let flags = [
        "--network=proxy",
        "--label=traefik.enable=true",
        "--label=traefik.http.routers.url.rule=Host(`url.internal`)",
        "--label=traefik.http.services.url.loadbalancer.server.url=http://127.0.0.1:8081",
    ];
    b.container("url", &flags, &[]).await.unwrap();
    wait_site(a, "url", "private").await;
    assert!(page("reference/security").contains("including its loopback address"));
    b.docker(&["rm", "--force", "url"]).await.unwrap();
}

/// Follows the policy guide for `shop`, whose `web` service is also on Traefik's network.
async fn restrict(engines: &Engines) {
    let page = page("guides/policies");
    netdbctl(engines, code(&page, "netdbctl policy learn")).await;
    for host in hosts(engines) {
        shell_in(host, "shop", code(&page, "docker compose restart")).await.unwrap();
    }
    wait_healthy(hosts(engines)).await;
    check_sites(engines).await;
    let labels = netdbctl(engines, code(&page, "netdbctl policy suggest")).await;
    extend_shop(hosts(engines), "policies", &labels, &page).await;
    for command in ["isolate", "ls", "denied"] {
        netdbctl(engines, code(&page, &format!("netdbctl policy {command}"))).await;
    }
    let listed = engines.cluster.nodes[0].netdbctl(&["policy", "ls"]).await.unwrap();
    assert!(!listed.describe().contains("matches no running"), "{}", listed.describe());
}

/// Publishes the running `web` service, which keeps its image.
async fn publish(hosts: [&Machine; 2]) {
    let page = page("guides/publish-service");
    let labels = fs::read_to_string(hosts[0].folder().join("shop/compose.policies.yml")).unwrap();
    let (others, web) = labels.split_once("  web:").unwrap();
    let web = web.replacen("allow: \"", &format!("allow: \"{}, ", code(&page, "any:")), 1);
    save(hosts, "shop/compose.policies.yml", &format!("{others}  web:{web}"));
    let file = code_blocks(&page, "yaml")[0].replace("    image: nginx\n", "");
    extend_shop(hosts, "publish", &file, &page).await;
    let request = code(&page, "curl ").replace("192.168.1.10", &hosts[0].host.address.to_string());
    wait_output(hosts[1], ".", &request, "shop 3").await;
}

async fn allow_host_access(engines: &Engines) {
    let (page, a) = (page("guides/host-access"), &engines.machines[0]);
    let settings = format!("{SETTINGS}{}", code_blocks(&page, "toml")[0]);
    fs::write(a.folder().join("netnode.toml"), settings).unwrap();
    engines.cluster.nodes[0].signal(Signal::SIGHUP).unwrap();
    let path = a.folder().join("resolv.conf");
    let servers = fs::read_to_string(&path).unwrap();
    fs::write(path, format!("{}\n{servers}", code(&page, "nameserver "))).unwrap();
    wait_output(a, ".", code(&page, "curl "), "shop 3").await;
}

/// Drains a container of `shop` on one of its two networks, and returns it to service.
async fn drain(engines: &Engines) {
    let page = page("guides/publish-service");
    let section = page.split("\n## ").find(|it| it.starts_with("Drain a backend")).unwrap();
    for command in section.lines().map(str::trim).filter(|it| it.starts_with("netdbctl ")) {
        let command = command.replace(" web-1", " shop-web-1 --network shop_default");
        netdbctl(engines, &command.replace(" web", " shop_web")).await;
    }
}

/// Rotates the keys, and backs up and restores the first host. The `pages` tests in `e2e` compare the commands' output.
async fn maintain(engines: &mut Engines) {
    let state = engines.cluster.nodes[0].state_dir().display();
    let mount =
        format!("mkdir -p var/backups var/lib/netnode && mount --bind {state} var/lib/netnode");
    engines.machines[0].shell(&mount).await.unwrap();
    let pages = (page("guides/rotate-keys") + &page("guides/back-up")).replace("\\\n", "");
    for command in pages.lines().filter_map(|line| line.strip_prefix("a# ")) {
        match command {
            "systemctl stop netnode" => engines.cluster.nodes[0].terminate().await.unwrap(),
            "systemctl start netnode" => drop(engines.cluster.nodes[0].start().await.unwrap()),
            _ if command.starts_with("netdbctl ") => drop(netdbctl(engines, command).await),
            _ => drop(engines.machines[0].shell(&command.replace(" /", " $PWD/")).await.unwrap()),
        }
    }
}

/// Merges a file into the project `shop` on both hosts, and applies it with the command from `page`.
async fn extend_shop(hosts: [&Machine; 2], name: &str, file: &str, page: &str) {
    save(hosts, &format!("shop/compose.{name}.yml"), file);
    let files = "COMPOSE_FILE=compose.yml$(printf :%s compose.*.yml)";
    for host in hosts {
        shell_in(host, "shop", &format!("{files} {}", code(page, "docker compose up")))
            .await
            .unwrap();
    }
    wait_healthy(hosts).await;
}

async fn wait_healthy(hosts: [&Machine; 2]) {
    for host in hosts {
        wait_output(host, ".", "docker inspect -f {{.State.Health.Status}} shop-web-1", "healthy")
            .await;
    }
}

async fn check_sites(engines: &Engines) {
    for (site, content) in SITES {
        wait_site(&engines.machines[0], site, content).await;
    }
}

/// Waits until six consecutive requests through the proxy return `content`, so that a wrong backend is noticed.
async fn wait_site(proxy: &Machine, site: &str, content: &str) {
    let request = format!(
        "curl -sk -m 2 --resolve {site}.internal:443:127.0.0.1 'https://{site}.internal/?[1-6]'"
    );
    wait_output(proxy, ".", &request, &[content; 6].join("\n")).await;
}

async fn wait_no_findings(engines: &Engines) {
    for node in &engines.cluster.nodes {
        until(&format!("doctor on {} has notes only about the kernel", node.name()), async || {
            let mut findings = node.client().doctor().await?.findings;
            findings.retain(|it| it.is_fault || it.cause != Cause::Kernel);
            ensure!(findings.is_empty(), "{findings:#?}");
            let services = node.client().services().await?;
            ensure!(services.iter().all(|service| service.notes.is_empty()), "{services:?}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

/// Runs a `netdbctl` command line on the first host, and returns its output.
async fn netdbctl(engines: &Engines, line: &str) -> String {
    let words: Vec<_> = line.split(' ').skip(1).collect();
    let ended = engines.cluster.nodes[0].netdbctl(&words).await.unwrap().succeeded().unwrap();
    println!("a# {line}\n{}{}", ended.stdout, ended.stderr);
    ended.stdout
}

/// The first line or inline code of a page that starts with `prefix`, without a prompt.
fn code<'a>(page: &'a str, prefix: &str) -> &'a str {
    let mut pieces = page.split(['\n', '`']).map(|it| it.trim().trim_start_matches("a# "));
    pieces.find(|it| it.starts_with(prefix)).expect(prefix)
}

fn page(name: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../docs/{name}.md")))
        .unwrap()
}

fn hosts(engines: &Engines) -> [&Machine; 2] {
    [&engines.machines[0], &engines.machines[1]]
}
