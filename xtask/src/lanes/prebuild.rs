//! Compiles for the lanes `clippy` and `api` in the background, while the tests of earlier lanes wait for timers.
//!
//! The compilers use only idle CPU time, so they don't delay a test. Their result is ignored: the lanes run as usual
//! afterwards, and find their build cached.

use std::{
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use crate::shell::{kill_process_tree, target_dir, xtask_path};

/// The target directory of these lanes. Cargo locks a directory during a build, so the tests can't share it.
pub(crate) fn checks_dir() -> PathBuf {
    target_dir().join("checks")
}

/// The background build, which is killed when this value is dropped.
pub(super) struct Prebuild(Child);

impl Prebuild {
    /// Returns `None` on a machine without `chrt`, where the lanes compile when they run.
    pub(super) fn start(lanes: &[&str]) -> Option<Self> {
        let mut build = Command::new("chrt");
        build.args(["--idle", "0"]).arg(xtask_path().ok()?).arg("test");
        build.args(lanes.iter().flat_map(|lane| ["--lane", lane]));
        build.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        build.spawn().ok().map(Self)
    }
}

impl Drop for Prebuild {
    fn drop(&mut self) {
        kill_process_tree(self.0.id());
        let _ = self.0.wait();
    }
}
