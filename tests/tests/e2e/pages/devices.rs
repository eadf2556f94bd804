//! Follows the guide to devices with the real `wg-quick`, on a laptop behind a NAT router.

use std::{
    collections::BTreeMap,
    fs,
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::PathBuf,
};

use anyhow::{Context, Result};
use netdb_tests::{
    binaries::Binaries,
    hosts::Hosts,
    namespaces::{by_hand, inside, set_apart},
    skips,
    wait::{WAIT_TIMEOUT, poll},
};
use socket2::{Domain, Socket, Type};

use super::{RETRY_DELAY, compare::Names, follow, host::Host, page::steps, read};

const GUIDE: &str = "docs/guides/devices.md";
const CHECK: &str = "## Check the result";
const REMOVE: &str = "## Remove the device";
const DISCONNECT: &str = "laptop# wg-quick down shop";
/// A port of the containers that the guide's rule doesn't allow.
const DATABASE_PORT: u16 = 5432;
/// The command that installs netnode. It also hides systemd, so that `netnode init` and `join` skip their checks, which
/// are slow on an emulated host.
const INSTALL: &str = "apt install ./netnode_${VERSION}_amd64.deb && rmdir /run/systemd/system";
const START: &str = "systemctl start netnode";
const FIREWALL: &str = "table inet filter {
    chain input {
        type filter hook input priority 0; policy drop
        ct state established,related accept
        iifname lo accept
        ip saddr 192.0.2.2 accept
        iifname nn-wg accept
    }
}
";
const ROUTER: &str = "nft add table ip router { \
    chain out { type nat hook postrouting priority 100; oifname eth0 masquerade fully-random; }; \
    chain in { type filter hook prerouting priority 0; iifname eth0 ct state new drop; }; }";
/// Shell functions that replace `scp` and `resolvconf` on the laptop, because the real programs need a daemon.
const LAPTOP_PROGRAMS: &str = r#"scp() { cp "$LAB/home/${2#*:}" "$3"; }
    resolvconf() { cat >/etc/resolv.conf; }
    export -f resolvconf"#;

