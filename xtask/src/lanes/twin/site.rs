//! The hosts of the twin test. Host `a` runs both stacks, and host `b` runs one more container of the stack on netnode.
//!
//! The test's own network namespace is the switch, the router, the upstream resolver and an external web server.

use std::{
    fs,
    net::UdpSocket,
    path::{Path, PathBuf},
    thread,
};

use anyhow::{Context, Result, anyhow};
use netdb_tests::{
    binaries::Binaries,
    namespaces::{Namespaces, by_hand, set_apart},
    web,
};

use crate::{dist::TUNNEL, lanes::debian::Debian, shell::root};

/// A Compose project, and the host port that its web server publishes.
#[derive(Clone, Copy)]
pub(super) struct Stack {
    pub(super) name: &'static str,
    pub(super) port: u16,
}

pub(super) const BRIDGE: Stack = Stack { name: "bridge", port: 8001 };
pub(super) const NETNODE: Stack = Stack { name: "overlay", port: 8002 };
pub(super) const CONFIG_FILE: &str = "/etc/netnode/netnode.toml";
pub(super) const VALID_CONFIG: &str = r#"host_access = "*""#;
pub(super) const ADDRESS_OF_A: &str = "192.0.2.1";
const ADDRESS_OF_B: &str = "192.0.2.2";
const OWN_NAMESPACE: &str = "/proc/thread-self/ns/net";
const ROUTER: [u8; 4] = [192, 0, 2, 9];

const SERVICES: &str = r#"
x-server: &server
  image: busybox
  init: true
  restart: always
  command: [sh, -c, "echo $$NAME >/index.html; exec httpd -f"]
services:
  web: { <<: *server, environment: { NAME: web }, ports: ["${PORT}:80"] }
  db: { <<: *server, environment: { NAME: db }, restart: unless-stopped }
  agent: { <<: *server, network_mode: "service:web", command: [sleep, inf] }
  remote: { <<: *server, environment: { NAME: remote } }
