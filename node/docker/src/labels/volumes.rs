//! Finds the mounts in which a container probably keeps data. This module does no I/O.

use std::path::Path;

use netnode_api::compose::is_configuration_file;

use crate::engine::Mount;

/// Host paths that hold devices, sockets and settings. Mounting them doesn't count as storing data.
const SYSTEM_PATHS: [&str; 7] =
    ["/dev", "/etc", "/lib/modules", "/proc", "/run", "/sys", "/var/run"];

/// Whether a container can store data in this mount that other hosts don't see.
pub(crate) fn holds_data(mount: &Mount) -> bool {
    let (source, destination) = (Path::new(&mount.source), Path::new(&mount.destination));
    let is_configuration = || {
        destination.starts_with("/etc")
            || is_configuration_file(destination)
            || destination.extension().is_some_and(|end| end == "sock")
    };
    mount.is_writable
        && match mount.kind.as_str() {
            // Only volumes of the `local` driver count as host-local data, because other volume drivers usually provide
            // shared storage.
            "volume" => mount.driver == "local",
            "bind" => {
                !SYSTEM_PATHS.iter().any(|path| source.starts_with(path)) && !is_configuration()
            }
            _ => false,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_and_data_directories_count_as_host_local_data_but_config_mounts_do_not() {
        for (kind, source, destination, is_data) in [
            ("volume", "", "/var/lib/postgresql/data", true),
            ("volume", "", "/etc/pihole", true),
            ("bind", "/srv/shop/db", "/var/lib/mysql", true),
            ("bind", "/srv/shop/app.sqlite", "/app/app.sqlite", true),
            ("bind", "/srv/shop/Caddyfile", "/etc/caddy/Caddyfile", false),
            ("bind", "/srv/shop/traefik.yml", "/traefik.yml", false),
            ("bind", "/var/run/docker.sock", "/docker", false),
            ("tmpfs", "", "/tmp", false),
        ] {
            let [kind, source, destination, driver] =
                [kind, source, destination, "local"].map(String::from);
            let mount = Mount { kind, driver, source, destination, is_writable: true };
            assert_eq!(holds_data(&mount), is_data, "{mount:?}");
            assert!(!holds_data(&Mount { is_writable: false, ..mount }));
        }
    }
}
