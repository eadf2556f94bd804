//! Tests the dashboard in a real browser, against both real hosts and a mocked large cluster.

mod mocked;

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    process::Command,
    sync::mpsc::{self, RecvTimeoutError, SyncSender},
    thread,
    time::{Duration, Instant},
};

use netdb_tests::{blocking::use_fast_detection, skips::left_out};
use netnode_api::{endpoints::AttachEndpoint, services::CreateService};
use netnode_cli::{Io, terminal::Terminal};
use serde_json::json;

use crate::{
    browser::Browser,
    daemon::{Daemon, addresses, cluster, members, serving, until, until_known},
    doctor::{netdbctl, typed},
    lab::{Lab, by_hand, inside},
    talk::ask,
};

const ENTER: &str = "\u{e007}";
const ESCAPE: &str = "\u{e00c}";
const LIGHT: (&str, &str) = ("prefers-color-scheme", "light");
const DARK: (&str, &str) = ("prefers-color-scheme", "dark");
const DESK: (u32, u32) = (1280, 690);
const OVERVIEWS_FETCHED: &str = "return performance.getEntriesByType('resource').filter((it) => it.name.includes('/overview')).length";
/// Containers: name, host, network, service.
const SHOP: [(&str, usize, &str, Option<&str>); 7] = [
    ("proxy", 0, "front", None),
    ("web-1", 0, "front", Some("web")),
    ("web-2", 1, "front", Some("web")),
    ("api-1", 1, "back", Some("api")),
    ("api-2", 2, "back", Some("api")),
    ("postgres-1", 2, "back", Some("postgres")),
    ("backup", 0, "back", None),
];
/// Background traffic: client, server and response size.
const CALLS: [(&str, &str, usize); 5] = [
    ("proxy", "web-2", 90_000),
    ("web-1", "api-1", 30_000),
    ("api-1", "postgres-1", 8_000),
    ("backup", "postgres-1", 8_000),
    ("web-1", "api-2", 30_000),
];

fn start(test: &str, hosts: u8) -> Option<(Lab, Browser)> {
    let lab = Lab::new(test, hosts)?;
    by_hand(&lab.hosts[0].namespace, "ip link set lo up");
    let browser = Browser::start(&lab.hosts[0].namespace);
    if browser.is_none() {
        left_out(test, "chromedriver is not installed");
    }
    Some((lab, browser?))
}

