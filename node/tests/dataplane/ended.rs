//! Sandboxes that are destroyed, and paths that later refer to a different namespace.

use std::{
    path::{Path, PathBuf},
    process::{Child, Command},
    thread,
};

use netnode_api::{endpoints::AttachEndpoint, services::CreateService};

use crate::{
    daemon::{Daemon, addresses, cluster, create_small, serving, until},
    gone_clients::in_use,
    lab::{Lab, by_hand, inside, links},
    names::{short, site},
    ping::{answers, assert_no_loss_during},
};

/// A process that runs until the test ends.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn sleep_in(sandbox: &Path) -> Process {
    Process(inside(sandbox, || Command::new("sleep").arg("600").spawn().unwrap()))
}

/// The arguments that make `unshare` start a process in its own PID and mount namespaces, like a container.
const UNSHARE_ARGS: [&str; 6] = ["--pid", "--fork", "--kill-child", "--mount-proc", "sleep", "600"];

/// The process that `unshare` has started, once it runs.
fn only_child(unshare: &Process) -> String {
    let children = format!("/proc/{0}/task/{0}/children", unshare.0.id());
    let child = || std::fs::read_to_string(&children).unwrap_or_default().trim().to_owned();
    let is_up = || std::fs::read_to_string(format!("/proc/{}/comm", child())).ok();
    until("it is up", || is_up().as_deref() == Some("sleep\n"));
    child()
}

fn names(daemon: &Daemon) -> Vec<String> {
    let all = daemon.ask(daemon.client.endpoints()).unwrap();
    all.into_iter().map(|endpoint| endpoint.name).collect()
}

#[test]
fn backend_is_removed_on_all_hosts_when_its_sandbox_is_deleted() {
    let test = "backend_is_removed_on_all_hosts_when_its_sandbox_is_deleted";
    let Some((lab, daemons)) = site(test, 2) else { return };
    let (name, network) = ("api".to_owned(), "web".to_owned());
    let service = CreateService { name, network, ..CreateService::default() };
    daemons[0].ask(daemons[0].client.create_service(&service)).unwrap();
    let (near, far) = (lab.namespace("near"), lab.namespace("far"));
    let attach =
        |nth: usize, wanted| daemons[nth].ask(daemons[nth].client.attach_endpoint(&wanted));
    attach(0, serving("web", "near", &near)).unwrap();
    let before = attach(1, serving("web", "far", &far)).unwrap();
    let served = |by| until("all serve who are there", || short(&near, "tasks.api A").len() == by);
    served(2);
    // A process keeps the namespace alive after its path is deleted, but the backend must still be removed.
    let _process = sleep_in(&far);
    lab.remove_namespace(&far);
    served(1);
    assert!(short(&near, "far A").is_empty());
    until("its host has nothing of it", || names(&daemons[1]).is_empty());
    // A runtime still detaches the endpoint of a stopped container, and that request must succeed once.
    daemons[1].ask(daemons[1].client.detach_endpoint("web", "far")).unwrap();
    assert!(daemons[1].ask(daemons[1].client.detach_endpoint("web", "far")).is_err());
    // Recreate the container before netnode has noticed that it ended.
    let mut far = lab.namespace("far");
    attach(1, serving("web", "far", &far)).unwrap();
    lab.remove_namespace(&far);
    far = lab.namespace("far");
    let addresses = addresses(&before).iter().map(ToString::to_string).collect();
    let again = AttachEndpoint { addresses, ..serving("web", "far", &far) };
    assert_eq!(attach(1, again).unwrap().addresses, before.addresses);
    served(2);
}

#[test]
fn sandbox_attached_by_pid_is_detached_when_its_last_process_exits() {
    let test = "sandbox_attached_by_pid_is_detached_when_its_last_process_exits";
    let Some(lab) = Lab::new(test, 1) else { return };
    let daemons = cluster(&lab, 1);
    let pod = lab.namespace("pod");
    let (first, other) = (sleep_in(&pod), sleep_in(&pod));
    let path = format!("/proc/{}/ns/net", first.0.id());
    let endpoint = daemons[0].attach("web", "pod", Path::new(&path));
    drop(first);
    // Attach another sandbox, which triggers a check for ended sandboxes.
    let near = lab.namespace("near");
    daemons[0].attach("web", "near", &near);
    assert!(answers(&near, addresses(&endpoint)[0], 56));
    drop(other);
    until("it has ended", || names(&daemons[0]) == ["near"]);
    until("nothing of it is left", || links(&pod) == ["lo"]);
}

