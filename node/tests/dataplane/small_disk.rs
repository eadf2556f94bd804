//! A daemon's state directory on a disk that a test can fill.

use std::{
    fs::{self, File},
    io::Write,
    path::PathBuf,
};

use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::{daemon::Daemon, lab::Lab};

/// The disk is unmounted when this value is dropped.
pub(crate) struct SmallDisk {
    path: PathBuf,
    filler: File,
}

impl SmallDisk {
    /// Starts a new cluster on the lab's first host, with a disk of this many MiB.
    pub(crate) fn start_daemon(lab: &Lab, mebibytes: u8) -> (Daemon, Self) {
        let mut daemon = Daemon::anywhere(&lab.hosts[0].namespace, "n0");
        let (path, options) =
            (daemon.state_dir().to_owned(), format!("size={mebibytes}m,mode=700"));
        fs::create_dir(&path).unwrap();
        mount(Some("small"), &path, Some("tmpfs"), MsFlags::empty(), Some(&*options)).unwrap();
        daemon.once(&["init"]);
        daemon.start();
        let filler = File::create(path.join("filler")).unwrap();
        (daemon, Self { path, filler })
    }

    /// Uses up the free space.
    pub(crate) fn fill(&self) {
        while (&self.filler).write_all(&[1; 4096]).is_ok() {}
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = umount2(&self.path, MntFlags::MNT_DETACH);
    }
}
