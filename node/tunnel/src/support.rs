//! Decides which offloads the tunnel may use.
//!
//! The device reports which offloads exist. Some kernels accept an offload and then lose its packets without an error,
//! and only their version reveals that.

use std::env;

use netnode_tunnel_control::OFFLOADS_VARIABLE;
use nix::sys::utsname::uname;

use crate::offload::Level;

/// The most that the tunnel may use of each offload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    /// The packets that the tunnel reads from the device.
    pub(crate) device: Level,
    /// The packets that the tunnel merges before it writes them.
    pub(crate) merging: Level,
    /// Whether the UDP sockets send several datagrams in one call.
    pub(crate) sends_batches: bool,
}

impl Limits {
    pub(crate) fn of_this_host() -> Self {
        let setting = env::var(OFFLOADS_VARIABLE).unwrap_or_default();
        let release = uname().map(|system| system.release().to_string_lossy().into_owned());
        Self::new(&setting, &release.unwrap_or_default())
    }

    fn new(setting: &str, release: &str) -> Self {
        let device = match setting {
            "none" => Level::None,
            "tcp" => Level::Tcp,
            "udp" => Level::Udp,
            _ => Level::Tunnel,
        };
        let mut numbers = release.split(|character: char| !character.is_ascii_digit());
        let version =
            [(); 3].map(|()| numbers.next().and_then(|it| it.parse().ok()).unwrap_or(0_u32));
        // Before commit 3d010c8031e3, VXLAN takes merged datagrams for one packet.
        let drops_merged_vxlan = version < [6, 8, 5];
        // With some network cards, these kernels send wrong headers if all datagrams of a batch have the same size.
        // See https://github.com/tailscale/tailscale/issues/19777.
        let damages_batches = ([7, 0, 0]..[7, 1, 5]).contains(&version);
        Self {
            device,
            merging: if drops_merged_vxlan { device.min(Level::Tcp) } else { device },
            sends_batches: device > Level::None && !damages_batches,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offloads_are_avoided_on_the_kernels_that_lose_their_packets() {
        for (release, merging, sends_batches) in [
            ("5.10.0-33-amd64", Level::Tcp, true),
            ("6.8.4", Level::Tcp, true),
            ("6.8.5-060805-generic", Level::Tunnel, true),
            ("6.12.43+deb13-amd64", Level::Tunnel, true),
            ("7.0.2-6-pve", Level::Tunnel, false),
            ("7.1-rc1", Level::Tunnel, false),
            ("7.1.5", Level::Tunnel, true),
            ("", Level::Tcp, true),
        ] {
            let expected = Limits { device: Level::Tunnel, merging, sends_batches };
            assert_eq!(Limits::new("", release), expected, "{release}");
        }
    }

    #[test]
    fn the_setting_limits_all_offloads() {
        let expected = Limits { device: Level::None, merging: Level::None, sends_batches: false };
        assert_eq!(Limits::new("none", "7.3.0"), expected);
    }
}
