//! Tests what the page makes of states that take real hosts minutes to reach. The answers come from `home.js`.

use serde_json::{Value, json};

use super::{DARK, DESK, LIGHT, shows};
use crate::browser::Browser;

const PHONE: (u32, u32) = (390, 720);

/// Runs the checks on a page that has loaded `home.js`.
pub(super) fn check_all(browser: &Browser) {
    denials(browser);
    search(browser);
    resolved_faults(browser);
    container_states(browser);
    events(browser);
    placement(browser);
}

fn denials(browser: &Browser) {
    let denial = |direction, client, server, port| json!({ "network": "shop", "direction": direction, "client": client, "server": server, "port": port, "count": 3 });
    let policy = |direction| json!({ "network": "shop", "subject": "web", "direction": direction, "origin": "command", "rules": ["proxy:80"], "denied": 3, "notes": [], "gaps": [] });
    let denials = [
        denial("allow", "backup", "web", "80/tcp"),
        denial("allow", "any", "web", "80/tcp"),
        denial("egress", "web", "<b>$(reboot);'", "dns"),
        denial("egress", "web", "-h", "dns"),
        denial("egress", "web", "2001:db8::1", "53/udp"),
    ];
    let policies = [policy("allow"), policy("egress")];
    answer(browser, &json!({ "denials": denials, "policies": policies }));
    assert_eq!(
        texts(browser, "#problems strong")[1],
        "Policies have denied connections from backup, any and web"
    );
    change(
        browser,
        "overview.flows.push({ network: 'shop', from: 'elsewhere', to: 'proxy', bytes_per_s: 800, opened_per_1000_s: 9 })",
    );
    change(
        browser,
        "overview.denials.push({ ...overview.denials[2], client: 'proxy', server: 'example.org' })",
    );
    let spoken = browser.run("return document.querySelector('.graph svg').ariaLabel").to_string();
    assert!(
        spoken.contains("elsewhere to proxy: 800 B/s")
            && spoken.contains("proxy to outside world: denied"),
        "{spoken}"
    );
    browser.picture("denials");
    type_filter(browser, "web");
    assert_eq!(
        texts(browser, "#policies code"),
        json!([
            "netdbctl why any web:80",
            "netdbctl why backup web:80",
            "netdbctl policy allow shop backup web:80",
            "netdbctl policy denied",
            "netdbctl policy denied",
            "netdbctl why web '[2001:db8::1]:53/udp'",
            "netdbctl policy egress shop web '[2001:db8::1]:53/udp'",
        ])
    );
    shows(browser, &["<b>$(reboot);'"]);
    browser.screen(PHONE, DARK);
    type_filter(browser, "backup");
    shows(browser, &["Denied client:", "Port: 80/tcp", "Attempts: 3", "Allowed: proxy:80"]);
    browser.picture("denials-phone");
    answer(browser, &json!({ "denials": [], "policies": [] }));
}

fn search(browser: &Browser) {
    change(
        browser,
        "const [, proxy, web] = nas.endpoints;
        Object.assign(proxy, { addresses: ['10.0.16.2/20'], aliases: ['0123456789ab', 'edge'] });
        web.addresses = ['10.0.16.20/20'];
        services[1].ports = [{ published: 8080, count: 2, target: 80, protocol: 'tcp' }];",
    );
    let full_id = format!("0123456789ab{}", "c".repeat(52));
    let (proxy, web) = (["proxy-1", "10.0.16.2"], ["web-1", "10.0.16.20"]);
    for (text, found) in [
        ("edge", proxy),
        ("012345", proxy),
        (&full_id, proxy),
        ("443", proxy),
        ("8081/tcp", web),
        ("10.0.16.2", proxy),
    ] {
        type_filter(browser, text);
        assert_eq!(texts(browser, "#hosts .pill > :not(i)"), json!(found), "{text}");
    }
    let is_in_view = "return document.querySelector('#hosts .pill').getBoundingClientRect().bottom < innerHeight";
    assert_eq!(browser.run(is_in_view), true);
    browser.picture("search-phone");
    browser.screen(DESK, LIGHT);
    browser.run("document.querySelector('#hosts .pill').click()");
    shows(browser, &["Container proxy-1"]);
    type_filter(browser, "web-1");
    assert_eq!(texts(browser, "#hosts .pill > span"), json!(["web-1"]));
    type_filter(browser, "absent");
    shows(browser, &["No services match the filter.", "No recent changes match the filter."]);
    type_filter(browser, "");
}

fn resolved_faults(browser: &Browser) {
    // `shown` has the hosts that the problem names, and `diagnoses` has the hosts that report.
    let report = |shown: &[&str], diagnoses: Value| {
        let problem = json!({ "cause": "port", "is_fault": true, "hosts": shown, "lines": [], "commands": [] });
        let problems = Vec::from_iter((!shown.is_empty()).then_some(problem));
        answer(browser, &json!({ "problems": problems, "diagnoses": diagnoses }));
        texts(browser, "#events li > span")
    };
    let (nas, laptop) = (&*"1".repeat(32), &*"2".repeat(32));
    let [on_nas, on_laptop] =
        ["nas", "laptop"].map(|it| format!("A published port doesn’t work on host {it}"));
    change(
        browser,
        "Object.assign(laptop, { state: 'alive', is_shut_down: false });
        services[2].backends = { all: 1, ready: 1 };",
    );
    report(&[nas], json!({ nas: ["port"], laptop: [] }));
    let both = json!([on_laptop, on_nas]);
    assert_eq!(report(&[nas, laptop], json!({ nas: ["port"], laptop: ["port"] })), both);
    assert_eq!(report(&[nas], json!({ nas: ["port"], laptop: ["port"] })), both, "only hidden");
    assert_eq!(report(&[nas], json!({ nas: ["port"] })), both, "switched off");
    assert_eq!(report(&[], json!({ nas: [] }))[0], format!("Resolved: {on_nas}"));
    assert_eq!(report(&[], json!({ nas: [], laptop: [] }))[0], format!("Resolved: {on_laptop}"));
}

