//! The `resolv.conf` that an attach writes: which files it refuses, which it leaves alone, and what is restored.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use netnode_api::{
    client::ClientError,
    endpoints::{AttachEndpoint, Endpoint, EndpointState},
};
use nix::mount::{MsFlags, mount};

use crate::{
    daemon::{Daemon, cluster},
    lab::{Lab, links},
};

const BEFORE: &str = "nameserver 192.0.2.99\n";
const MARK: &str = "nameserver 127.0.0.11";

/// Makes this text the host's `/etc/resolv.conf`, for this test alone.
pub(crate) fn host_says(folder: &Path, text: &str) {
    let file = folder.join("of-host");
    fs::write(&file, text).unwrap();
    let nothing = None::<&Path>;
    mount(Some(&file), "/etc/resolv.conf", nothing, MsFlags::MS_BIND, nothing).unwrap();
}

/// Attaches a sandbox that has this file as its `resolv.conf`.
pub(crate) fn attach_with(
    daemon: &Daemon,
    network: &str,
    name: &str,
    sandbox: &Path,
    file: &Path,
) -> Result<Endpoint, ClientError> {
    let wanted = AttachEndpoint {
        network: network.to_owned(),
        name: name.to_owned(),
        netns: sandbox.to_str().unwrap().to_owned(),
        resolv_conf: Some(file.to_str().unwrap().to_owned()),
        ..AttachEndpoint::default()
    };
    daemon.ask(daemon.client.attach_endpoint(&wanted))
}

fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

#[test]
fn the_original_resolv_conf_is_restored_on_detach_even_if_the_daemon_was_killed_meanwhile() {
    let test =
        "the_original_resolv_conf_is_restored_on_detach_even_if_the_daemon_was_killed_meanwhile";
    let Some(lab) = Lab::new(test, 1) else { return };
    let mut daemons = cluster(&lab, 1);
    let folder = tempfile::tempdir().unwrap();
    daemons[0].create("overlay", "back", false);
    let sandbox = lab.namespace("box");
    let file = folder.path().join("resolv.conf");
    fs::write(&file, BEFORE).unwrap();
    let inode = fs::metadata(&file).unwrap().ino();
    // Both endpoints of the sandbox use the same `resolv.conf`, so it is restored only after the last endpoint is
    // detached.
    for network in ["web", "back"] {
        let endpoint = attach_with(&daemons[0], network, "box", &sandbox, &file).unwrap();
        assert_eq!(endpoint.state, EndpointState::Ready, "{endpoint:?}");
        assert_eq!(endpoint.resolv_conf.as_deref(), file.to_str());
        assert!(text(&file).contains(MARK), "{}", text(&file));
    }
    daemons[0].kill();
    daemons[0].start();
    assert!(text(&file).contains(MARK));
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "box")).unwrap();
    assert!(text(&file).contains(MARK));
    daemons[0].ask(daemons[0].client.detach_endpoint("back", "box")).unwrap();
    assert_eq!(text(&file), BEFORE);
    assert_eq!(fs::metadata(&file).unwrap().ino(), inode);
    // A file that was changed meanwhile stays, and one that did not exist is removed.
    let fresh = folder.path().join("fresh");
    attach_with(&daemons[0], "web", "box", &sandbox, &fresh).unwrap();
    attach_with(&daemons[0], "back", "box", &sandbox, &file).unwrap();
    fs::write(&file, "nameserver 192.0.2.98\n").unwrap();
    for network in ["web", "back"] {
        daemons[0].ask(daemons[0].client.detach_endpoint(network, "box")).unwrap();
    }
    assert!(!fresh.exists());
    assert_eq!(text(&file), "nameserver 192.0.2.98\n");
}

#[test]
fn unwritable_resolv_conf_fails_the_attach_without_leftovers() {
    let test = "unwritable_resolv_conf_fails_the_attach_without_leftovers";
    let Some(lab) = Lab::new(test, 1) else { return };
    let daemons = cluster(&lab, 1);
    let daemon = &daemons[0];
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    host_says(folder.path(), "nameserver 192.0.2.1\n");
    fs::create_dir(at("directory")).unwrap();
    fs::create_dir(at("frozen")).unwrap();
    let nothing = None::<&Path>;
    mount(Some("frozen"), &at("frozen"), Some("tmpfs"), MsFlags::MS_RDONLY, nothing).unwrap();
    fs::write(at("large"), "#".repeat(65_537)).unwrap();
    let sandbox = lab.namespace("box");
    for (path, told) in [
        (at("nowhere/resolv.conf"), "the parent directory does not exist"),
        (at("directory"), "a directory"),
        (at("frozen/resolv.conf"), "read-only"),
        (at("large"), "larger than 65536 bytes"),
        (Path::new("/dev/null").to_owned(), "not a regular file"),
        (Path::new("/etc/resolv.conf").to_owned(), "the host's own"),
    ] {
        let refused = attach_with(daemon, "web", "box", &sandbox, &path).unwrap_err().to_string();
        assert!(refused.contains(told) && refused.contains(path.to_str().unwrap()), "{refused}");
        assert!(daemon.ask(daemon.client.endpoints()).unwrap().is_empty(), "{told}");
        assert_eq!(links(&sandbox), ["lo"], "{told}");
    }
    // The failed attach left nothing: the name and the addresses are free.
    attach_with(daemon, "web", "box", &sandbox, &at("resolv.conf")).unwrap();
}

#[test]
fn a_request_to_write_resolv_conf_is_rejected_unless_dns_listens_on_port_53() {
    let test = "a_request_to_write_resolv_conf_is_rejected_unless_dns_listens_on_port_53";
    let Some(lab) = Lab::new(test, 1) else { return };
    let mut daemons = cluster(&lab, 1);
    let folder = tempfile::tempdir().unwrap();
    let (sandbox, file) = (lab.namespace("box"), folder.path().join("resolv.conf"));
    for (listen, told) in
        [("127.0.0.11:5353", "supports only port 53"), ("off", "DNS server is disabled")]
    {
        daemons[0].kill();
        daemons[0].set("NETNODE_DNS_LISTEN", listen);
        daemons[0].start();
        let refused = attach_with(&daemons[0], "web", "box", &sandbox, &file).unwrap_err();
        assert!(refused.to_string().contains(told), "{refused}");
        assert!(refused.hint().unwrap().contains("--dns-listen 127.0.0.11:53"), "{refused:?}");
        assert!(daemons[0].ask(daemons[0].client.endpoints()).unwrap().is_empty());
    }
    assert!(!file.exists());
}
