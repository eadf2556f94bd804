//! The pods of `node/package/netnode.yaml` on a host that belongs to a cluster. The API server is absent or imitated.

use std::{
    env, fs,
    io::{Read, Write},
    net::UdpSocket,
    os::unix::{fs::PermissionsExt, net::UnixListener},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use data_encoding::BASE64;
use netdb_tests::{dns::question, image};
use netnode_api::start_failure::network_fault_file;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    daemon::{Daemon, cluster, until},
    doctor::{doctor, netdbctl},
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
        Self::start_with(daemon, lab, flags, configs, None)
    }

    fn start_with(
        daemon: &Daemon,
        lab: &Lab,
        flags: &[&str],
        configs: &[(&str, &str)],
        api: Option<&ApiServer>,
    ) -> Self {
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
        if let Some(api) = api {
            api.connect(&mut init, root.path());
        }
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

/// Imitates the API server with a script that replaces `curl`. A read returns the file that is named after the last
/// part of the URL, and a write is only logged.
struct ApiServer(TempDir);

impl ApiServer {
    const CURL: &str = r#"#!/bin/sh
        cd "${0%/*}"; request=$(cat)
        case $request in
            *data-raw*) printf '%s\n' "$request" >>writes;;
            *) cat "$(echo "$request" | sed -n '1s/.*[/&]\(.*\)"/\1/p')" || exit;;
        esac
        printf 200"#;

    fn new() -> Self {
        let api = Self(tempfile::tempdir().unwrap());
        let curl = api.0.path().join("curl");
        fs::write(&curl, Self::CURL).unwrap();
        fs::set_permissions(curl, fs::Permissions::from_mode(0o755)).unwrap();
        for name in ["kube-system", "a", "b", "limit=1"] {
            api.set(name, &json!({ "metadata": { "uid": name } }));
        }
        api.set_members(&[]);
        api
    }

    fn connect(&self, init: &mut Command, root: &Path) {
        let account = root.join("etc/netnode/account");
        fs::create_dir_all(&account).unwrap();
        for name in ["ca.crt", "token", "namespace"] {
            fs::write(account.join(name), name).unwrap();
        }
        init.env("PATH", format!("{}:{}", self.0.path().display(), env::var("PATH").unwrap()));
        init.env("KUBERNETES_SERVICE_HOST", "127.0.0.1").env("KUBERNETES_SERVICE_PORT", "1");
    }

    fn set(&self, name: &str, object: &Value) {
        let new = self.0.path().join("new");
        fs::write(&new, object.to_string()).unwrap();
        fs::rename(new, self.0.path().join(name)).unwrap();
    }

    /// Lists these nodes in the Secret, each with its cluster.
    fn set_members(&self, members: &[(&str, &str)]) {
        let entries = members.iter().map(|(node, cluster)| {
            let entry = json!({ "state": "member", "cluster": cluster, "host": node, "address": "", "token": "" });
            (*node, BASE64.encode(entry.to_string().as_bytes()))
        });
        let data: Value = entries.collect();
        self.set("netnode-hosts", &json!({ "metadata": { "resourceVersion": "1" }, "data": data }));
    }

    /// Waits for a write that contains `text`.
    fn until_written(&self, text: &str) {
        until(text, || self.writes().contains(text));
    }

    fn writes(&self) -> String {
        fs::read_to_string(self.0.path().join("writes")).unwrap_or_default()
    }

    fn clear_writes(&self) {
        fs::write(self.0.path().join("writes"), "").unwrap();
    }
}

/// Calls the CNI plugin as soon as the daemon responds, as the kubelet does after a reboot.
fn add_pod(daemon: &Daemon, sandbox: &Path) -> Result<(), String> {
    until("the daemon responds", || daemon.ask(daemon.client.network("pods")).is_ok());
    let mut plugin =
        Command::new(Path::new(env!("CARGO_BIN_EXE_netnode")).with_file_name("netnode-cni"));
    plugin.envs([("CNI_COMMAND", "ADD"), ("CNI_CONTAINERID", "pod"), ("CNI_IFNAME", "eth0")]);
    plugin.env("CNI_NETNS", sandbox).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut plugin = plugin.spawn().unwrap();
    let config = json!({ "cniVersion": "1.0.0", "name": "pods", "type": "netnode-cni", "socket": daemon.socket() });
    write!(plugin.stdin.take().unwrap(), "{config}").unwrap();
    let output = plugin.wait_with_output().unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stdout).unwrap()) }
}