"#;
/// The two ways to allocate addresses. Docker fails at a different request with each.
const IPAM_SETTINGS: [&str; 2] =
    [r#"{ driver: "null" }"#, "{ driver: netnode, config: [{ subnet: 10.9.0.0/24 }] }"];
const IMPORT_IMAGE: &str = "mkdir -p /tmp/image/bin && cp /usr/bin/busybox /tmp/image/bin &&
chroot /tmp/image /bin/busybox --install -s /bin && tar -C /tmp/image -c . | docker import - busybox";

pub(super) struct Site {
    pub(super) seed: u64,
    pub(super) a: Host,
    pub(super) b: Host,
    /// The file system that holds the hosts' disks. It is declared last, so that it outlives the hosts.
    _disks: Namespaces,
}

pub(super) struct Host {
    name: &'static str,
    address: &'static str,
    files: PathBuf,
    disk: PathBuf,
    /// `None` while the host is off.
    guest: Option<Debian>,
}

impl Site {
    /// Moves this thread into new namespaces, forms the cluster and starts the stacks. The seed selects the IPAM driver
    /// and Docker's `live-restore` setting.
    pub(super) fn start(files: &Path, programs: &Binaries, seed: u64) -> Result<Self> {
        set_apart().map_err(|why| anyhow!(why))?;
        start_router()?;
        let disks = Namespaces::new()?;
        let host = |name, address| -> Result<Host> {
            let (files, disk) = (files.to_owned(), disks.folder().join(name));
            let mut host = Host { name, address, files, disk, guest: None };
            host.install(programs, seed)?;
            Ok(host)
        };
        let (a, b) = (host("a", ADDRESS_OF_A)?, host("b", ADDRESS_OF_B)?);
        let token = a.run("netnode init >/dev/null 2>&1 && netdbctl token show 2>/dev/null")?;
        b.run(&format!("netnode join {} {ADDRESS_OF_A}", token.trim()))?;
        a.start_stack(BRIDGE, "web db agent")?;
        a.start_stack(NETNODE, "web db agent")?;
        b.start_stack(NETNODE, "remote")?;
        Ok(Self { seed, a, b, _disks: disks })
    }

    /// Collects the evidence after a failure.
    pub(super) fn describe(&self) -> String {
        let script = "journalctl --unit netnode --lines 30 | cut -c -400; netdbctl doctor; netdbctl ps
            docker inspect --format '{{.Name}} {{.State.Status}} {{.State.Error}}' $(docker ps --all --quiet)";
        [&self.a, &self.b]
            .map(|it| it.run(script).unwrap_or_else(|error| error.to_string()))
            .join("\n")
    }
}

impl Host {
    /// Runs a shell command, and returns its output.
    pub(super) fn run(&self, line: &str) -> Result<String> {
        self.guest.as_ref().with_context(|| format!("host {} is off", self.name))?.run(line)
    }

    pub(super) fn is_on(&self) -> bool {
        self.guest.is_some()
    }

    /// Boots the host, and waits until Docker has started.
    pub(super) fn switch_on(&mut self) -> Result<()> {
        let Self { name, address, .. } = *self;
        let guest =
            tokio::runtime::Runtime::new()?.block_on(Debian::boot_from(&self.files, &self.disk))?;
        // Like a real machine, the host keeps its MAC address, so that its neighbours' ARP caches stay valid.
        let (link, init) = (format!("{name}{}", guest.init()), guest.init());
        outside(&format!(
            "ip link add {link} up master switch type veth peer name eth0 address 02:00:00:00:00:0{name} netns {init}"
        ))?;
        self.guest = Some(guest);
        self.run(&format!(
            "ip address add {address}/24 dev eth0 && ip link set eth0 up && ip route add default via 192.0.2.9 &&
            systemctl start --no-block multi-user.target && systemctl start docker"
        ))
        .map(drop)
    }

    /// Switches the host off, either by an orderly shutdown or by a power cut.
    pub(super) fn switch_off(&mut self, is_orderly: bool) -> Result<()> {
        let guest = self.guest.take().context("the host is already off")?;
        let link = format!("{}{}", self.name, guest.init());
        guest.switch_off(is_orderly)?;
        // The kernel destroys the host's namespace in the background, and may already have deleted the link.
        let _ = outside(&format!("ip link delete {link}"));
        Ok(())
    }

    fn install(&mut self, programs: &Binaries, seed: u64) -> Result<()> {
        let write = |path: &str, text: &str| -> Result<PathBuf> {
            let path = self.disk.join("upper").join(path.trim_start_matches('/'));
            fs::create_dir_all(path.parent().context("the path has no directory")?)?;
            fs::write(&path, format!("{text}\n"))?;
            Ok(path)
        };
        fs::copy(&programs.netnode, write("/usr/bin/netnode", "")?)?;
        fs::copy(&programs.netdbctl, write("/usr/bin/netdbctl", "")?)?;
        // The programs may be those of a release that has no tunnel.
        let tunnel = programs.netnode.with_file_name(TUNNEL);
        if tunnel.exists() {
            fs::copy(tunnel, write(&format!("/usr/bin/{TUNNEL}"), "")?)?;
        }
        for unit in ["netnode.service", "netnode-docker.service", "netnode-docker.socket"] {
            let text = fs::read_to_string(root().join("node/package").join(unit))?;
            write(&format!("/usr/lib/systemd/system/{unit}"), &text)?;
        }
        write(CONFIG_FILE, VALID_CONFIG)?;
        write("/etc/hostname", self.name)?;
        write("/etc/resolv.conf", "nameserver 192.0.2.9")?;
        write(
            "/etc/docker/daemon.json",
            &format!(r#"{{"live-restore": {}}}"#, seed.is_multiple_of(3)),
        )?;
        let [automatic, with_subnet] = IPAM_SETTINGS;
        let ipam = if seed.is_multiple_of(2) { with_subnet } else { automatic };
        let network = format!("networks: {{ default: {{ driver: netnode, ipam: {ipam} }} }}");
        write(&format!("/srv/{}/compose.yml", BRIDGE.name), SERVICES)?;
        write(&format!("/srv/{}/compose.yml", NETNODE.name), &format!("{SERVICES}{network}"))?;
        self.switch_on()?;
        self.run(&format!("systemctl enable --now netnode && {IMPORT_IMAGE}")).map(drop)
    }

    fn start_stack(&self, Stack { name, port }: Stack, services: &str) -> Result<()> {
        let up = format!("docker compose up --detach --pull never {services}");
        self.run(&format!("cd /srv/{name} && PORT={port} {up}")).map(drop)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // A power cut is faster than a shutdown. It fails if the host is off already.
        let _ = self.switch_off(false);
    }
}

/// Runs a command on the router.
pub(super) fn outside(command: &str) -> Result<String> {
    by_hand(Path::new(OWN_NAMESPACE), command)
}

fn start_router() -> Result<()> {
    // Without a fixed address, a bridge changes its MAC address whenever a host is switched on or off.
    outside("ip link add switch up address 02:00:00:00:00:09 type bridge")?;
    outside("ip address add 192.0.2.9/24 dev switch")?;
    web::serve(Path::new(OWN_NAMESPACE), 80, "outside.example")?;
    let socket = UdpSocket::bind(std::net::SocketAddr::from((ROUTER, 53)))?;
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((_, client)) = socket.recv_from(&mut query) {
            // The client's host may have been switched off.
            let _ = dns_response(&query).map(|response| socket.send_to(&response, client));
        }
    });
    Ok(())
}

/// Resolves `outside.example` to the router, and answers NXDOMAIN for all other names.
fn dns_response(query: &[u8]) -> Option<Vec<u8>> {
    let (header, rest) = query.split_at_checked(12)?;
    let question = rest.get(..rest.iter().position(|byte| *byte == 0)? + 5)?;
    let exists = question.to_ascii_lowercase().starts_with(b"\x07outside\x07example\0");
    let has_record = exists && question.ends_with(&[0, 1, 0, 1]);
    let flags_and_counts =
        [0x81, if exists { 0x80 } else { 0x83 }, 0, 1, 0, has_record.into(), 0, 0, 0, 0];
    let mut response = [header.get(..2)?, &flags_and_counts, question].concat();
    if has_record {
        // An A record for the name in the question, with a TTL of 0.
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4].into_iter().chain(ROUTER));
    }
    Some(response)
}
