//! Compiles for the lanes `clippy` and `api` in the background, while the tests of earlier lanes wait for timers.
//!
//! The compilers use only idle CPU time, so they don't delay a test. Their result is ignored: the lanes run as usual
//! afterwards, and reuse whatever has been compiled.

use std::{
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::shell::{kill_process_tree, target_dir, xtask_path};

/// The time limit of the lanes `clippy` and `api`. It also applies in the background, where a compiler can wait for idle
/// CPU time until the last test has ended.
pub(super) const LANE_LIMIT: Duration = Duration::from_hours(1);

/// The Cargo target directory of the `clippy` and `api` lanes. It is separate from that of the tests, because Cargo
/// locks a target directory during a build.
pub(crate) fn checks_dir() -> PathBuf {
    target_dir().join("checks")
}

/// The background build, which is killed when this value is dropped.
pub(super) struct Prebuild(Child);

impl Prebuild {
    /// Starts compiling for `lanes` in the background, at idle priority. Returns `None` if `chrt` is missing; each lane
    /// then compiles when its turn comes.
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
