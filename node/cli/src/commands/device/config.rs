//! Formats a device's settings as a wg-quick file, and as a QR code for the terminal.

use anstyle::Ansi256Color;
use netnode_api::devices::{DeviceConfig, DeviceDns, Key};
use qrcodegen::{QrCode, QrCodeEcc};

/// The keepalive interval, which is shorter than the UDP timeout of common NAT routers.
const KEEPALIVE_S: u16 = 25;
/// The width of the light border around a QR code, in modules.
const QUIET_ZONE: i32 = 4;

/// Formats the file. Only wg-quick accepts the `PostUp` commands that `split_dns` adds.
pub(super) fn file(config: &DeviceConfig, private_key: Option<Key>, split_dns: bool) -> String {
    let DeviceConfig { mtu, host_public_key, endpoint, .. } = config;
    let private_key = private_key.map_or("REPLACE_WITH_YOUR_PRIVATE_KEY".into(), String::from);
    let addresses =
        config.addresses.iter().map(|it| format!("{it}/{}", if it.is_ipv4() { 32 } else { 128 }));
    let addresses = addresses.collect::<Vec<_>>().join(", ");
    let allowed_ips = config.allowed_ips.join(", ");
    let dns = match &config.dns {
        Some(DeviceDns { server, domain }) if split_dns => format!(
            "PostUp = resolvectl default-route %i false\n\
             PostUp = resolvectl domain %i {domain}\n\
             PostUp = resolvectl dns %i {server}\n"
        ),
        Some(DeviceDns { server, domain }) => format!("DNS = {server}, {domain}\n"),
        None => String::new(),
    };
    format!(
        "[Interface]\n\
         PrivateKey = {private_key}\n\
         Address = {addresses}\n\
         MTU = {mtu}\n\
         {dns}\n\
         [Peer]\n\
         PublicKey = {host_public_key}\n\
         Endpoint = {endpoint}\n\
         AllowedIPs = {allowed_ips}\n\
         PersistentKeepalive = {KEEPALIVE_S}\n"
    )
}

/// Draws two rows of modules per line. Returns `None` if the text is too long.
pub(super) fn qr_code(text: &str) -> Option<String> {
    let code = QrCode::encode_text(text, QrCodeEcc::Low).ok()?;
    // Some scanners can't read inverted codes, so use the white and black that terminal themes don't change.
    let style = Ansi256Color(231).on(Ansi256Color(16));
    let modules = || -QUIET_ZONE..code.size() + QUIET_ZONE;
    let line = |y| {
        let cells = modules().map(|x| match (code.get_module(x, y), code.get_module(x, y + 1)) {
            (false, false) => '█',
            (false, true) => '▀',
            (true, false) => '▄',
            (true, true) => ' ',
        });
        format!("{style}{}{style:#}\n", cells.collect::<String>())
    };
    Some(modules().step_by(2).map(line).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qr_code_is_rendered_completely_within_80_columns() {
        let text = "x".repeat(400);
        let (code, drawing) =
            (QrCode::encode_text(&text, QrCodeEcc::Low).unwrap(), qr_code(&text).unwrap());
        assert_eq!(drawing.lines().count(), 39);
        for (line, y) in drawing.lines().zip((-QUIET_ZONE..).step_by(2)) {
            let cells: Vec<char> = line.chars().filter(|it| " ▀▄█".contains(*it)).collect();
            assert_eq!(cells.len(), 77);
            for (cell, x) in cells.into_iter().zip(-QUIET_ZONE..) {
                assert_eq!(" ▄".contains(cell), code.get_module(x, y));
                assert_eq!(" ▀".contains(cell), code.get_module(x, y + 1));
            }
        }
        assert_eq!(qr_code(&text.repeat(10)), None);
    }
}