#[test]
fn exited_container_is_detached_even_if_other_processes_use_its_netns() {
    let test = "exited_container_is_detached_even_if_other_processes_use_its_netns";
    let Some(lab) = Lab::new(test, 1) else { return };
    let daemons = cluster(&lab, 1);
    let near = lab.namespace("near");
    // Docker creates the namespace file before the container starts, and leaks the file if the engine is
    // killed.
    std::fs::create_dir(near.with_file_name("netns")).unwrap();
    let pod = lab.namespace("netns/0b1c2d3e4f5a");
    // Simulate an administrator's tool that runs in the container's network namespace, and so keeps the namespace
    // alive.
    let _tool = sleep_in(&pod);
    for by_process in [false, true] {
        let start = || {
            Process(inside(&pod, || Command::new("unshare").args(UNSHARE_ARGS).spawn().unwrap()))
        };
        let container = if by_process {
            let container = start();
            let path = format!("/proc/{}/ns/net", only_child(&container));
            daemons[0].attach("web", "pod", Path::new(&path));
            container
        } else {
            daemons[0].attach("web", "pod", &pod);
            start()
        };
        only_child(&container);
        // An attach with a duplicate name fails, but makes netnode inspect the existing sandbox and find the
        // container's process.
        daemons[0].publish("web", "pod", &near, &[]).unwrap_err();
        daemons[0].attach("web", "near", &near);
        assert_eq!(names(&daemons[0]).len(), 2);
        drop(container);
        until("it has ended", || names(&daemons[0]) == ["near"]);
        until("nothing of it is left", || links(&pod) == ["lo"]);
        daemons[0].ask(daemons[0].client.detach_endpoint("web", "near")).unwrap();
    }
}

#[test]
fn a_restarted_daemon_drops_endpoints_whose_path_refers_to_a_different_namespace() {
    let test = "a_restarted_daemon_drops_endpoints_whose_path_refers_to_a_different_namespace";
    let Some((lab, mut daemons)) = site(test, 2) else { return };
    let all = ["same", "other", "hosts"].map(|name| (name, lab.namespace(name)));
    let plugged = all.each_ref().map(|(name, at)| daemons[0].attach("web", name, at));
    let [(_, same), (_, other), (_, hosts)] = &all;
    let far = lab.namespace("far");
    daemons[1].attach("web", "far", &far);
    let host = &lab.hosts[0].namespace;
    by_hand(host, "ip route add default via 192.0.2.254");
    daemons[0].kill();
    // A container that lost its interface is still recognized.
    by_hand(same, "ip link delete eth0");
    for gone in [other, hosts] {
        lab.remove_namespace(gone);
    }
    lab.namespace("other");
    std::fs::write(hosts, "").unwrap();
    by_hand(host, &format!("mount --bind {} {}", host.display(), hosts.display()));
    daemons[0].start();
    daemons[0].until_ready(&plugged[0]);
    assert_eq!(names(&daemons[0]), ["same"]);
    assert_eq!(links(other), ["lo"]);
    assert!(by_hand(host, "ip route show default").starts_with("default via 192.0.2.254 dev eth0"));
    assert!(!links(host).contains(&"gw0".to_owned()));
    until("nobody is sent to what is gone", || {
        short(&far, "other A").is_empty() && short(&far, "same A").len() == 1
    });
    // An older state file has no namespace identities, so the interface identifies the sandbox.
    daemons[0].kill();
    let file = daemons[0].state("endpoints.json");
    let mut state: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    assert!(state["endpoints"][0][1].as_object_mut().unwrap().remove("namespace").is_some());
    std::fs::write(&file, state.to_string()).unwrap();
    daemons[0].start();
    daemons[0].until_ready(&plugged[0]);
}

