//! Loads the last valid copy of a configuration file with mistakes. The copy must never grant access, because the failed
//! edit may have been meant to withdraw it.

use std::path::Path;

use super::{Assignment, Profile, Resolved, Settings, SettingsError, Sources, file, find_group};

/// The settings that grant access, and that are closed by default. A label can select this host for published ports.
const CLOSED_BY_DEFAULT: [&str; 7] = [
    "host_access",
    "socket_group",
    "wireguard_open_ports",
    "labels",
    "public_services",
    "dns_gateways",
    "accept_differences",
];
/// The settings that restrict access. Their values in the copy stay unless the file has valid ones.
const OPEN_BY_DEFAULT: [&str; 3] = ["listen", "public_addresses", "wireguard_relay"];

/// The settings that decide about access.
pub(crate) fn access_settings() -> impl Iterator<Item = &'static str> {
    CLOSED_BY_DEFAULT.into_iter().chain(OPEN_BY_DEFAULT)
}

impl Sources {
    /// Like [`Self::resolve`], with `copy` in place of the file. Only the [`access_settings`] come from the file, if they
    /// are valid there.
    pub(crate) fn resolve_last_valid(&self, copy: &Path) -> Result<Resolved, SettingsError> {
        let mut problems = Vec::new();
        let (text, saved) = file::read(copy, &mut problems)?;
        let (granted, mut given): (Vec<_>, Vec<_>) =
            saved.into_iter().partition(|it| CLOSED_BY_DEFAULT.contains(&it.setting.name));
        // An unchanged group stays even if it is unknown, because a directory service may be late.
        let is_unchanged = |it: &Assignment| {
            granted.iter().any(|old| (&old.name, &old.text) == (&it.name, &it.text))
        };
        let edited = self.file().map_or_default(|path| file::salvage(path)).into_iter();
        let edited = edited.filter(|it| access_settings().any(|name| name == it.setting.name));
        given.extend(edited.filter(|it| is_unchanged(it) || is_valid(it)));
        self.merge((text, given), problems)
    }
}

fn is_valid(Assignment { setting, text, .. }: &Assignment) -> bool {
    let mut settings = Settings::of_profile(Profile::default());
    (setting.set)(&mut settings, text).is_ok()
        && settings.socket_group.is_none_or(|it| find_group(&it).is_ok())
}
