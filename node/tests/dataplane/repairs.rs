//! Repair of links, addresses and routes that other programs delete.

use std::{collections::BTreeSet, path::Path};

use crate::{
    daemon::{Daemon, addresses, cluster, until},
    doctor::faults,
    lab::{Lab, by_hand, links},
    outbound::Site,
    ping::answers,
    talk::ask,
};

/// Triggers a full reconciliation without waiting for the periodic one.
fn alarm(host: &Path) {
    by_hand(host, "nft add chain inet netnode stray");
}

#[test]
fn tunnel_health_probes_resume_after_deleted_overlay_links_are_recreated() {
    let Some(lab) =
        Lab::new("tunnel_health_probes_resume_after_deleted_overlay_links_are_recreated", 2)
    else {
        return;
    };
    let daemons = cluster(&lab, 2);
    let here = lab.namespace("a");
    daemons[0].attach_slowly("web", "a", &here);
    let to = addresses(&daemons[1].attach_slowly("web", "b", &lab.namespace("b")))[0];
    assert_eq!(faults(&daemons[0]), []);
    // Delete links behind netnode's back. netnode itself also recreates `vxlan0` when the host's address changes.
    for (host, link) in [(0, "vxlan0"), (1, "br0")] {
        by_hand(&daemons[host].namespaces()[0], &format!("ip link delete {link}"));
        alarm(&lab.hosts[host].namespace);
    }
    until("packets get through", || answers(&here, to, 56));
    until("the tests say so", || {
        let of = |daemon: &Daemon| by_hand(&daemon.namespaces()[0], "ss -0 -H -a");
        daemons.iter().map(of).all(|bound| bound.contains("br0") && bound.contains("vxlan0"))
            && faults(&daemons[0]).is_empty()
    });
}

/// The kinds and destinations of all routes over a link.
fn routes(at: &Path, link: &str) -> BTreeSet<String> {
    let all = by_hand(at, &format!("ip route show table all dev {link}"));
    let all = all.lines().filter(|line| !line.starts_with("anycast"));
    all.map(|line| line.split(" metric").next().unwrap().to_owned()).collect()
}

#[test]
fn externally_removed_addresses_and_routes_are_restored() {
    let Some(site) = Site::new("externally_removed_addresses_and_routes_are_restored", 1) else {
        return;
    };
    let (host, sandbox) = (site.host(0), site.sandbox("one"));
    let endpoint = site.daemons[0].publish("web", "one", &sandbox, &["8080:80"]).unwrap();
    site.daemons[0].until_ready(&endpoint);
    let bridge = links(host).into_iter().find(|link| link.starts_with("nn-br")).unwrap();
    for (at, link) in [(host, &*bridge), (&sandbox, "gw0")] {
        until("it has its link-local address", || {
            routes(at, link).iter().any(|route| route.starts_with("local fe80"))
        });
        let whole = routes(at, link);
        for harm in ["-4 route flush table all", "-6 route flush table all", "address flush"] {
            // Ignore errors: `ip` fails if netnode restores the entries before `ip` has verified the flush.
            let _ = netdb_tests::namespaces::by_hand(at, &format!("ip {harm} dev {link}"));
            if at != host {
                alarm(host);
            }
            until(&format!("{harm}: {whole:#?}"), || routes(at, link) == whole);
            by_hand(at, &format!("ip neighbour flush dev {link}"));
            for to in ["192.0.2.1:8080", "[2001:db8::1]:8080"] {
                until(to, || ask(site.outside(), to).is_some());
            }
        }
    }
}