#[test]
fn dashboard_shows_containers_traffic_and_faults() {
    use_fast_detection();
    let test = "dashboard_shows_containers_traffic_and_faults";
    let Some((lab, browser)) = start(test, 3) else { return };
    let mut daemons = members(&lab, 3);
    let _calls = open_shop(&lab, &daemons);
    let opened = daemons[0].ask(daemons[0].client.open_dashboard(0)).unwrap();
    let secret = opened.url.split_once('#').unwrap().1.to_owned();
    browser.screen(DESK, LIGHT);
    browser.open(&opened.url);
    shows(
        &browser,
        &["All is well", "3 hosts · 7 containers · 3 services", "postgres-1", "2/2 ready"],
    );
    until("all traffic is shown", || {
        let spoken =
            browser.run("return document.querySelector('.graph svg')?.ariaLabel").to_string();
        ["proxy to web", "web to api", "api to postgres", "backup to postgres"]
            .iter()
            .all(|it| spoken.contains(it))
    });
    assert!(!browser.run("return location.href").to_string().contains(&secret));
    browser.picture("dashboard");
    on_all_screens(&browser, "calm");
    details(&browser, &opened.url);

    create_as_a_program_called(&daemons[2], "<i>x");
    until("it says who did it", || {
        browser.run("return document.querySelector('[title*=\"<i>x\"]') !== null") == true
    });

    let blocked = &lab.hosts[1].namespace;
    for words in [
        "table inet filter",
        "chain inet filter in { type filter hook input priority 0 ; }",
        "rule inet filter in meta l4proto != udp accept",
        "rule inet filter in udp dport != 4789 accept",
        "rule inet filter in drop",
    ] {
        by_hand(blocked, &format!("nft add {words}"));
    }
    // Run `doctor` on every host, so that each detects the blocked tunnel. The dashboard must still show it as a single
    // problem.
    for daemon in &daemons {
        daemon.ask(daemon.client.doctor()).unwrap();
    }
    shows(
        &browser,
        &[
            "The firewall of host n1 blocks traffic",
            "Run on n1:",
            "1 of 2 unreachable",
            "n1, unreachable",
        ],
    );
    // Wait for the dashboard to poll three more times. A host reruns its checks on every second poll, and reports the
    // result on the poll after that.
    browser.run("performance.clearResourceTimings()");
    on_all_screens(&browser, "blocked");
    until("the page has fetched three more rounds", || {
        browser.run(OVERVIEWS_FETCHED).as_u64().unwrap() >= 3
    });
    assert_eq!(
        browser.run("return document.querySelectorAll('.problem.bad, .host.bad').length"),
        2
    );
    let command = browser.run("return document.querySelector('[data-copy]').dataset.copy");
    assert_eq!(command, "netdbctl doctor --fix");
    assert_eq!(typed(&lab, 1, &daemons[1], &["--fix"]).0, 0);
    for daemon in &daemons {
        daemon.ask(daemon.client.doctor()).unwrap();
    }
    shows(&browser, &["All is well", "Resolved: The firewall of host n1"]);

    denied_traffic(&lab, &daemons[1], &browser);
    two_stacks(&lab, &daemons[1], &browser);
    lab.set_connected(2, false);
    daemons[2].kill();
    until("all is not well", || !browser.text().contains("All is well"));
    until("it has failed", || {
        let shown = browser.text();
        assert!(!shown.contains("All is well"), "{shown}");
        shown.contains("is down")
    });
    shows(
        &browser,
        &["Host n2 is down", "Host n2 went down", "No backend is ready for postgres", "postgres-1"],
    );
    on_all_screens(&browser, "dead");
    daemons[1].ask(daemons[1].client.leave()).unwrap();
    shows(&browser, &["Host n1 left the cluster"]);
    assert_eq!(browser.run("return document.querySelectorAll('.host').length"), 2);
    assert!(!daemons[0].log().contains(&secret));
    drop(opened);
    shows(&browser, &["The connection to netnode was lost", "The information below is from"]);
    assert!(!browser.text().contains("Failed to fetch"));
    let after = "dispatchEvent(new Event('resize')); return document.title";
    assert!(browser.run(after).to_string().contains("connection to netnode was lost"));
}

#[test]
fn the_dashboard_lists_services_and_hides_netnodes_internal_networks() {
    let Some((lab, browser)) =
        start("the_dashboard_lists_services_and_hides_netnodes_internal_networks", 1)
    else {
        return;
    };
    let daemon = cluster(&lab, 1).remove(0);
    let ports = vec!["8080:80".parse().unwrap()];
    let service = CreateService {
        name: "api".into(),
        network: "web".into(),
        ports,
        ..CreateService::default()
    };
    daemon.ask(daemon.client.create_service(&service)).unwrap();
    let sandbox = lab.namespace("api-1");
    let _hidden = inside(&sandbox, || TcpListener::bind("0.0.0.0:81").unwrap());
    daemon.ask(daemon.client.attach_endpoint(&serving("web", "api-1", &sandbox))).unwrap();
    until("the host is on the routing mesh", || {
        daemon.ask(daemon.client.endpoints()).unwrap().len() == 2
    });
    let opened = daemon.ask(daemon.client.open_dashboard(0)).unwrap();
    browser.screen(DESK, LIGHT);
    browser.open(&opened.url);
    shows(&browser, &["1 host · 1 container · 1 service", "8080 → 80/tcp", "n0, not listening"]);
    let text = browser.text();
    assert!(["ingress", "gwbridge", "node-"].iter().all(|it| !text.contains(it)), "{text}");
    browser.screen((1280, 700), LIGHT);
    browser.picture("closed");
    expired_link(&browser, &opened.url);
    home_cluster(&browser, &opened.url);
    mocked::check_all(&browser);
}

