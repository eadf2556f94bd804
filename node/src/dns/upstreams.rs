//! Who is asked for what is not ours: those that the settings name, or the host's own resolvers.

use std::{fs, net::IpAddr, path::Path, sync::Arc, time::Duration};

use netnode_dns::{Forwarder, resolv_conf};
use tokio::{task, time::sleep};

use super::{Settings, listed::Listed};

/// Where the host says which resolvers it uses (resolv.conf(5)).
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// How often that is read again: DHCP and network managers change it.
const PERIOD: Duration = Duration::from_secs(5);

/// A forwarder that asks them. It follows the host's resolvers from now on, and `listed` its search list.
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

/// What the host says of its resolvers; nothing if it says nothing.
pub(super) fn text_of_host() -> String {
    fs::read_to_string(RESOLV_CONF).unwrap_or_default()
}

/// The number of a link of this host.
fn scope(link: &str) -> Option<u32> {
    let index = Path::new("/sys/class/net").join(link).join("ifindex");
    fs::read_to_string(index).ok()?.trim().parse().ok()
}
