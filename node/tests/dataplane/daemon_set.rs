//! The command of the `DaemonSet` in docs/guides/kubernetes.md, through an update as Kubernetes makes it.

use std::{
    fs,
    net::UdpSocket,
    os::unix::fs::PermissionsExt,
    path::Path,
    process::{Child, Command},
    time::Duration,
};

use netdb_tests::dns::question;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{
    daemon::{Daemon, cluster, until},
    lab::{Lab, inside},
};

const PAGE: &str = include_str!("../../../docs/guides/kubernetes.md");

/// The init process of a container. All other processes of the container exit with it.
struct Container(Child);

impl Container {
    /// Runs the page's command, with this daemon's flags and state directory.
    fn start(daemon: &Daemon, host: &Path) -> Self {
        let (_, script) = PAGE.split_once(" - |\n").unwrap();
        let (script, _) = script.split_once("envFrom:").unwrap();
        let script = script.replace("/var/lib/netnode/", &daemon.state("").display().to_string());
        let netnode = daemon.command(&[]);
        let mut shell = Command::new("unshare");
        // The namespace marks its processes, as the control group of a container does.
        shell.args(["--ipc", "sh", "-c", &script.replace("netnode 9>", r#""$@" 9>"#), "sh"]);
        shell.arg(netnode.get_program()).args(netnode.get_args()).env("TOKEN", "");
        Self(inside(host, || shell.spawn().unwrap()))
    }

    /// Stops it as containerd does.
    fn stop(&mut self, signal: Signal) {
        let Ok(None) = self.0.try_wait() else { return };
        let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/ipc")).ok();
        let pid = |process: &str| Pid::from_raw(process.parse().unwrap());
        let first = self.0.id().to_string();
        let own = namespace(&first).filter(|own| Some(own) != namespace("self").as_ref());
        // Held open, so that no other namespace gets its number.
        let _held = fs::File::open(format!("/proc/{first}/ns/ipc"));
        kill(pid(&first), signal).unwrap();
        self.0.wait().unwrap();
        let all =
            fs::read_dir("/proc").unwrap().filter_map(|it| it.ok()?.file_name().into_string().ok());
        for process in all.filter(|process| own.is_some() && namespace(process) == own) {
            // The process may have exited already.
            let _ = kill(pid(&process), Signal::SIGKILL);
        }
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.stop(Signal::SIGKILL);
    }
}

#[test]
fn questions_wait_during_an_update() {
    let Some(lab) = Lab::new("questions_wait_during_an_update", 1) else { return };
    assert!(PAGE.contains("maxSurge: 1, maxUnavailable: 0"), "the new pod has to start first");
    let (mut daemon, pod) = (cluster(&lab, 1).remove(0), lab.namespace("pod"));
    daemon.attach("web", "pod", &pod);
    daemon.kill();
    // The kubelet creates the directory with this mode.
    fs::set_permissions(daemon.state(""), fs::Permissions::from_mode(0o755)).unwrap();
    let mut old = Container::start(&daemon, &lab.hosts[0].namespace);
    let is_answered = || {
        let socket = inside(&pod, || UdpSocket::bind("127.0.0.1:0").unwrap());
        socket.connect("127.0.0.11:53").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        socket.send(&question(1, "pod")).unwrap();
        let mut answer = [0; 512];
        // The number of answer records (RFC 1035, 4.1.1).
        socket.recv(&mut answer).is_ok() && answer[6..8] != [0, 0]
    };
    until("the old one answers", is_answered);
    let _new = Container::start(&daemon, &lab.hosts[0].namespace);
    std::thread::scope(|scope| {
        let stopping = scope.spawn(|| old.stop(Signal::SIGTERM));
        until("the old container has ended", || {
            assert!(is_answered());
            stopping.is_finished()
        });
    });
    assert!(is_answered());
}