/// A tab without a valid secret says so, and takes the secret from a tab that opens the new link.
fn expired_link(browser: &Browser, link: &str) {
    let (page, _) = link.split_once('#').unwrap();
    browser.run("sessionStorage.clear()");
    browser.open(page);
    shows(browser, &["This link is incomplete"]);
    browser.open(&format!("{page}#{}", "0".repeat(32)));
    shows(browser, &["This link has expired"]);
    browser.run(&format!("window.open({}, 'other')", json!(link)));
    // The user returns to the first tab.
    browser.bring_to_front();
    shows(browser, &["1 host · 1 container"]);
    browser.run("window.open('', 'other').close()");
}

/// Checks host access, a keep-alive connection, Docker's ports and a host that was shut down.
fn home_cluster(browser: &Browser, link: &str) {
    browser.prepare(include_str!("home.js"));
    browser.open("about:blank");
    browser.open(link);
    shows(
        browser,
        &[
            "All is well; host laptop is shut down",
            "2 hosts · 3 containers",
            "@nas",
            "443 → 8443/tcp",
        ],
    );
    let spoken = browser.run("return document.querySelector('.graph svg').ariaLabel").to_string();
    assert!(spoken.contains("@nas to web") && spoken.contains("web and proxy"), "{spoken}");
    assert_eq!(browser.run("return document.querySelectorAll('.graph polygon').length"), 1);
    assert_eq!(browser.run("return document.querySelectorAll('.bad').length"), 0);
}

/// Two containers with the same name on one host are shown separately.
fn two_stacks(lab: &Lab, daemon: &Daemon, browser: &Browser) {
    for network in ["front", "back"] {
        daemon.attach(network, "db", &lab.namespace(&format!("db-{network}")));
    }
    shows(browser, &["9 containers"]);
    browser.run("document.querySelector('#hosts [href*=\"db\"][href*=\"front\"]').click()");
    shows(browser, &["Container db", "Network front"]);
    assert!(!browser.text().contains("Network back"));
    browser.press(ESCAPE);
    until("the focus is back", || browser.run("return document.activeElement.innerText") == "db");
}

/// Checks that clicking an item filters the diagram and shows its details, and that the keyboard, the Back button, a
/// shared link and the filter field do the same.
fn details(browser: &Browser, link: &str) {
    let containers = || {
        browser
            .run("return [...document.querySelectorAll('#hosts .pill > span')].map((it) => it.innerText)")
    };
    browser.click("n1");
    shows(browser, &["Host n1", "Paths to other hosts", "n2\tdirect"]);
    assert_eq!(containers(), json!(["api-1", "web-2"]));
    browser.run("document.querySelector('#hosts .pill').focus()");
    browser.press(ENTER);
    shows(
        browser,
        &["Container api-1", "Network back", "Container api-1 joined network back on n1"],
    );
    assert_eq!(browser.run("return document.activeElement.innerText"), "Container api-1");
    browser.picture("details");
    browser.run("history.back()");
    shows(browser, &["Paths to other hosts"]);
    browser.open(&format!("{link}&service=api&network=back"));
    shows(browser, &["Service api"]);
    assert_eq!(containers(), json!(["api-1", "api-2"]));
    browser.click("front");
    shows(browser, &["Network front", " used"]);
    assert!(!browser.text().contains("18446744"));
    browser.press(ESCAPE);
    browser.run("document.getElementById('filter').focus()");
    browser.press("postgres");
    until("the filter works", || containers() == json!(["postgres-1"]));
    browser.click("✕ Show everything");
    browser.screen(DESK, ("prefers-reduced-motion", "reduce"));
    until("nothing moves", || browser.run("return document.getAnimations().length") == 0);
}

