//! Evicting hosts with the authority key, which stays on the host that created the cluster.

use std::{
    io::{Cursor, Read},
    net::{SocketAddr, TcpListener, UdpSocket},
    time::Duration,
};

use netdb_tests::blocking::use_fast_detection;
use netnode_api::evict::ExportAuthority;
use serde_json::Value;

use crate::harness::{Host, until};

fn state(host: &Host, of: &str) -> String {
    let members: Value = serde_json::from_str(&host.ok("members --json")).unwrap();
    let members = members.as_array().unwrap().iter();
    let mut found = members.filter(|member| member["name"] == of);
    found.next().map_or_else(String::new, |member| member["state"].as_str().unwrap().to_owned())
}

#[test]
fn an_evicted_host_is_out_of_the_cluster_and_the_authority_key_can_move_to_another_host() {
    use_fast_detection();
    let one = Host::running("one");
    let (two, mut three) = (Host::joined("two", &one), Host::joined("three", &one));
    two.ok("scope attach blue --wait");
    three.ok("scope attach blue --wait");
    three.ok("table create blue t k v --lifetime owner");
    until("the row is there", || two.ok("table dump --network blue").contains("three"));

    let elsewhere = two.ctl("node evict --yes three");
    assert!(elsewhere.code == 3 && elsewhere.err.contains("authority export"), "{elsewhere:?}");
    assert_eq!(one.ctl("node evict three").code, 2, "nobody can be asked");
    let token = one.ok("token show");
    let told = one.ctl("node evict --yes three");
    assert!(told.code == 0 && told.err.contains("ipam reclaim three"), "{told:?}");
    until("the others know", || {
        [&one, &two].into_iter().all(|host| state(host, "three") == "left")
            && !two.ok("table dump --network blue").contains("three")
            && !one.ctl("node evicted").err.contains("not yet confirmed")
    });
    assert!(one.ok("node evicted").starts_with("three "));
    assert_ne!(one.ok("token show"), token);
    let why = "this host is isolated: it was rejected by ";
    until("it knows why it is cut off", || three.ok("status").contains(why));
    let doctor = three.ctl("doctor");
    assert!(doctor.out.contains(why) && !doctor.out.contains("fault blocked"), "{doctor:?}");
    three.stop();
    three.start(&[]);
    until("it finds out again after a restart", || three.ok("status").contains(why));
    until("its log says so", || three.log().contains(why));
    assert_eq!(state(&one, "two"), "alive");

    // Move the authority key to host `two`, which then evicts the first node.
    let passphrase = "correct horse";
    let mut input = Cursor::new(format!("{passphrase}\n"));
    let exported = one.ctl_with("authority export --remove", &mut input, None);
    assert!(exported.code == 0 && exported.out.starts_with("nda1-"), "{exported:?}");
    assert_eq!(one.ctl("node evict --yes two").code, 3, "it is no longer there");
    for (passphrase, code) in [("wrong", 2), (passphrase, 0)] {
        let mut input = Cursor::new(format!("{}\n{passphrase}\n", exported.out.trim()));
        let imported = two.ctl_with("authority import", &mut input, None);
        assert_eq!(imported.code, code, "{imported:?}");
    }
    let shown = two.ok("authority show");
    assert!(
        shown.starts_with("this host holds authority key") && shown.contains("can evict hosts")
    );
    two.ok("node evict --yes one");
    until("the founder is out", || {
        state(&two, "one") == "left" && one.ok("status").contains("this host is isolated")
    });
}

#[test]
fn a_host_leaves_with_the_authority_key_only_if_another_host_has_a_copy_or_none_remains() {
    let mut one = Host::running("one");
    let mut two = Host::joined("two", &one);
    let refused = one.ctl("leave --yes");
    assert!(refused.code != 0 && refused.err.contains("authority export"), "{refused:?}");
    let exported = one.ctl_with("authority export", &mut Cursor::new("secret\n"), None);
    let mut input = Cursor::new(format!("{}secret\n", exported.out));
    assert_eq!(two.ctl_with("authority import", &mut input, None).code, 0);
    one.ok("leave --yes");
    assert!(one.ended().success());
    until("the other host has left", || state(&two, "one") == "left");
    two.ok("leave --yes");
    assert!(two.ended().success());
}

