//! Runs one end of a wireguard-go tunnel.

use std::{
    io::{BufRead, BufReader, Write},
    net::Ipv4Addr,
    os::unix::net::UnixStream,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Result, ensure};
use netdb_tests::{
    hosts::Host,
    namespaces::{by_hand, inside},
    wait::until,
};

/// The private and public keys of the example in RFC 7748, section 6.1.
const KEYS: [(&str, &str); 2] = [
    (
        "77076d0a7318a57d3c16c17251b26645df4c2f87ebc0992ab177fba51db92c2a",
        "8520f0098930a754748b7ddcb43ef75a0dbf3a0d26381af4eba4a98eaa9b4e6a",
    ),
    (
        "5dab087e624a8a4b79e17f8b83800ee66f3bb1292618b6fd1c2f8b27ff88e0eb",
        "de9edb7d7b7dc1b4d35b61c2ece435373f8343c85b78674dadfc7e146f882b4f",
    ),
];
const PORT: u16 = 51_820;
/// The path of wireguard-go's control socket is fixed, so each process gets a directory of its own.
const START_SCRIPT: &str = r#"mount -t tmpfs none /run && exec "$0" --foreground wg0"#;

pub(super) struct WireGuardGo {
    process: Child,
    /// This end's address inside the tunnel.
    pub(super) address: Ipv4Addr,
}

impl WireGuardGo {
    /// Starts the first or the second end on `host`. `other` is the address of the other host.
    pub(super) async fn start(
        program: &Path,
        host: &Host,
        other: Ipv4Addr,
        is_first: bool,
    ) -> Result<Self> {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", START_SCRIPT]).arg(program);
        command.env("WG_PROCESS_FOREGROUND", "1").stdout(Stdio::null());
        let process = inside(&host.namespace, || command.spawn())??;
        let tunnel =
            Self { process, address: Ipv4Addr::new(198, 51, 100, if is_first { 1 } else { 2 }) };
        // The script has replaced `/run` by the time that the link exists.
        let has_link = async || by_hand(&host.namespace, "ip link set wg0 mtu 1420 up");
        until("wireguard-go creates its link", has_link).await?;
        let socket = format!("/proc/{}/root/run/wireguard/wg0.sock", tunnel.pid());
        let mut control =
            until("wireguard-go listens", async || Ok(UnixStream::connect(&socket)?)).await?;
        let [(private, _), (_, public)] = if is_first { KEYS } else { [KEYS[1], KEYS[0]] };
        write!(
            control,
            "set=1\nprivate_key={private}\nlisten_port={PORT}\npublic_key={public}\nendpoint={other}:{PORT}\n\
             allowed_ip=198.51.100.0/24\n\n"
        )?;
        let mut response = String::new();
        BufReader::new(control).read_line(&mut response)?;
        ensure!(
            response.trim() == "errno=0",
            "wireguard-go rejected its configuration: {response}"
        );
        by_hand(&host.namespace, &format!("ip address add {}/24 dev wg0", tunnel.address))?;
        Ok(tunnel)
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }
}

impl Drop for WireGuardGo {
    fn drop(&mut self) {
        // An error only means that the process has already ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