#[test]
fn dashboard_shows_300_hosts_and_stops_polling_while_hidden() {
    let Some((lab, browser)) = start("dashboard_shows_300_hosts_and_stops_polling_while_hidden", 1)
    else {
        return;
    };
    let daemon = members(&lab, 1).remove(0);
    let opened = daemon.ask(daemon.client.open_dashboard(0)).unwrap();
    browser.prepare(&format!(
        "{}({{ HOSTS: 300, EACH: 34, TROUBLE: 'down' }})",
        include_str!("crowd.js")
    ));
    browser.prepare(include_str!("timers.js"));
    browser.open(&opened.url);
    shows(&browser, &["Host node-2 is down", "node-300"]);
    assert!(browser.run("return document.querySelectorAll('*').length").as_u64().unwrap() < 5_000);
    on_all_screens(&browser, "crowd");
    let has_timers = || browser.run("return window.pendingTimers.size") != 0;
    until("the visible page has a timer for its next request", has_timers);
    browser.run("Object.defineProperty(document, 'hidden', { value: true }); document.dispatchEvent(new Event('visibilitychange'))");
    let asked = browser.run("return window.asked");
    // Without a timer, the page can't send another request until an event wakes it.
    until("the hidden page has no timer", || !has_timers());
    assert_eq!(browser.run("return window.asked"), asked);
}

/// Checks that nothing overflows the screen, at sizes from a phone to a large monitor.
fn on_all_screens(browser: &Browser, name: &str) {
    for (size, colours) in [((390, 1500), DARK), ((2560, 1300), DARK), ((1280, 1000), LIGHT)] {
        browser.screen(size, colours);
        until("it fits the screen", || {
            browser.run("return document.documentElement.scrollWidth <= innerWidth") == true
        });
        browser.picture(&format!("{name}-{}", size.0));
    }
}

/// Starts the containers of [`SHOP`]. They call each other until the result is dropped.
fn open_shop(lab: &Lab, daemons: &[Daemon]) -> SyncSender<()> {
    for network in ["front", "back"] {
        daemons[0].create("overlay", network, true);
        until_known(daemons, network);
    }
    for (name, network) in [("web", "front"), ("api", "back"), ("postgres", "back")] {
        let service = CreateService {
            name: name.into(),
            network: network.into(),
            ..CreateService::default()
        };
        daemons[0].ask(daemons[0].client.create_service(&service)).unwrap();
    }
    let started = SHOP.map(|(name, host, network, service)| {
        let sandbox = lab.namespace(name);
        let wanted =
            AttachEndpoint { service: service.map(Into::into), ..serving(network, name, &sandbox) };
        let endpoint = daemons[host].ask(daemons[host].client.attach_endpoint(&wanted)).unwrap();
        (name, sandbox, SocketAddr::new(addresses(&endpoint)[0], 80))
    });
    let find = |wanted| started.iter().find(|(name, ..)| *name == wanted).unwrap();
    let both = AttachEndpoint { service: None, ..serving("back", "web-1", &find("web-1").1) };
    daemons[0].ask(daemons[0].client.attach_endpoint(&both)).unwrap();
    let calls: [(PathBuf, SocketAddr); 5] = CALLS.map(|(from, to, bytes)| {
        let (_, server, address) = find(to);
        // Binding fails if the server was already started for another client.
        if let Ok(listener) = inside(server, || TcpListener::bind(address)) {
            // The client may be gone already.
            thread::spawn(move || {
                listener
                    .incoming()
                    .flatten()
                    .for_each(|mut it| drop(it.write_all(&vec![0; bytes])));
            });
        }
        (find(from).1.clone(), *address)
    });
    let (stop, stopped) = mpsc::sync_channel(0);
    let timeout = Duration::from_millis(200);
    thread::spawn(move || {
        while stopped.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
            for (client, address) in calls.iter().filter(|(client, _)| client.exists()) {
                // The request fails while a host is blocked or down.
                let _ = inside(client, || {
                    let mut stream = TcpStream::connect_timeout(address, timeout)?;
                    stream.set_read_timeout(Some(timeout))?;
                    stream.read_to_end(&mut Vec::new())
                });
            }
        }
    });
    stop
}