#[test]
fn key_and_passphrase_files_from_windows_are_accepted() {
    let host = Host::running("one");
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let passphrase = "\u{feff}\r\nsecret\r\n";
    for encode in [|text: &str| text.as_bytes().to_vec(), utf16] {
        let exported =
            host.ctl_with("authority export --remove", &mut encode(passphrase).as_slice(), None);
        let key = format!("\u{feff}\r\n{}\r\n  \r\n", exported.out.trim());
        let import = |text| host.ctl_with("authority import", &mut encode(text).as_slice(), None);
        let incomplete = import(&key);
        assert!(incomplete.err.contains("on separate lines"), "{incomplete:?}");
        let mixed = [utf16(&key), b"secret\n".to_vec()].concat();
        let mixed = host.ctl_with("authority import", &mut mixed.as_slice(), None);
        assert!(mixed.err.contains("save both as UTF-8"), "{mixed:?}");
        let both = format!("{key}{passphrase}");
        let imported = import(&both);
        assert_eq!(imported.code, 0, "{imported:?}");
    }
}

#[test]
fn a_key_whose_passphrase_starts_with_a_byte_order_mark_can_be_imported() {
    let host = Host::running("one");
    let request = ExportAuthority { passphrase: "\u{feff}secret".to_owned() };
    let exported = host.ask(host.client().export_authority(&request)).unwrap();
    let input = format!("{}\nsecret\n", exported.text);
    let imported = host.ctl_with("authority import", &mut input.as_bytes(), None);
    assert_eq!(imported.code, 0, "{imported:?}");
}

#[test]
fn leave_rotates_the_token_and_the_cluster_key() {
    let mut one = Host::running("one");
    let mut two = Host::joined("two", &one);
    let old = one.ok("token show");
    let left = two.ctl("leave --yes");
    assert!(
        left.code == 0 && left.err.contains("`netdbctl token show` on a remaining host"),
        "{left:?}"
    );
    assert!(two.ended().success());
    // The join token must change as soon as a host leaves, because a script may add the next host immediately.
    assert_ne!(one.ok("token show"), old);
    let address = one.ok("join").split_whitespace().last().unwrap().to_owned();
    let refused = Host::bare("friend").netnode(&["join", old.trim(), &address]);
    assert!(refused.stderr.contains("token"), "{refused:?}");
    assert_ne!(refused.code, Some(0));
    let _three = Host::joined("three", &one);
    until("the key changes", || one.ok("status").contains("epoch 2"));
    one.stop();
    one.start(&[]);
    assert_eq!(one.ok("node evict --yes --force two").trim(), "evicted two");
}

#[test]
fn core_dumps_are_disabled() {
    let one = Host::running("one");
    let read = |name: &str| std::fs::read_to_string(format!("/proc/{}/{name}", one.pid())).unwrap();
    let limits = read("limits");
    let core = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
    assert_eq!(core.split_whitespace().skip(4).take(2).collect::<Vec<_>>(), ["0", "0"]);
    assert_eq!(read("coredump_filter").trim(), "00000000");
}

#[test]
fn a_member_cannot_get_a_third_partys_port_probed_by_advertising_its_address() {
    let one = Host::running("one");
    let mut two = Host::joined("two", &one);
    let status: Value = serde_json::from_str(&two.ok("status --json")).unwrap();
    let own = status["address"].as_str().unwrap();
    two.stop();
    // Make a member advertise a third party's address, to try to get that port probed. A UDP relay at that address
    // forwards packets to the member, so that it stays in the cluster.
    let victim = TcpListener::bind("127.0.0.9:0").unwrap();
    let named = victim.local_addr().unwrap();
    relay(named, own.parse().unwrap());
    two.start(&["--listen", own, "--advertise", &named.to_string()]);
    until("it is believed", || {
        one.ok("members").contains(&named.to_string()) && state(&two, "one") == "alive"
    });
    victim.set_nonblocking(true).unwrap();
    two.ctl("doctor");
    // Any connection to the victim must carry data: a stream between members begins with a hello, whereas a port probe
    // sends nothing.
    while let Ok((mut stream, _)) = victim.accept() {
        assert_ne!(stream.read(&mut [0]).unwrap(), 0, "the port was tried");
    }
}

/// Forwards datagrams until the socket is idle.
fn relay(at: SocketAddr, to: SocketAddr) {
    let socket = UdpSocket::bind(at).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    std::thread::spawn(move || {
        let mut packet = [0; 2_000];
        while let Ok(length) = socket.recv(&mut packet) {
            let _ = socket.send_to(&packet[..length], to);
        }
    });
}

#[test]
fn leave_warns_if_no_other_host_could_be_notified() {
    let mut one = Host::running("one");
    let two = Host::joined("two", &one);
    until("they have met", || state(&two, "one") == "alive");
    one.stop();
    let left = two.ctl("leave --yes");
    assert!(left.code == 0 && left.err.contains("no other host could be notified"), "{left:?}");
}
