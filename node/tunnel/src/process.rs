//! Separates this process from the daemon that started it, and drops the privileges that a tunnel doesn't need.

use std::{
    env,
    fs::{self, File},
    io,
    os::{
        fd::{AsFd, RawFd},
        unix::net::UnixStream,
    },
};

use nix::{
    errno::Errno,
    sys::{
        prctl,
        signal::{SigSet, Signal},
    },
    unistd,
};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

/// Releases everything that the process has inherited, and returns its standard input, which is a connection to the
/// daemon. Call it before opening any file.
pub(crate) fn isolate() -> io::Result<UnixStream> {
    close_inherited_descriptors()?;
    let parent = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    unistd::dup2_stdin(File::open("/dev/null")?)?;
    env::set_current_dir("/")?;
    // This fails only in the leader of a process group, which is separate already.
    let _ = unistd::setsid();
    // `pkill -HUP netnode`, which reloads the daemon, also matches this program's name.
    SigSet::from(Signal::SIGHUP).thread_set_mask()?;
    // Buffer sizes and ports below 1024 need these two capabilities whenever the port changes.
    let needed = CapabilitySet::NET_ADMIN | CapabilitySet::NET_BIND_SERVICE;
    let kept = capabilities(None)?.permitted & needed;
    let inheritable = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: kept, permitted: kept, inheritable })?;
    prctl::set_no_new_privs()?;
    prctl::set_dumpable(false)?;
    Ok(parent)
}

/// Fails with `EPERM` unless the process may configure links.
pub(crate) fn require_net_admin() -> io::Result<()> {
    let is_permitted = capabilities(None)?.effective.contains(CapabilitySet::NET_ADMIN);
    if is_permitted { Ok(()) } else { Err(Errno::EPERM.into()) }
}

/// The sockets that systemd passes to the daemon are not closed on `exec`, and would keep their ports in use.
fn close_inherited_descriptors() -> io::Result<()> {
    let entries = fs::read_dir("/proc/self/fd")?.flatten();
    let open: Vec<RawFd> =
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for descriptor in open.into_iter().filter(|descriptor| *descriptor > 2) {
        // The list includes the directory's own descriptor, which is closed by now.
        let _ = unistd::close(descriptor);
    }
    Ok(())
}