fn shows(browser: &Browser, texts: &[&str]) {
    let missing = || {
        let text = browser.text().replace('\n', " ");
        texts.iter().copied().find(|wanted| !text.contains(wanted))
    };
    let mut last = None;
    let end = Instant::now() + Duration::from_secs(30);
    while Instant::now() < end {
        last = missing();
        if last.is_none() {
            return;
        }
        thread::sleep(Duration::from_millis(200));
    }
    panic!("{last:?} is not shown: {}", browser.text());
}

/// Creates a network from a process with this name, which the dashboard shows as the author of the change.
fn create_as_a_program_called(daemon: &Daemon, name: &str) {
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join(name);
    let real = Command::new("sh").args(["-c", "command -v curl"]).output().unwrap().stdout;
    fs::copy(String::from_utf8(real).unwrap().trim(), &program).unwrap();
    let mut asked = Command::new(program);
    asked.args(["--silent", "--fail", "--unix-socket"]).arg(daemon.socket());
    asked.args(["--data", r#"{"name":"second","driver":"overlay"}"#, "http://netnode/v1/networks"]);
    assert!(asked.output().unwrap().status.success());
}

/// Checks that the dashboard's section on denied traffic appears only while rules exist, and shows the counts from
/// another host.
fn denied_traffic(lab: &Lab, daemon: &Daemon, browser: &Browser) {
    let run = |line: &str| {
        assert_eq!(netdbctl(lab, 1, daemon, &line.split(' ').collect::<Vec<_>>()).0, 0);
    };
    assert!(!browser.text().contains("Denied traffic"));
    daemon.create("overlay", "jobs", false);
    let job = lab.namespace("job");
    run(&format!(
        "endpoint attach job -n jobs --allow wbe:80 --egress internet:443 --netns {}",
        job.display()
    ));
    assert_eq!(ask(&job, "192.0.2.1:80"), None);
    shows(browser, &["Denied traffic", "internet:443", "wbe matches no"]);
    until("the attempt is counted", || !browser.text().contains("\t0 outbound"));
    let (client, endpoints) = (lab.namespace("client"), daemon.ask(daemon.client.endpoints()));
    daemon.attach("jobs", "client", &client);
    let endpoint = endpoints.unwrap().into_iter().find(|it| it.name == "job").unwrap();
    let server = SocketAddr::new(addresses(&endpoint)[0], 5432);
    until("the denied connections are drawn as denied", || {
        inside(&client, || TcpStream::connect_timeout(&server, Duration::from_millis(200)))
            .unwrap_err();
        let spoken = browser.run("return document.querySelector('.graph svg')?.ariaLabel");
        let has = |arrow| spoken.to_string().contains(arrow);
        has("client to job: denied") && has("job to outside world: denied")
    });
    shows(browser, &["client\tjob\t5432/tcp"]);
    browser.picture("denied");
    shows(
        browser,
        &["netdbctl why client job:5432", "netdbctl policy egress jobs job 192.0.2.1:80"],
    );
    let allow = "policy allow jobs client job:5432";
    shows(browser, &[allow, "Or add client:5432 to the label netnode.allow of job."]);
    let _listener = inside(&job, || TcpListener::bind(server).unwrap());
    run(allow);
    until("the suggested command allows the connection", || {
        inside(&client, || TcpStream::connect_timeout(&server, Duration::from_millis(200))).is_ok()
    });
    shows(
        browser,
        &["Network jobs: added policy rules for job", "This connection has a rule now."],
    );
    run("endpoint detach client");
    run("endpoint detach job");
    shows(browser, &["7 containers"]);
}

#[test]
fn the_dashboard_traffic_graph_flags_a_blocked_tunnel_but_not_a_cleanly_stopped_host() {
    use_fast_detection();
    let test = "the_dashboard_traffic_graph_flags_a_blocked_tunnel_but_not_a_cleanly_stopped_host";
    let Some((lab, browser)) = start(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    let (job, db) = (lab.namespace("job"), lab.namespace("db"));
    daemons[0].attach("web", "job", &job);
    let server = SocketAddr::new(addresses(&daemons[1].attach("web", "db", &db))[0], 80);
    crate::talk::serve(&db, "0.0.0.0:80");
    let ports = vec!["8080:80".parse().unwrap()];
    let service = CreateService {
        name: "api".into(),
        network: "web".into(),
        ports,
        ..CreateService::default()
    };
    daemons[0].ask(daemons[0].client.create_service(&service)).unwrap();
    let api = lab.namespace("api-1");
    crate::talk::serve(&api, "0.0.0.0:80");
    daemons[1].ask(daemons[1].client.attach_endpoint(&serving("web", "api-1", &api))).unwrap();
    let published = SocketAddr::new(lab.hosts[0].v4.parse().unwrap(), 8080);
    let opened = daemons[0].ask(daemons[0].client.open_dashboard(0)).unwrap();
    browser.open(&opened.url);
    let connect =
        |from, to| inside(from, || TcpStream::connect_timeout(&to, Duration::from_millis(200)));
    let arrow = || {
        drop(connect(&job, server));
        browser.run("return document.querySelector('.graph svg')?.ariaLabel").to_string()
    };
    until("the routing mesh's clients have an arrow to their service", || {
        drop(connect(&lab.hosts[0].namespace, published));
        let spoken = arrow();
        assert!(!spoken.contains("node-"), "{spoken}");
        spoken.contains("elsewhere to api") && spoken.contains("job to db")
    });
    browser.picture("published");
    crate::lab::in_shell(
        &lab.hosts[1].namespace,
        &crate::outcomes::chain("input", "udp dport 4789 drop"),
    );
    for daemon in &daemons {
        daemon.ask(daemon.client.doctor()).unwrap();
    }
    until("the arrow fails", || arrow().contains("job to db: fails"));
    by_hand(&lab.hosts[1].namespace, "nft delete table inet t");
    for daemon in &daemons {
        daemon.ask(daemon.client.doctor()).unwrap();
    }
    shows(&browser, &["All is well"]);
    daemons[1].stop();
    shows(&browser, &["netnode is not running on n1", "systemctl restart netnode"]);
    // For the 15 seconds before that fault, only netnode's probes have left the container.
    let flows = daemons[0].ask(daemons[0].client.flows()).unwrap().flows;
    assert!(flows.iter().all(|it| it.to != "api"), "{flows:?}");
    shows(&browser, &["n1, without netnode"]);
    lab.set_connected(1, false);
    shows(&browser, &["All is well; host n1 is shut down"]);
}

#[test]
fn the_dashboard_command_reopens_its_port_after_a_restart() {
    let test = "the_dashboard_command_reopens_its_port_after_a_restart";
    let Some(lab) = Lab::new(test, 1) else { return };
    by_hand(&lab.hosts[0].namespace, "ip link set lo up");
    let mut daemon = members(&lab, 1).remove(0);
    let words: [std::ffi::OsString; 4] =
        ["netdbctl".into(), "--socket".into(), daemon.socket().into(), "dashboard".into()];
    let (reader, mut out) = std::os::unix::net::UnixStream::pair().unwrap();
    reader.set_read_timeout(Some(netdb_tests::wait::WAIT_TIMEOUT)).unwrap();
    // The command ends when it writes to the closed stream.
    thread::spawn(move || {
        let (mut err, terminal) = (out.try_clone().unwrap(), Terminal::default());
        let mut io = Io { out: &mut out, err: &mut err, input: &mut io::empty(), terminal };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.unwrap().block_on(netnode_cli::run(words, &mut io))
    });
    let output = BufReader::new(reader).lines().map(Result::unwrap);
    let mut links = output.filter(|it| it.starts_with("http"));
    let before = links.next().unwrap();
    daemon.stop();
    daemon.start();
    let after = links.next().unwrap();
    assert_ne!(before, after);
    assert_eq!(before.split('#').next(), after.split('#').next());
}
