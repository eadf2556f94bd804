//! The TUN device. This is the only file of the workspace that may contain unsafe code, and only for its ioctls.

use std::{
    fs::File,
    io::{self, Read, Write},
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd},
        unix::fs::OpenOptionsExt,
    },
};

use nix::{errno::Errno, libc};

use crate::offload::{self, Level};

/// `TUN_F_CSUM`, `TUN_F_TSO4` and `TUN_F_TSO6` in `linux/if_tun.h`.
const TCP_OFFLOADS: libc::c_ulong = 0x07;
/// `TUN_F_USO4` and `TUN_F_USO6`.
const UDP_OFFLOADS: libc::c_ulong = 0x60;
/// `TUN_F_UDP_TUNNEL_GSO` and `TUN_F_UDP_TUNNEL_GSO_CSUM`.
const TUNNEL_OFFLOADS: libc::c_ulong = 0x180;

/// An open, non-blocking TUN device. It reads and writes frames, each of which is an offload header and an IP packet.
pub(crate) struct Device {
    file: File,
    level: Level,
}

impl Device {
    /// Opens or creates the persistent device `name`, with the best offloads up to `limit` that the kernel supports.
    pub(crate) fn open(name: &str, limit: Level) -> io::Result<Self> {
        let mut options = File::options();
        let file =
            options.read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
        attach(&file, name)?;
        // A persistent device keeps the offloads and the header size of the previous process.
        set(&file, Setting::Offloads(0))?;
        let levels = [
            (Level::Tunnel, TCP_OFFLOADS | UDP_OFFLOADS | TUNNEL_OFFLOADS),
            (Level::Udp, TCP_OFFLOADS | UDP_OFFLOADS),
            (Level::Tcp, TCP_OFFLOADS),
            (Level::None, 0),
        ];
        for (level, offloads) in levels.into_iter().filter(|(level, _)| *level <= limit) {
            set(&file, Setting::HeaderLength(level.header_len()))?;
            if set(&file, Setting::Offloads(offloads)).is_ok() {
                set(&file, Setting::Persistent)?;
                return Ok(Self { file, level });
            }
        }
        Err(Errno::EOPNOTSUPP.into())
    }

    pub(crate) fn level(&self) -> Level {
        self.level
    }

    /// Reads one frame, or returns `None` if there is none.
    ///
    /// # Errors
    /// The link has been deleted.
    pub(crate) fn read<'a>(&self, buffer: &'a mut [u8]) -> io::Result<Option<&'a [u8]>> {
        match (&self.file).read(buffer) {
            Ok(length) => Ok(buffer.get(..length)),
            Err(error) if error.raw_os_error() == Some(libc::EBADFD) => Err(error),
            // Other errors concern one packet, which the kernel has dropped.
            Err(_) => Ok(None),
        }
    }

    /// Writes one frame. The kernel drops it if it is invalid or the link is down.
    pub(crate) fn write(&self, frame: &[u8]) {
        let result = (&self.file).write(frame);
        // Some kernels advertise an offload but reject its packets.
        if result.is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL)) {
            offload::split(self.level, frame, &mut bytes::BytesMut::new(), |packet| {
                let mut single = vec![0; self.level.header_len()];
                single.extend_from_slice(&packet);
                let _ = (&self.file).write(&single);
            });
        }
    }
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

#[derive(Clone, Copy)]
enum Setting {
    HeaderLength(usize),
    Offloads(libc::c_ulong),
    Persistent,
}

#[expect(unsafe_code, reason = "no maintained crate offers the tunnel offload")]
fn attach(file: &File, name: &str) -> io::Result<()> {
    if name.len() >= libc::IFNAMSIZ {
        return Err(Errno::EINVAL.into());
    }
    let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR;
    let flags = libc::c_short::try_from(flags).map_err(io::Error::other)?;
    // A `struct ifreq` holds the name, followed by a union that starts with the flags.
    let mut request = name.as_bytes().to_vec();
    request.resize(libc::IFNAMSIZ, 0);
    request.extend(flags.to_ne_bytes());
    request.resize(size_of::<libc::ifreq>(), 0);
    // SAFETY: the kernel reads and writes one `ifreq`, at any alignment, and `request` has that size.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) })?;
    Ok(())
}

#[expect(unsafe_code, reason = "no maintained crate offers the tunnel offload")]
fn set(file: &File, setting: Setting) -> io::Result<()> {
    let descriptor = file.as_raw_fd();
    let result = match setting {
        Setting::HeaderLength(length) => {
            let length = libc::c_int::try_from(length).map_err(io::Error::other)?;
            // SAFETY: the kernel reads one `int`, which outlives the call.
            unsafe { libc::ioctl(descriptor, libc::TUNSETVNETHDRSZ, &raw const length) }
        }
        // SAFETY: the argument is a number, so the kernel accesses no memory.
        Setting::Offloads(flags) => unsafe { libc::ioctl(descriptor, libc::TUNSETOFFLOAD, flags) },
        // SAFETY: the argument is a number, so the kernel accesses no memory.
        Setting::Persistent => unsafe {
            libc::ioctl(descriptor, libc::TUNSETPERSIST, libc::c_ulong::from(true))
        },
    };
    Errno::result(result)?;
    Ok(())
}
