//! The `device` commands. A device's private key is generated here, and must never be sent to the daemon.

mod config;

use netnode_api::{
    client::Client,
    devices::{AddDevice, Device as ApiDevice, DeviceConfig, Key},
};
use serde::Serialize;
use x25519_dalek::{PublicKey, StaticSecret};

use super::{print_json, print_list, print_notes};
use crate::{
    Io,
    args::device::{Add, Device},
    failure::Failure,
    layout::{Cell, Column},
    text,
};

const COLUMNS: [Column; 7] = [
    Column::new("NAME", 8).essential(),
    Column::new("NETWORK", 7),
    Column::new("PORT", 5).right(),
    Column::new("LAST HANDSHAKE", 14).essential(),
    Column::new("ENDPOINT", 15),
    Column::new("RECEIVED", 8).right().low_priority(),
    Column::new("SENT", 8).right().low_priority(),
];

/// The JSON output of `device add`.
#[derive(Serialize)]
struct Added<'a> {
    #[serde(flatten)]
    config: &'a DeviceConfig,
    file: &'a str,
}

pub(super) async fn run(command: Device, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Device::Add(args) => add(&args, client, io).await,
        Device::Ls { format } => {
            let devices = client.devices().await?;
            print_list(io, format, &COLUMNS, &devices, cells)?;
            print_notes(io, format, devices.iter().map(|it| (&it.name, &it.notes)))
        }
        Device::Rm { name, network, json } => {
            let removed = client.remove_device(&name, network.as_deref()).await?;
            if json.json {
                return print_json(io, &removed);
            }
            Ok(writeln!(
                io.out,
                "Removed device {} from {}.",
                removed.name,
                removed.networks.join(", ")
            )?)
        }
    }
}

async fn add(args: &Add, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let (private_key, public_key) = match args.public_key {
        Some(public) => (None, public),
        None => generate_keys().map(|(private, public)| (Some(private), public))?,
    };
    let (name, network, endpoint) =
        (args.name.clone(), args.network.clone(), args.endpoint.clone());
    let config = client
        .add_device(&AddDevice { name, network, public_key, endpoint, port: args.port })
        .await?;
    if let Err(failure) = print_config(io, args, &config, private_key) {
        // The device would be unusable without its configuration.
        client.remove_device(&args.name, Some(&args.network)).await?;
        return Err(Failure::Failed(format!("the device was not added: {failure}")));
    }
    for warning in config.warnings.iter().filter(|_| !args.json.json) {
        writeln!(io.err, "warning: {}", text::escape_controls(warning))?;
    }
    Ok(())
}

/// Returns a private key and its public key.
fn generate_keys() -> Result<(Key, Key), Failure> {
    let mut private = [0; 32];
    getrandom::fill(&mut private)
        .map_err(|error| Failure::Failed(format!("failed to generate a key: {error}")))?;
    Ok((Key(private), Key(PublicKey::from(&StaticSecret::from(private)).to_bytes())))
}

fn print_config(
    io: &mut Io<'_>,
    args: &Add,
    config: &DeviceConfig,
    private_key: Option<Key>,
) -> Result<(), Failure> {
    let file = config::file(config, private_key, args.split_dns);
    if args.json.json {
        print_json(io, &Added { config, file: &file })?;
    } else if args.qr {
        let too_long =
            || Failure::Failed("its configuration is too long for a QR code; omit --qr".into());
        write!(io.out, "{}", config::qr_code(&file).ok_or_else(too_long)?)?;
    } else {
        write!(io.out, "{file}")?;
    }
    Ok(io.out.flush()?)
}

fn cells(device: &ApiDevice) -> Vec<Cell> {
    let age = |seconds: u64| format!("{} ago", text::age(seconds.saturating_mul(1000)));
    let size = |bytes: u64| Cell::new(text::size(bytes.try_into().unwrap_or(usize::MAX)));
    vec![
        Cell::new(&*device.name),
        Cell::new(&*device.network),
        Cell::new(device.port.to_string()),
        Cell::new(device.last_handshake_age_s.map_or("none".into(), age)),
        Cell::new(device.endpoint.map_or("-".into(), |at| at.to_string())),
        size(device.received_bytes),
        size(device.sent_bytes),
    ]
}
