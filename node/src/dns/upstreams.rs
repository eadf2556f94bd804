//! Configures the forwarder's upstream resolvers from `dns_resolvers`, or else from the host's `resolv.conf`.

use std::{fs, net::IpAddr, path::Path, sync::Arc, time::Duration};

use netnode_dns::{Forwarder, resolv_conf};
use tokio::{task, time::sleep};

use super::{Settings, listed::Listed};

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Interval at which `resolv.conf` is reread, because DHCP clients and network managers rewrite it.
const PERIOD: Duration = Duration::from_secs(5);

/// Creates the forwarder, and spawns a task that keeps its upstreams and the search list in sync with
/// `resolv.conf`.
pub(super) fn forwarder(settings: &Settings, listed: &Arc<Listed>) -> Forwarder {
    let (upstreams, ours) = (settings.upstreams.clone(), settings.listen);
    let follows = upstreams.is_empty();
    let forwarder =
        Forwarder::new(netnode_dns::Settings { upstreams, ..netnode_dns::Settings::default() });
    let (following, listed) = (forwarder.clone(), Arc::clone(listed));
    let read = move || {
        let text = text_of_host();
        listed.set_searched(resolv_conf::search_domains(&text));
        if follows {
            let is_ours = |address: IpAddr| ours.is_some_and(|ours| ours.ip() == address);
            following.set_upstreams(resolv_conf::upstreams(&text, is_ours, scope));
        }
    };
    read();
    tokio::spawn(async move {
        loop {
            sleep(PERIOD).await;
            // An error means that the node is stopping.
            let _ = task::spawn_blocking(read.clone()).await;
        }
    });
    forwarder
}

/// Reads the host's `resolv.conf`. An unreadable file counts as empty.
pub(super) fn text_of_host() -> String {
    fs::read_to_string(RESOLV_CONF).unwrap_or_default()
}

/// The index of a host interface, which is the scope ID of its link-local addresses.
fn scope(link: &str) -> Option<u32> {
    let index = Path::new("/sys/class/net").join(link).join("ifindex");
    fs::read_to_string(index).ok()?.trim().parse().ok()
}
