//! Enables IP forwarding on the host's uplinks once one of our networks has egress. The kernel checks the
//! setting of the ingress link, and replies arrive on an uplink.
//!
//! Only links with routes are changed. Forwarding is never disabled again, because another program may have
//! come to rely on it.

use std::{collections::BTreeSet, fs, io};

use netnode_plan::{
    host::links::Setting,
    records::{Family, LinkName},
};

use super::{nets, read, settings, socket::Socket};

const IPV6_CONF_DIR: &str = "/proc/sys/net/ipv6/conf";

/// Enables forwarding in the calling thread's namespace, and returns the links that were changed.
pub(super) fn forward(families: &BTreeSet<Family>) -> io::Result<BTreeSet<LinkName>> {
    let mut socket = Socket::route()?;
    let mut changed = BTreeSet::new();
    for family in families {
        for index in read::uplinks(&mut socket, *family)? {
            let Some(link) = nets::unmanaged_link(&mut socket, index) else { continue };
            let Some(name) = read::name(&link).filter(|name| name.as_str() != "lo") else {
                continue;
            };
            let forwards =
                settings::link_sysctls(&link.attributes).get(&Setting::Forwarding) == Some(&1);
            let done = match family {
                Family::V4 if forwards => false,
                Family::V4 => enable_sysctl(&format!("/proc/sys/net/ipv4/conf/{name}/forwarding"))?,
                Family::V6 => enable_v6_forwarding(&name)?,
            };
            changed.extend(done.then_some(name));
        }
    }
    Ok(changed)
}

/// Enables IPv6 forwarding between netnode's own links, by enabling it for all links. Does nothing since Linux 6.17,
/// where each link has its own setting.
pub(super) fn forward_v6_internally() -> io::Result<()> {
    let all = format!("{IPV6_CONF_DIR}/all/forwarding");
    if read_number(&all) == Some(0)
        && read_number(&format!("{IPV6_CONF_DIR}/lo/force_forwarding")).is_none()
    {
        keep_accepting_ra()?;
        enable_sysctl(&all)?;
    }
    Ok(())
}

/// Enables IPv6 forwarding on one link (`force_forwarding`), or on all links before Linux 6.17. Returns
/// whether it was disabled before.
fn enable_v6_forwarding(name: &LinkName) -> io::Result<bool> {
    let all = format!("{IPV6_CONF_DIR}/all/forwarding");
    if read_number(&all) == Some(1) {
        return Ok(false);
    }
    let per_link = format!("{IPV6_CONF_DIR}/{name}/force_forwarding");
    if read_number(&per_link).is_some() {
        return enable_sysctl(&per_link);
    }
    keep_accepting_ra()?;
    enable_sysctl(&all)
}

/// Raises `accept_ra` from 1 to 2 on all links. Otherwise, a forwarding host would ignore router
/// advertisements and lose its routes.
fn keep_accepting_ra() -> io::Result<()> {
    for entry in fs::read_dir(IPV6_CONF_DIR)? {
        let learns = entry?.path().join("accept_ra");
        if learns.to_str().and_then(read_number) == Some(1) {
            fs::write(learns, "2")?;
        }
    }
    Ok(())
}

/// Enables a sysctl if it exists, and returns whether it was disabled before.
pub(super) fn enable_sysctl(path: &str) -> io::Result<bool> {
    match read_number(path) {
        Some(0) => fs::write(path, "1").map(|()| true),
        _ => Ok(false),
    }
}

pub(super) fn read_number(path: &str) -> Option<u32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}