fn container_states(browser: &Browser) {
    change(
        browser,
        "Object.assign(laptop, { state: 'failed', lacks_daemon: true });
        location.hash = 'container=job-1&host=laptop';",
    );
    shows(browser, &["1/1 ready", "laptop, without netnode", "netnode is not running on its host"]);
    assert!(!browser.text().contains("down"), "{}", browser.text());
    // Until the host counts as failed, the tables still have its backend.
    change(
        browser,
        "Object.assign(laptop, { state: 'restarting', lacks_daemon: false, is_shut_down: true });
        laptop.endpoints[0].service = 'web';
        services[1].backends = { all: 2, ready: 2 };
        services.pop();",
    );
    shows(browser, &["its host is shut down", "1/1 ready"]);
    assert!(!browser.text().contains("Resolved: netnode is not running"));
    type_filter(browser, "");
}

fn events(browser: &Browser) {
    change(
        browser,
        "const event = (kind, name, action, what, seconds = 0) =>
          ({ at_us: overview.now_us + 1e6 - seconds * 1e6, host: { id: nas.id }, network: 'shop', kind, name, action, what });
        overview.events = [
          event('table', 'compose-projects', 'row_written', 'wrote row shop/1111'),
          event('host', 'laptop', 'other', 'responds again'),
          event('endpoint', 'web-1', 'changed', 'changed'),
          event('endpoint', 'web-1', 'attached', 'attached', 0.1),
          event('endpoint', 'proxy-1', 'changed', 'changed', 0.2),
        ];",
    );
    answer(browser, &json!({ "events": [] }));
    assert_eq!(
        texts(browser, "#events li:nth-child(-n + 2) > span"),
        json!([
            "Container web-1 joined network shop on nas",
            "Container proxy-1 was updated on nas"
        ])
    );
}

fn placement(browser: &Browser) {
    let placed = |service, (host, digit): (&str, &str), state, status, severity| json!({ "project": "shop", "service": service, "host": host, "host_id": digit.repeat(32), "state": state, "status": status, "severity": severity, "files": "current" });
    let (nas, laptop) = (("nas", "1"), ("laptop", "2"));
    let mut all = [
        placed("migrate", nas, "finished", "finished", "ok"),
        placed("debug", nas, "disabled", "profile not enabled", "ok"),
        placed("db", laptop, "host_shut_down", "host shut down", "shut_down"),
    ];
    change(
        browser,
        "services.push({ ...services[0], name: 'shop_migrate', backends: { all: 0, ready: 0 } })",
    );
    let title = "Host laptop was shut down; db doesn't run";
    let lines = [json!({ "host": "", "what": "Start host laptop" })];
    let problem = json!({ "cause": "container", "is_fault": true, "hosts": ["2".repeat(32)], "title": title, "services": ["shop_db"], "lines": lines, "commands": [] });
    answer(browser, &json!({ "placed": all, "problems": [problem] }));
    assert_eq!(texts(browser, "#headline"), json!([format!("✕ {title}")]));
    shows(browser, &["shop_db", "placed on laptop", "finished", "profile not enabled"]);
    assert!(!browser.text().contains("warning"), "{}", browser.text());
    browser.picture("placement");
    browser.screen(PHONE, DARK);
    browser.picture("placement-phone");
    browser.screen(DESK, LIGHT);
    browser.click("shop_db");
    shows(browser, &["Service shop_db"]);
    assert_eq!(texts(browser, "#details .problem"), json!(["Start host laptop"]));
    type_filter(browser, "");

    all[2] = placed("db", laptop, "running", "running", "ok");
    all[2]["files"] = json!("behind");
    change(browser, "Object.assign(laptop, { state: 'alive', is_shut_down: false })");
    answer(browser, &json!({ "placed": all, "problems": [] }));
    shows(browser, &["All is well", "older files of shop", "Resolved: db on laptop doesn’t work"]);
}

/// Replaces fields of the overview.
fn answer(browser: &Browser, fields: &Value) {
    change(browser, &format!("Object.assign(overview, {fields})"));
}

/// Runs a script that changes the answers, and waits until the page has shown them.
fn change(browser: &Browser, script: &str) {
    let shown = browser.run(&format!(
        "const {{ '/overview': overview, '/v1/services': services }} = answers;
        const [nas, laptop] = overview.hosts;
        {script};
        const before = window.rounds;
        // The page asks at once when it becomes visible, but only after it has shown the previous answer.
        return (async () => {{
          while (window.rounds < before + 2) {{
            document.dispatchEvent(new Event('visibilitychange'));
            await new Promise((done) => {{ setTimeout(done); }});
          }}
          return true;
        }})();"
    ));
    assert_eq!(shown, true, "{script}");
}

fn type_filter(browser: &Browser, text: &str) {
    browser.run(&format!(
        "const filter = document.getElementById('filter');
        filter.value = {};
        filter.dispatchEvent(new Event('input'));",
        json!(text)
    ));
}

fn texts(browser: &Browser, selector: &str) -> Value {
    let selector = json!(selector);
    browser.run(&format!(
        "return [...document.querySelectorAll({selector})].map((it) => it.textContent)"
    ))
}
