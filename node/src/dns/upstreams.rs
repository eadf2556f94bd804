//! Configures the forwarder's upstream resolvers from `dns_resolvers`, or else from the host's `resolv.conf`.

use std::{fs, io::ErrorKind, net::IpAddr, path::Path, sync::Arc, time::Duration};

use futures_util::FutureExt;
use netnode_api::doctor::Cause;
use netnode_dns::{Forwarder, resolv_conf};

use super::{Settings, store::NameStore};
use crate::runtime::{fallbacks::Fallback, tasks};

const READ: Fallback = Fallback::note(
    Cause::Container,
    "read /etc/resolv.conf",
    "containers can resolve external names only if you set `dns_resolvers`",
);

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Interval at which `resolv.conf` is reread, because DHCP clients and network managers rewrite it.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// Creates the forwarder, and spawns a task that keeps its upstreams and the search list in sync with
/// `resolv.conf`.
pub(super) fn forwarder(settings: &Settings, store: &Arc<NameStore>) -> Forwarder {
    let upstreams = settings.upstreams.clone();
    let forwarder =
        Forwarder::new(netnode_dns::Settings { upstreams, ..netnode_dns::Settings::default() });
    reload(settings, store, &forwarder);
    let handles = (settings.clone(), Arc::clone(store), forwarder.clone());
    tasks::periodic("the resolv.conf monitor", RELOAD_INTERVAL, handles, |handles| {
        let (settings, store, forwarder) = handles.clone();
        Box::pin(tasks::blocking(move || reload(&settings, &store, &forwarder)).map(Some))
    });
    forwarder
}

/// Applies the host's `resolv.conf`. Blocks the thread.
pub(super) fn reload(settings: &Settings, store: &NameStore, forwarder: &Forwarder) {
    let text = read_host_resolv_conf();
    store.set_search_domains(resolv_conf::search_domains(&text));
    let is_ours = |address: IpAddr| settings.listen.is_some_and(|ours| ours.ip() == address);
    let servers = resolv_conf::upstreams(&text, is_ours, interface_index);
    store.set_name_servers(servers.clone());
    if settings.upstreams.is_empty() {
        forwarder.set_upstreams(servers);
    }
}

/// Reads the host's `resolv.conf`. An unreadable file counts as empty.
pub(super) fn read_host_resolv_conf() -> String {
    match fs::read(RESOLV_CONF) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        // Decode lossily, because glibc accepts comments in `resolv.conf` that are not valid UTF-8.
        read => String::from_utf8_lossy(&READ.check(read).unwrap_or_default()).into_owned(),
    }
}

/// The index of a host interface, which is the scope ID of its link-local addresses.
fn interface_index(link: &str) -> Option<u32> {
    let index = Path::new("/sys/class/net").join(link).join("ifindex");
    fs::read_to_string(index).ok()?.trim().parse().ok()
}
