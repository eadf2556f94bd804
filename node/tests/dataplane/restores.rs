//! Restores a host's state directory from a copy while its containers keep running.

use std::{
    fs,
    path::{Path, PathBuf},
};

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{
    endpoints::AttachEndpoint,
    networks::{CreateNetwork, DOCKER_LABEL},
};

use crate::{
    daemon::{Daemon, addresses, cluster, members, until},
    doctor::netdbctl_with_errors,
    lab::{Lab, by_hand, in_shell},
    ping::{answers, assert_no_loss_during},
};

/// Copies the files of a stopped daemon's state directory, as a backup does.
fn back_up(daemon: &Daemon) -> PathBuf {
    let backup = daemon.state_dir().with_file_name("backup");
    let (from, to) = (daemon.state_dir().display(), backup.display());
    let line =
        format!("mkdir -m 700 {to} && find {from} -maxdepth 1 -type f -exec cp -pt {to} {{}} +");
    in_shell(Path::new("/proc/thread-self/ns/net"), &line);
    backup
}

/// Moves the state directory aside and puts `backup` in its place. Returns the new path of the old directory.
fn restore(daemon: &Daemon, backup: &Path) -> PathBuf {
    // The kernel escapes the space in its list of mounts.
    let aside = daemon.state_dir().with_file_name("old state");
    fs::rename(daemon.state_dir(), &aside).unwrap();
    fs::rename(backup, daemon.state_dir()).unwrap();
    aside
}

#[test]
fn overlays_keep_working_when_a_copy_replaces_the_state_directory() {
    let test = "overlays_keep_working_when_a_copy_replaces_the_state_directory";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    let endpoint = daemons[0].attach("web", "here", &here);
    let to = addresses(&daemons[1].attach("web", "there", &there))[0];
    assert!(answers(&here, to, 56));
    daemons[0].stop();
    let aside = restore(&daemons[0], &back_up(&daemons[0]));
    assert_no_loss_during(&here, to, |pings| {
        daemons[0].start();
        daemons[0].until_ready(&endpoint);
        pings.wait_for(25).unwrap();
    });
    // The other host's mounts are visible too, and must stay where they are.
    assert!(daemons.iter().all(|it| it.namespaces().len() == 1));
    fs::remove_dir_all(aside).expect("the old directory has no mounts");
}

#[test]
fn a_restored_host_corrects_its_list_of_used_networks_when_another_host_returns() {
    use_fast_detection();
    let test = "a_restored_host_corrects_its_list_of_used_networks_when_another_host_returns";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = members(&lab, 2);
    let [other, restored] = &mut daemons[..] else { panic!("two hosts") };
    let labels = [(DOCKER_LABEL.into(), "yes".into())].into();
    let web = CreateNetwork { name: "web".into(), labels, ..CreateNetwork::default() };
    until("the network is created", || restored.ask(restored.client.create_network(&web)).is_ok());
    let is_listed = |on: &Daemon| {
        netdbctl_with_errors(&lab, 0, on, &["table", "dump", "_cluster", "outside-docker"])
            .1
            .contains("web")
    };
    let job = restored.attach("web", "job", &lab.namespace("job"));
    until("the use is listed", || is_listed(other));
    restored.stop();
    let backup = back_up(restored);
    restored.start();
    restored.until_ready(&job);
    restored.ask(restored.client.detach_endpoint("web", "job")).unwrap();
    until("the use is no longer listed", || !is_listed(other));
    other.stop();
    restored.stop();
    restore(restored, &backup);
    restored.start();
    restored.until_ready(&job);
    other.start();
    until("the use is listed again", || is_listed(other));
}

#[test]
fn a_restored_host_does_not_allocate_the_address_of_a_newer_macvlan_container() {
    let test = "a_restored_host_does_not_allocate_the_address_of_a_newer_macvlan_container";
    let Some(lab) = Lab::new(test, 1) else { return };
    let mut daemon = cluster(&lab, 1).remove(0);
    let wire = CreateNetwork {
        name: "wire".into(),
        driver: "macvlan".into(),
        subnets: vec!["10.9.0.0/24".into()],
        options: [("parent".into(), "eth0".into())].into(),
        ..CreateNetwork::default()
    };
    daemon.ask(daemon.client.create_network(&wire)).unwrap();
    daemon.stop();
    let backup = back_up(&daemon);
    daemon.start();
    let newer = lab.namespace("newer");
    let kept = addresses(&daemon.attach("wire", "newer", &newer))[0];
    daemon.stop();
    restore(&daemon, &backup);
    daemon.start();
    let (network, name) = ("wire".into(), "fixed".into());
    let netns = lab.namespace("fixed").display().to_string();
    let addresses_wanted = vec![kept.to_string()];
    let fixed = AttachEndpoint {
        network,
        name,
        netns,
        addresses: addresses_wanted,
        ..AttachEndpoint::default()
    };
    until("the address is refused", || {
        let error = daemon.ask(daemon.client.attach_endpoint(&fixed)).unwrap_err();
        error.to_string().contains("already in use by device")
    });
    assert_ne!(addresses(&daemon.attach("wire", "next", &lab.namespace("next")))[0], kept);
    assert!(by_hand(&newer, "ip address").contains(&kept.to_string()));
}