#[test]
fn a_wireguard_laptop_keeps_access_after_a_host_reboot_until_it_is_removed() -> Result<()> {
    let test = "a_wireguard_laptop_keeps_access_after_a_host_reboot_until_it_is_removed";
    if let Err(why) = set_apart() {
        skips::left_out(test, &why);
        return Ok(());
    }
    let wires = Hosts::new(3)?;
    let trial = wires.namespaces.make("trial")?;
    let commands = ["ip link add trial type wireguard", "wg --version"];
    if commands.iter().any(|command| by_hand(&trial, command).is_err()) {
        skips::left_to_vm(test, "this machine has no WireGuard, or no wg-quick");
        return Ok(());
    }
    let mut site = Site::new(wires)?;
    let denied = [
        site.start_container("b", "web-b", "--service web")?,
        site.start_container("b", "db", "")?,
    ];
    site.follow(None, Some(CHECK))?;
    let attempts = denied.each_ref().map(|server| site.start_connecting(server).unwrap());
    // The guide's next request travels the same path as the forbidden connection attempts above. Once it succeeds,
    // those attempts must have been processed too.
    site.follow(Some(CHECK), Some(REMOVE))?;
    assert!(attempts.iter().all(|it| it.peer_addr().is_err()), "no rule allows {attempts:?}");

    site.reboot_alone()?;
    let allowed = site.start_container(
        "a",
        "web-a",
        &format!("--service web --allow devices:{DATABASE_PORT}"),
    )?;
    let address = allowed.local_addr()?;
    let connect = || TcpStream::connect_timeout(&address, WAIT_TIMEOUT * 4);
    let mut client = inside(&site.path("laptop"), connect)?.context("reconnecting")?;
    let (mut server, _) = allowed.accept()?;
    site.follow(Some(CHECK), Some(REMOVE))?;

    site.follow(Some(REMOVE), Some(DISCONNECT))?;
    // netnode has closed the UDP port on which it serves WireGuard devices. Bind that port here, to see the laptop's
    // encrypted packet arrive.
    let port = inside(&site.path("rebooted"), || UdpSocket::bind("0.0.0.0:7950"))??;
    port.set_nonblocking(true)?;
    let message = [0; 500];
    client.write_all(&message)?;
    poll(WAIT_TIMEOUT, RETRY_DELAY, "the message reaches the host", || {
        port.recv(&mut [0; 1500]).is_ok_and(|length| length > message.len())
    })?;
    server.set_nonblocking(true)?;
    assert_eq!(server.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    site.follow(Some(DISCONNECT), None)
}

/// The test setup: the hosts `a` and `b` with an isolated network, and the laptop. A third machine on the hosts' switch
/// is the laptop's NAT router.
struct Site {
    shells: BTreeMap<&'static str, Host>,
    wires: Hosts,
}

impl Site {
    fn new(wires: Hosts) -> Result<Self> {
        // Create these namespaces first, because a host's shell can't see namespaces that are created after it starts.
        for name in ["laptop", "rebooted", "web-a", "web-b", "db"] {
            wires.namespaces.make(name)?;
        }
        let mut site = Self { shells: BTreeMap::new(), wires };
        for folder in ["disk", "home"] {
            fs::create_dir(site.path(folder))?;
        }
        fs::write(site.path("firewall"), FIREWALL)?;
        fs::write(site.path("index.html"), "Welcome to the shop\n")?;
        site.boot_laptop()?;
        site.boot_a("host1")?;
        site.boot("b", "host2")?;
        site.run("a", &["netnode init >$LAB/token", START]);
        site.run("b", &[INSTALL, "netnode join - 192.0.2.1 <$LAB/token", START]);
        site.run("b", &["netdbctl network create --isolate shop"]);
        site.run("b", &["netdbctl service create --network shop web"]);
        site.run("a", &["until netdbctl service inspect web; do :; done"]);
        Ok(site)
    }

    /// Runs the guide's commands from the line `from` up to the line `until`. `None` means the start or the end of the
    /// guide.
    fn follow(&mut self, from: Option<&str>, until: Option<&str>) -> Result<()> {
        let guide = read(GUIDE);
        let skipped = from.map_or(0, |from| guide.lines().position(|line| line == from).unwrap());
        for step in steps(&guide, until).iter().filter(|step| step.line > skipped) {
            follow(step, &mut self.shells, &mut Names::default())
                .with_context(|| format!("{GUIDE}, line {}", step.line))?;
        }
        Ok(())
    }

    /// Starts a container with a web server, and returns a listener on its database port.
    fn start_container(&mut self, host: &str, name: &str, options: &str) -> Result<TcpListener> {
        let attach =
            format!("netdbctl endpoint attach {name} --network shop --netns $LAB/{name} {options}");
        let serve = format!("nsenter --net=$LAB/{name} busybox httpd -p 80 -h $LAB");
        let output = self.run(host, &[&serve, &attach]);
        let address = output.split([' ', '/']).find_map(|word| word.parse().ok());
        let address = SocketAddr::new(address.context(output)?, DATABASE_PORT);
        let namespace = self.path(name);
        let listen = || inside(&namespace, || TcpListener::bind(address)).unwrap();
        poll(WAIT_TIMEOUT, RETRY_DELAY, "the container has its address", || listen().is_ok())?;
        Ok(listen()?)
    }

    /// Sends a connection request from the laptop, without waiting for the response.
    fn start_connecting(&self, server: &TcpListener) -> Result<Socket> {
        let open = || Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None);
        let socket = inside(&self.path("laptop"), open)??;
        let started = socket.connect(&server.local_addr()?.into()).unwrap_err();
        assert_eq!(started.raw_os_error(), Some(nix::libc::EINPROGRESS));
        Ok(socket)
    }

    /// Cuts the power of both hosts, and boots `a` with only its disk, its saved firewall and its network card.
    fn reboot_alone(&mut self) -> Result<()> {
        self.run("b", &["ip link del eth0"]);
        self.shells.remove("b");
        self.run("a", &["nft list table inet filter >$LAB/firewall"]);
        self.run("a", &["kill -KILL $(</run/netnode.pid)", "systemctl stop netnode"]);
        self.run("a", &["ip link set eth0 netns $LAB/rebooted"]);
        self.shells.remove("a");
        for command in ["link set lo up", "link set eth0 up", "address add 192.0.2.1/24 dev eth0"] {
            by_hand(&self.path("rebooted"), &format!("ip {command}"))?;
        }
        self.boot_a("rebooted")?;
        self.run("a", &[START]);
        Ok(())
    }

    fn boot_a(&mut self, namespace: &str) -> Result<()> {
        self.boot("a", namespace)?;
        let commands = [
            "echo $(</proc/sys/kernel/random/uuid) >/run/boot_id",
            "mount --bind /run/boot_id /proc/sys/kernel/random/boot_id",
            "mount --bind $LAB/disk /var/lib",
            "cd $LAB/home",
            "ip route add default via 192.0.2.3",
            "nft -f $LAB/firewall",
            INSTALL,
        ];
        self.run("a", &commands);
        Ok(())
    }

    fn boot_laptop(&mut self) -> Result<()> {
        self.boot("laptop", "laptop")?;
        let commands = [
            "ip link add eth0 up type veth peer name lan netns $LAB/host3",
            "ip address add 192.168.1.2/24 dev eth0",
            "ip route add default via 192.168.1.1",
            LAPTOP_PROGRAMS,
        ];
        self.run("laptop", &commands);
        let router = self.path("host3");
        for command in ["ip link set lan up", "ip address add 192.168.1.1/24 dev lan", ROUTER] {
            by_hand(&router, command)?;
        }
        Ok(inside(&router, || fs::write("/proc/sys/net/ipv4/ip_forward", "1"))??)
    }

    fn boot(&mut self, name: &'static str, namespace: &str) -> Result<()> {
        let netnode = Binaries::find()?.netnode;
        self.shells
            .insert(name, Host::new(name, &self.path(namespace), netnode.parent().unwrap())?);
        self.run(name, &[&format!("LAB={}", self.wires.namespaces.folder().display())]);
        Ok(())
    }

    /// Runs commands that must succeed, and returns their output.
    #[track_caller]
    fn run(&mut self, host: &str, commands: &[&str]) -> String {
        let said = self.shells.get_mut(host).unwrap().enter(&commands.join(" && ")).unwrap();
        let output = said.lines.join("\n");
        assert_eq!(said.status, 0, "{commands:?} on {host}: {output}");
        output
    }

    /// A namespace or file in the folder that the shells know as `$LAB`.
    fn path(&self, name: &str) -> PathBuf {
        self.wires.namespaces.folder().join(name)
    }
}
