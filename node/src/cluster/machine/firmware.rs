//! Reads this machine's ID from the firmware.
//!
//! It must never use a MAC address, which changes with a network card, or `/etc/machine-id`, which a clone keeps.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use super::id::MachineId;

/// Names a directory that replaces `/` for all paths in this file, so that a test host can present an ID.
const ROOT_VARIABLE: &str = "NETDB_TEST_MACHINE";
const UUID: &str = "sys/class/dmi/id/product_uuid";
const SERIAL: &str = "sys/firmware/devicetree/base/serial-number";
/// Docker, Podman and systemd create these files in a container.
const CONTAINER_FILES: [&str; 3] = [".dockerenv", "run/.containerenv", "run/systemd/container"];
/// LXC and systemd-nspawn set the first variable for process 1, and Kubernetes sets the second for all of a pod.
const CONTAINER_VARIABLES: [(&str, &str); 2] =
    [("proc/1/environ", "container="), ("proc/self/environ", "KUBERNETES_SERVICE_HOST=")];

/// Returns `None` if there is no usable ID. A container has none, because it sees the ID of whichever machine runs it.
pub(super) fn read() -> Option<MachineId> {
    read_below(&env::var_os(ROOT_VARIABLE).map_or_else(|| "/".into(), PathBuf::from))
}

fn read_below(root: &Path) -> Option<MachineId> {
    if is_container(root) {
        return None;
    }
    let text = |path| fs::read_to_string(root.join(path)).ok();
    let uuid = text(UUID).and_then(|it| MachineId::uuid(&it));
    uuid.or_else(|| MachineId::serial(&text(SERIAL)?))
}

fn is_container(root: &Path) -> bool {
    let is_set = |(path, prefix): &(&str, &str)| {
        let all = fs::read(root.join(path)).unwrap_or_default();
        all.split(|byte| *byte == 0).any(|it| it.starts_with(prefix.as_bytes()))
    };
    CONTAINER_FILES.iter().any(|it| root.join(it).exists())
        || CONTAINER_VARIABLES.iter().any(is_set)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: (&str, &str) = (UUID, "4c4c4544-0042-3510-8052-b4c04f4d3732\n");

    fn read_with(files: &[(&str, &str)]) -> Option<MachineId> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        read_below(root.path())
    }

    #[test]
    fn the_serial_number_is_used_only_without_a_usable_uuid() {
        let serial = (SERIAL, "10000000a3b2c1d0\0");
        assert!(matches!(read_with(&[VALID, serial]), Some(MachineId::Uuid(_))));
        assert!(matches!(read_with(&[(UUID, "Not Settable"), serial]), Some(MachineId::Serial(_))));
        assert_eq!(read_with(&[]), None);
    }

    #[test]
    fn a_container_has_no_id() {
        for sign in [
            (".dockerenv", ""),
            ("run/systemd/container", "lxc\n"),
            ("proc/1/environ", "TERM=linux\0container=lxc\0"),
            ("proc/self/environ", "KUBERNETES_SERVICE_HOST=10.96.0.1\0"),
        ] {
            assert_eq!(read_with(&[VALID, sign]), None, "{sign:?}");
        }
        assert!(read_with(&[VALID, ("proc/1/environ", "no_container=1\0")]).is_some());
    }
}