#[test]
fn killing_a_daemon_in_a_private_mount_namespace_interrupts_no_traffic() {
    let test = "killing_a_daemon_in_a_private_mount_namespace_interrupts_no_traffic";
    let Some(lab) = Lab::new(test, 1) else { return };
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    let mut daemons = cluster(&lab, 1);
    daemons[0].kill();
    // Run the daemon in its own PID and mount namespaces, as if on a separate machine.
    let machine = Process(Command::new("unshare").args(UNSHARE_ARGS).spawn().unwrap());
    let of = |what: &str| format!("/proc/{}/ns/{what}", machine.0.id());
    only_child(&machine);
    let (processes, mounts) = (of("pid_for_children"), of("mnt"));
    daemons[0].set_launcher(&[
        "nsenter",
        &format!("--pid={processes}"),
        &format!("--mount={mounts}"),
        "unshare",
        "--mount",
        "--propagation=slave",
    ]);
    daemons[0].start();
    daemons[0].attach("web", "here", &here);
    let endpoint = daemons[0].attach("web", "there", &there);
    let to = addresses(&endpoint)[0];
    assert!(answers(&here, to, 56));
    assert_no_loss_during(&here, to, |_| {
        daemons[0].kill();
        daemons[0].start();
        daemons[0].until_ready(&endpoint);
    });
}

#[test]
fn daemon_raises_its_open_file_limit_to_the_hard_limit() {
    let test = "daemon_raises_its_open_file_limit_to_the_hard_limit";
    let Some(lab) = Lab::new(test, 1) else { return };
    let mut daemons = cluster(&lab, 1);
    daemons[0].kill();
    daemons[0].set_launcher(&["prlimit", "--nofile=1024:4096"]);
    daemons[0].start();
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", daemons[0].pid())).unwrap();
    let files = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
    assert_eq!(files.matches("4096").count(), 2, "{files}");
}

#[test]
fn addresses_of_deleted_sandboxes_are_released_despite_a_full_disk() {
    let test = "addresses_of_deleted_sandboxes_are_released_despite_a_full_disk";
    let Some((lab, daemons)) = site(test, 1) else { return };
    let boxes: Vec<_> = (0..20).map(|nth| lab.namespace(&format!("box{nth}"))).collect();
    for (nth, sandbox) in boxes.iter().enumerate() {
        daemons[0].attach("web", &format!("box{nth}"), sandbox);
    }
    // Simulate a full disk by putting a directory at the path of the state file's temporary copy.
    let unfinished = daemons[0].state("endpoints.json.new");
    until("the disk refuses", || std::fs::create_dir(&unfinished).is_ok());
    for sandbox in &boxes {
        lab.remove_namespace(sandbox);
    }
    until("it is told", || daemons[0].log().contains("failed to remove a detached endpoint"));
    until("all have gone", || names(&daemons[0]).is_empty());
    until("their addresses are free", || in_use(&daemons[0]).iter().all(|(_, used)| used == "0"));
}

#[test]
fn new_containers_in_a_full_subnet_get_the_addresses_of_just_deleted_containers() {
    let test = "new_containers_in_a_full_subnet_get_the_addresses_of_just_deleted_containers";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    create_small(&daemons);
    let mut old: Vec<PathBuf> = Vec::new();
    for round in 0..6 {
        let names: Vec<_> = (0..5).map(|nth| format!("box{round}x{nth}")).collect();
        let new: Vec<_> = names.iter().map(|name| lab.namespace(name)).collect();
        for sandbox in &old {
            lab.remove_namespace(sandbox);
        }
        thread::scope(|scope| {
            for (name, sandbox) in names.iter().zip(&new) {
                scope.spawn(|| daemons[0].attach_slowly("small", name, sandbox));
            }
        });
        old = new;
    }
}

#[test]
fn namespace_with_a_deleted_path_can_be_reattached_by_pid() {
    let test = "namespace_with_a_deleted_path_can_be_reattached_by_pid";
    let Some(lab) = Lab::new(test, 1) else { return };
    let daemons = cluster(&lab, 1);
    for round in 0..6 {
        let pod = lab.namespace(&format!("pod{round}"));
        let process = sleep_in(&pod);
        daemons[0].attach("web", "by-path", &pod);
        lab.remove_namespace(&pod);
        let path = format!("/proc/{}/ns/net", process.0.id());
        assert_eq!(daemons[0].attach("web", "by-process", Path::new(&path)).netns, path);
        assert_eq!(names(&daemons[0]), ["by-process"]);
    }
}