#[test]
fn a_node_in_a_former_cluster_refuses_pods_until_it_leaves_that_cluster() {
    const FAULT: &str = "node a belongs to a different netnode cluster than node b";
    let test = "a_node_in_a_former_cluster_refuses_pods_until_it_leaves_that_cluster";
    let Some(lab) = Lab::new(test, 1) else { return };
    let (mut daemon, sandbox) = (cluster(&lab, 1).remove(0), lab.namespace("pod"));
    let (api, former) = (ApiServer::new(), daemon.ask(daemon.client.status()).unwrap().cluster);
    daemon.kill();
    api.set_members(&[("a", &former)]);
    let mut pod = Container::start_with(&daemon, &lab, &[], &[], Some(&api));
    api.until_written("secrets/netnode-authority");
    until("the pod is ready", || pod.probe(&daemon).is_ok());
    // Node b has a label, but the first page of the list is empty.
    api.set("limit=1", &json!({ "metadata": { "continue": "next" } }));
    api.set("continue=next", &json!({ "items": [{ "metadata": { "name": "b" } }] }));
    // The fault must also last while the Secret is empty.
    for members in [&[("b", "new")][..], &[]] {
        pod.stop(Signal::SIGTERM);
        api.clear_writes();
        api.set_members(members);
        pod = Container::start_with(&daemon, &lab, &[], &[], Some(&api));
        assert!(add_pod(&daemon, &sandbox).unwrap_err().contains(FAULT));
        api.until_written(FAULT);
        assert!(
            fs::read_to_string(network_fault_file(daemon.client.socket())).unwrap().contains(FAULT)
        );
        assert!(doctor(&daemon).findings.iter().any(|it| it.is_fault && it.what.contains(FAULT)));
        assert_eq!(daemon.ask(daemon.client.status()).unwrap().cluster, former);
        assert!(!api.writes().contains("secrets/"), "{}", api.writes());
    }
    assert_eq!(netdbctl(&lab, 0, &daemon, &["leave", "--yes"]).0, 0);
    until("the node waits instead of creating a cluster", || {
        pod.probe(&daemon).is_err_and(|why| why.contains("waiting for node b"))
    });
    assert!(!api.writes().contains("secrets/"), "{}", api.writes());
    api.set("continue=next", &json!({}));
    api.until_written("NetnodeIsReady");
    until("the pod is ready again", || pod.probe(&daemon).is_ok());
    add_pod(&daemon, &sandbox).unwrap();
}

#[test]
fn a_node_in_a_former_cluster_is_not_told_to_join_that_cluster_again() {
    let test = "a_node_in_a_former_cluster_is_not_told_to_join_that_cluster_again";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    for daemon in &mut daemons {
        daemon.kill();
    }
    let daemon = &mut daemons[0];
    let fault = daemon.state_dir().join("fault");
    daemon.set_launcher(&["env", &format!("POD_MEMBERSHIP_FAULT_FILE={}", fault.display())]);
    daemon.start();
    let advises_join = || doctor(daemon).findings.iter().any(|it| it.what.contains("netnode join"));
    until("the node is isolated", advises_join);
    fs::write(&fault, "node a belongs to a different netnode cluster").unwrap();
    assert!(!advises_join());
}

#[test]
fn a_stray_entry_of_another_cluster_affects_only_the_netnode_pod() {
    let test = "a_stray_entry_of_another_cluster_affects_only_the_netnode_pod";
    let Some(lab) = Lab::new(test, 1) else { return };
    let (mut daemon, api) = (cluster(&lab, 1).remove(0), ApiServer::new());
    daemon.create("overlay", "pods", false);
    api.set_members(&[("a", &daemon.ask(daemon.client.status()).unwrap().cluster), ("b", "other")]);
    daemon.kill();
    let pod = Container::start_with(&daemon, &lab, &[], &[], Some(&api));
    api.until_written("NetnodeIsReady");
    assert!(pod.probe(&daemon).unwrap_err().contains("different netnode clusters"));
    add_pod(&daemon, &lab.namespace("pod")).unwrap();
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
    for name in ["netnode", "netdbctl", "netnode-cni", "netnode-tunnel"] {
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
