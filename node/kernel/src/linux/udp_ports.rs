//! Finds the owner of a UDP port in `/proc/net`, so that IPsec never delivers decrypted traffic to an
//! unprivileged process.

use std::{fs, io};

/// Whether the port is bound, and only by root. The kernel's tunnel sockets are listed as root's.
///
/// # Errors
/// `/proc` is not mounted.
pub fn is_roots_port(port: u16) -> io::Result<bool> {
    let mut owners = Vec::new();
    for file in ["/proc/net/udp", "/proc/net/udp6"] {
        match fs::read_to_string(file) {
            Ok(table) => owners.extend(owners_of(&table, port)),
            // The file for IPv6 is missing if the kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound && file.ends_with('6') => {}
            Err(error) => return Err(error),
        }
    }
    Ok(!owners.is_empty() && owners.iter().all(|user| *user == 0))
}

/// The UIDs of the sockets bound to this port.
fn owners_of(table: &str, port: u16) -> impl Iterator<Item = u32> {
    table.lines().skip(1).filter_map(move |line| {
        let mut columns = line.split_ascii_whitespace();
        let (_, number) = columns.nth(1)?.rsplit_once(':')?;
        let is_meant = u16::from_str_radix(number, 16) == Ok(port);
        columns.nth(5)?.parse().ok().filter(|_| is_meant)
    })
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use nix::unistd::geteuid;

    use super::*;

    #[test]
    fn udp_port_owner_is_the_uid_of_its_socket() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        assert_eq!(is_roots_port(port).unwrap(), geteuid().is_root());
        drop(socket);
        assert!(!is_roots_port(port).unwrap(), "nobody holds it");
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
                     1: 00000000:12B6 00000000:0000 07 00000000:00000000 00:00000000 00000000  1000        0 7 2 0 0\n";
        assert_eq!(owners_of(table, 4790).collect::<Vec<_>>(), [1000]);
        assert_eq!(owners_of(table, 4789).count(), 0);
    }
}
