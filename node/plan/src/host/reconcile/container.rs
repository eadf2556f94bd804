//! Adapts the desired state of a link so that netnode doesn't undo sysctl changes made inside the container.
//!
//! netnode sets the sysctls of a link when it creates the link. From then on, the container may change them.

use alloc::borrow::Cow;

use crate::host::links::{Link, SeenLink, Setting};

/// Omits the sysctls that the container controls, and everything that needs IPv6 if the container has disabled it.
pub(super) fn adapt<'a>(link: &'a Link, there: &SeenLink) -> Cow<'a, Link> {
    let mut link = Cow::Borrowed(link);
    let exists = there.mark == Some(link.mark);
    // Keep enforcing a sysctl only if the container has not changed it. That is the case if it has the desired value,
    // or if it has the kernel's default and a container runtime has moved the link, because the move resets sysctls.
    let is_ours = |setting: &Setting, wanted: &u32| {
        let seen = there.settings.get(setting).copied();
        seen == Some(*wanted) || (link.handed_over && seen == setting.container_default())
    };
    if exists && !link.settings.iter().all(|(setting, wanted)| is_ours(setting, wanted)) {
        let kept = link.settings.iter().filter(|(setting, wanted)| is_ours(setting, wanted));
        let kept = kept.map(|(setting, wanted)| (*setting, *wanted)).collect();
        link.to_mut().settings = kept;
    }
    let disable_v6 = [&link.settings, &there.settings].map(|all| all.get(&Setting::DisableV6));
    let is_disabled = disable_v6.into_iter().flatten().next() == Some(&1);
    if is_disabled && link.addresses.iter().any(|net| net.addr().is_ipv6()) {
        let Link { addresses, routes, table_routes, .. } = link.to_mut();
        addresses.retain(|net| net.addr().is_ipv4());
        routes.retain(|route| route.to.addr().is_ipv4());
        table_routes.retain(|(_, route)| route.to.addr().is_ipv4());
    }
    link
}
