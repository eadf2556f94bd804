//! The pods of `node/package/netnode.yaml` on a host that belongs to a cluster, without an API server.

use std::{
    fs,
    io::Read,
    net::UdpSocket,
    os::unix::{fs::PermissionsExt, net::UnixListener},
    process::{Child, Command},
    time::Duration,
};

use netdb_tests::{dns::question, image};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;

use crate::{
    daemon::{Daemon, cluster, until},
    lab::{Lab, in_shell, inside},
};

const MANIFEST: &str = include_str!("../../package/netnode.yaml");
const CONFIG: &str = "etc/cni/net.d/05-netnode.conflist";
const PLUGIN: &str = "opt/cni/bin/netnode-cni";

/// A container's files and init process. All other processes of the container exit with that process.
struct Container {
    init: Child,
    root: TempDir,
}

impl Container {
    /// Runs the manifest's command, with this daemon's flags and state directory.
    fn start(daemon: &Daemon, lab: &Lab, flags: &[&str], configs: &[(&str, &str)]) -> Self {
        let root = tempfile::tempdir().unwrap();
        for directory in ["tmp", "etc/cni/net.d", "opt/cni/bin", "usr/lib/cni"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        fs::write(root.path().join("usr/lib/cni/netnode-cni"), "plugin").unwrap();
        for (name, content) in configs {
            fs::write(root.path().join(CONFIG).with_file_name(name), content).unwrap();
        }
        let netnode = daemon.command(&["kubernetes", "--node-name", "a"]);
        let mut init = Command::new("unshare");
        // A separate IPC namespace identifies the container's processes, as a control group does for a real container.
        init.arg("--ipc").arg(netnode.get_program()).args(netnode.get_args());
        init.args(flags).arg("--root").arg(root.path());
        Self { init: inside(&lab.hosts[0].namespace, || init.spawn().unwrap()), root }
    }

    /// Runs the readiness probe.
    fn probe(&self, daemon: &Daemon) -> Result<(), String> {
        let mut probe = daemon.command(&["kubernetes", "--node-name", "a", "--check", "--root"]);
        let output = probe.arg(self.root.path()).output().unwrap();
        if output.status.success() {
            Ok(())
        } else {
            Err(String::from_utf8(output.stderr).unwrap())
        }
    }

    /// Stops the container as containerd does.
    fn stop(&mut self, signal: Signal) {
        let Ok(None) = self.init.try_wait() else { return };
        let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/ipc")).ok();
        let pid = |process: &str| Pid::from_raw(process.parse().unwrap());
        let first = self.init.id().to_string();
        let own = namespace(&first).filter(|own| Some(own) != namespace("self").as_ref());
        // Keep the IPC namespace open, so that its inode number is not reused while its processes are looked up.
        let _held = fs::File::open(format!("/proc/{first}/ns/ipc"));
        kill(pid(&first), signal).unwrap();
        self.init.wait().unwrap();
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
fn dns_queries_are_answered_throughout_a_rolling_update() {
    let Some(lab) = Lab::new("dns_queries_are_answered_throughout_a_rolling_update", 1) else {
        return;
    };
    assert!(MANIFEST.contains("maxSurge: 1, maxUnavailable: 0"), "the new pod has to start first");
    let (mut daemon, pod) = (cluster(&lab, 1).remove(0), lab.namespace("pod"));
    daemon.attach("web", "pod", &pod);
    daemon.kill();
    // Give the state directory the mode with which the kubelet would create it.
    fs::set_permissions(daemon.state(""), fs::Permissions::from_mode(0o755)).unwrap();
    let mut old = Container::start(&daemon, &lab, &[], &[("10-flannel.conflist", "flannel")]);
    let is_answered = || {
        let socket = inside(&pod, || UdpSocket::bind("127.0.0.1:0").unwrap());
        socket.connect("127.0.0.11:53").unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        socket.send(&question(1, "pod")).unwrap();
        let mut answer = [0; 512];
        // Bytes 6 and 7 of a DNS response hold the number of answer records (RFC 1035, 4.1.1).
        socket.recv(&mut answer).is_ok() && answer[6..8] != [0, 0]
    };
    until("the old pod is ready", || old.probe(&daemon).is_ok());
    assert!(old.root.path().join(CONFIG).exists());
    assert_eq!(
        old.root.path().join(PLUGIN).metadata().unwrap().permissions().mode() & 0o777,
        0o755
    );
    until("the old pod answers", is_answered);
    let new = Container::start(&daemon, &lab, &[], &[]);
    until("the new pod is ready", || {
        assert!(is_answered());
        new.probe(&daemon).is_ok()
    });
    old.stop(Signal::SIGTERM);
    assert!(is_answered());
}

#[test]
fn the_old_daemonset_pod_runs_the_daemon_again_after_a_failed_rolling_update() {
    let Some(lab) =
        Lab::new("the_old_daemonset_pod_runs_the_daemon_again_after_a_failed_rolling_update", 1)
    else {
        return;
    };
    let mut daemon = cluster(&lab, 1).remove(0);
    daemon.kill();
    let old = Container::start(&daemon, &lab, &[], &[]);
    until("the old pod is ready", || old.probe(&daemon).is_ok());
    let mut new = Container::start(&daemon, &lab, &["--pod-subnets", "10.245.0.0/16"], &[]);
    until("the new pod reports the subnet", || {
        new.probe(&daemon).unwrap_err().contains("not 10.245.0.0/16")
    });
    until("the old pod stands by", || old.probe(&daemon).is_ok());
    let generation = || daemon.ask(daemon.client.status()).ok().map(|status| status.generation);
    let failed = generation();
    new.stop(Signal::SIGTERM);
    until("the old pod runs the daemon", || generation() > failed);
}

#[test]
fn the_liveness_probe_fails_only_if_the_daemon_hangs() {
    let Some(lab) = Lab::new("the_liveness_probe_fails_only_if_the_daemon_hangs", 1) else {
        return;
    };
    let mut daemon = cluster(&lab, 1).remove(0);
    let probe = |daemon: &Daemon| {
        daemon.command(&["kubernetes", "--node-name", "a", "--check-daemon"]).spawn().unwrap()
    };
    assert!(probe(&daemon).wait().unwrap().success());
    daemon.kill();
    assert!(probe(&daemon).wait().unwrap().success());
    fs::remove_file(daemon.socket()).unwrap();
    let listener = UnixListener::bind(daemon.socket()).unwrap();
    let mut waiting = probe(&daemon);
    let (mut connection, _) = listener.accept().unwrap();
    assert!(connection.read(&mut [0; 64]).unwrap() > 0 && waiting.try_wait().unwrap().is_none());
    drop(connection);
    assert!(!waiting.wait().unwrap().success());
}

#[test]
fn a_handwritten_cni_configuration_stays_in_effect_until_it_is_removed() {
    let Some(lab) =
        Lab::new("a_handwritten_cni_configuration_stays_in_effect_until_it_is_removed", 1)
    else {
        return;
    };
    let mut daemon = cluster(&lab, 1).remove(0);
    daemon.kill();
    let manual = ("10-netnode.conflist", r#"{ "plugins": [{ "type": "netnode-cni" }] }"#);
    let pod = Container::start(&daemon, &lab, &[], &[manual]);
    until("the pod is ready", || pod.probe(&daemon).is_ok());
    let config = pod.root.path().join(CONFIG);
    assert!(pod.root.path().join(PLUGIN).exists() && !config.exists());
    fs::remove_file(config.with_file_name(manual.0)).unwrap();
    until("the configuration is installed", || config.exists());
}

#[test]
fn a_pod_subnet_conflict_error_names_the_kubernetes_manifest_variable_to_change() {
    let Some(lab) =
        Lab::new("a_pod_subnet_conflict_error_names_the_kubernetes_manifest_variable_to_change", 1)
    else {
        return;
    };
    let mut daemon = cluster(&lab, 1).remove(0);
    daemon.kill();
    in_shell(
        &lab.hosts[0].namespace,
        "ip link add cni0 up type bridge && ip addr add 10.244.0.1/24 dev cni0",
    );
    let pod = Container::start(&daemon, &lab, &[], &[]);
    until("the pod reports the conflict", || {
        let error = pod.probe(&daemon).unwrap_err();
        assert!(!error.contains("--subnet"), "{error}");
        error.contains("ip link delete cni0") && error.contains("POD_SUBNETS")
    });
}

#[test]
fn the_kubernetes_manifest_uses_the_image_tag_of_the_current_version() {
    assert!(MANIFEST.contains(&format!("image: {}\n", image::NAME)));
}

#[test]
fn the_image_has_the_licences_of_bundled_programs() {
    let Some(lab) = Lab::new("the_image_has_the_licences_of_bundled_programs", 1) else { return };
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for name in ["netnode", "netdbctl", "netnode-cni"] {
        fs::copy("/bin/true", root.join(name)).unwrap();
    }
    image::build(root, &root.join("image.tar")).unwrap();
    let unpack = "tar xf image.tar && tar xf $(ls -S blobs/sha256/* | head -1)";
    in_shell(&lab.hosts[0].namespace, &format!("cd {} && {unpack}", root.display()));
    for notice in ["doc/curl/copyright", "doc/libc6/copyright", "common-licenses/LGPL-2.1"] {
        assert!(root.join("usr/share").join(notice).is_file(), "{notice}");
    }
    in_shell(
        &lab.hosts[0].namespace,
        &format!("ls {}/usr/share/doc/netnode/crates/tokio-1*/LICENSE", root.display()),
    );
    let sources = fs::read_to_string(root.join("usr/share/doc/netnode/source-packages")).unwrap();
    assert!(sources.contains("\nglibc=2."), "{sources}");
}
