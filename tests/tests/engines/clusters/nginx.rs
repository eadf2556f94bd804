//! nginx with static upstreams, which it resolves only when it starts.

use anyhow::{Result, ensure};

use super::{
    Outage, Stack,
    lab::{CLIENT_HOST, HOSTS, Lab, Response, Service, longest_stall_s, now_s},
    run_outages, wait_whole, wait_without,
};

const UPSTREAM_HOST: usize = 1;
/// Each host has two sites, so that they could swap their addresses.
const SITES: [(usize, &str); 6] =
    [(0, "web-1"), (0, "admin-1"), (1, "web-2"), (1, "admin-2"), (2, "web-3"), (2, "admin-3")];
/// The number of expected responses in a row that a check requires. An address that nothing refuses also yields a 502 now
/// and then, when its neighbour lookup fails.
const STEADY_RESPONSES: usize = 5;
const SITE: &str = "echo $site >/data/index.html; trap exit TERM; httpd -f -h /data & wait";
const PROXY: &str = r#"mkdir -p /var/lib/nginx; echo root:x:0: >>/etc/group
for site in $sites; do echo "location /$site { proxy_pass http://$site/; }"; done >/tmp/sites
echo 'user root; pid /tmp/pid; daemon off; events {} http { access_log off; server { include /tmp/sites; } }' >/tmp/conf
exec /usr/sbin/nginx -e stderr -c /tmp/conf"#;
/// Requests each site in a loop, and logs the status of each response, and the page if there is one.
const CLIENT: &str = r#"poll() {
    while sleep 0.3; do
        { printf 'GET /%s HTTP/1.0\r\n\r\n' $1 >&3; mapfile -t lines < <(timeout 2 cat <&3); } 3<>/dev/tcp/proxy/80 || continue
        read -r _ status _ <<<"${lines[0]}"
        [ "$status" != 200 ] || status+=" ${lines[-1]}"
        echo "$EPOCHREALTIME ${status:-timeout}" >>/data/$1
    done
}
for site in $sites; do poll $site & done; trap exit TERM; wait"#;

struct Nginx;

#[tokio::test]
async fn nginx_serves_the_sites_that_are_up_and_never_the_wrong_site() {
    let test = "nginx_serves_the_sites_that_are_up_and_never_the_wrong_site";
    let Some(mut lab) = Lab::start(test, "usr/sbin/nginx", &services()).await else { return };
    run_outages(&mut lab, &Nginx).await;

    println!("nginx restarts, and then its host reboots, while host {} is off", UPSTREAM_HOST + 1);
    let start_s = now_s();
    lab.shut_down(UPSTREAM_HOST).await;
    lab.run(CLIENT_HOST, "docker compose restart proxy").await.unwrap();
    wait_without(&lab, &Nginx, UPSTREAM_HOST, Outage::Reboot).await.unwrap();
    lab.shut_down(CLIENT_HOST).await;
    lab.engines.power_on(CLIENT_HOST).await.unwrap();
    wait_without(&lab, &Nginx, UPSTREAM_HOST, Outage::Reboot).await.unwrap();
    lab.engines.power_on(UPSTREAM_HOST).await.unwrap();
    wait_whole(&lab, &Nginx).await;
    Nginx.audit(&lab, start_s).await.unwrap();
}

fn services() -> Vec<Service> {
    let sites = SITES.map(|(_, site)| site).join(" ");
    let own = [("proxy", PROXY), ("client", CLIENT)].map(|(name, script)| Service {
        host: CLIENT_HOST,
        name: name.into(),
        script: format!("sites='{sites}'\n{script}"),
    });
    let upstreams = SITES.map(|(host, site)| Service {
        host,
        name: site.into(),
        script: format!("site={site}\n{SITE}"),
    });
    own.into_iter().chain(upstreams).collect()
}

#[expect(clippy::unused_async_trait_impl, reason = "all methods of the trait read alike")]
impl Stack for Nginx {
    async fn choose_host(&self, _: &Lab) -> usize {
        UPSTREAM_HOST
    }

    async fn check_without(
        &self,
        lab: &Lab,
        host: usize,
        outage: Outage,
        since_s: f64,
    ) -> Result<()> {
        for (_, site) in SITES.into_iter().filter(|it| it.0 == host) {
            // As on a bridge, nothing refuses connections to a service that is down on a running host.
            let errors = if outage == Outage::Down { &["502", "timeout"][..] } else { &["502"] };
            check_responses(lab, site, errors, since_s)?;
        }
        let mut others = SITES.into_iter().filter(|it| it.0 != host);
        others.try_for_each(|(_, site)| check_served(lab, site, since_s))
    }

    async fn check_whole(&self, lab: &Lab, since_s: f64) -> Result<()> {
        SITES.into_iter().try_for_each(|(_, site)| check_served(lab, site, since_s))
    }

    async fn audit(&self, lab: &Lab, since_s: f64) -> Result<()> {
        let (mut served, mut stalls_s) = (0, HOSTS.map(|_| 0.0));
        for (host, site) in SITES {
            let mut pages = lab.responses(site);
            pages.retain(|it| it.text.starts_with("200"));
            for Response { text, .. } in &pages {
                ensure!(*text == format!("200 {site}"), "a request for {site} got `{text}`");
            }
            served += pages.iter().filter(|it| it.at_s > since_s).count();
            stalls_s[host] = longest_stall_s(&pages, since_s).max(stalls_s[host]);
        }
        println!("  {served} correct pages; longest stalls of each host's sites: {stalls_s:.1?} s");
        Ok(())
    }
}

fn check_served(lab: &Lab, site: &str, since_s: f64) -> Result<()> {
    check_responses(lab, site, &[&format!("200 {site}")], since_s)
}

/// Checks that the last responses for a site came after `since_s`, and are among `expected`.
fn check_responses(lab: &Lab, site: &str, expected: &[&str], since_s: f64) -> Result<()> {
    let recent = lab.responses(site).into_iter().rev().take_while(|it| it.at_s > since_s);
    let last: Vec<_> = recent.take(STEADY_RESPONSES).map(|it| it.text).collect();
    let is_steady =
        last.len() == STEADY_RESPONSES && last.iter().all(|it| expected.contains(&&**it));
    ensure!(is_steady, "{site}: {last:?} instead of {expected:?}");
    Ok(())
}
