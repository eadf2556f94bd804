//! Finds the `netnode-tunnel` processes that a test's daemons have started.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use nix::unistd::Pid;

/// The tunnels in the mount namespace of the calling thread, which belongs to one test.
pub fn of_test() -> Vec<Pid> {
    sharing("mnt", Path::new("/proc/thread-self/ns/mnt"))
}

/// The tunnel of the host with this network namespace.
pub fn of_host(namespace: &Path) -> Option<Pid> {
    sharing("net", namespace).pop()
}

/// Whether a tunnel is running, as opposed to waiting for packets, stopped or gone.
pub fn is_busy(tunnel: Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{tunnel}/stat")).unwrap_or_default();
    stat.contains(") R") || stat.contains(") D")
}

fn sharing(kind: &str, namespace: &Path) -> Vec<Pid> {
    let inode = |path: &Path| fs::metadata(path).ok().map(|it| it.ino());
    let wanted = inode(namespace);
    let is_tunnel = |folder: &PathBuf| {
        fs::read(folder.join("comm")).is_ok_and(|name| name == b"netnode-tunnel\n")
            && inode(&folder.join("ns").join(kind)).is_some_and(|it| Some(it) == wanted)
    };
    let all = fs::read_dir("/proc").into_iter().flatten().flatten().map(|it| it.path());
    let pid = |folder: PathBuf| folder.file_name()?.to_str()?.parse().ok().map(Pid::from_raw);
    all.filter(is_tunnel).filter_map(pid).collect()
}
