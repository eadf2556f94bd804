//! The `device` commands. A device's private key is generated here, and must never be sent to the daemon.

mod config;

use netnode_api::{
    client::Client,
    devices::{AddDevice, Device as ApiDevice, DeviceConfig, Key, RemoveDevice, UpdateDevice},
};
use serde::Serialize;
use x25519_dalek::{PublicKey, StaticSecret};

use super::{print_json, print_list, print_notes, warn};
use crate::{
    Io,
    args::device::{Add, Device, File, Update},
    failure::Failure,
    layout::{Cell, Column},
    text,
};

const COLUMNS: [Column; 8] = [
    Column::new("NAME", 8).essential(),
    Column::new("NETWORK", 7),
    Column::new("PORT", 5).right(),
    Column::new("LAST HANDSHAKE", 14).essential(),
    Column::new("ENDPOINT", 15),
    Column::new("RECEIVED", 8).right().low_priority(),
    Column::new("SENT", 8).right().low_priority(),
    Column::new("HOST", 6),
];

/// The JSON output of `device add` and `device update`.
#[derive(Serialize)]
struct Added<'a> {
    #[serde(flatten)]
    config: &'a DeviceConfig,
    file: &'a str,
}

pub(super) async fn run(command: Device, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Device::Add(args) => add(&args, client, io).await,
        Device::Update(Update { name, network: networks, move_here, file, json }) => {
            let update = UpdateDevice { networks, endpoint: file.endpoint.clone(), move_here };
            let config = client.update_device(&name, &update).await?;
            print_config(io, &config, None, (&file, json.json, false))?;
            if json.json { Ok(()) } else { warn(io, &config.warnings) }
        }
        Device::Ls { format } => {
            let devices = client.devices().await?;
            print_list(io, format, &COLUMNS, &devices, cells)?;
            print_notes(io, format, devices.iter().map(|it| (&it.name, &it.notes)))
        }
        Device::Rm { name, network, host, json } => {
            let removed = client.remove_device_with(&name, &RemoveDevice { network, host }).await?;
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
    let (name, endpoint, mut networks) =
        (args.name.clone(), args.file.endpoint.clone(), args.network.iter().cloned());
    let (network, more_networks) = (networks.next().unwrap_or_default(), networks.collect());
    let request = AddDevice { name, network, more_networks, public_key, endpoint, port: args.port };
    let config = client.add_device(&request).await?;
    if let Err(failure) =
        print_config(io, &config, private_key, (&args.file, args.json.json, args.qr))
    {
        // Roll back the addition, because the device is unusable if its configuration could not be printed.
        for network in &args.network {
            client.remove_device(&args.name, Some(network)).await?;
        }
        return Err(Failure::Failed(format!("the device was not added: {failure}")));
    }
    if args.json.json { Ok(()) } else { warn(io, &config.warnings) }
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
    config: &DeviceConfig,
    private_key: Option<Key>,
    (options, is_json, is_qr): (&File, bool, bool),
) -> Result<(), Failure> {
    let shown =
        DeviceConfig { dns: config.dns.clone().filter(|_| !options.no_dns), ..config.clone() };
    let file = config::file(&shown, private_key, options.split_dns);
    if is_json {
        print_json(io, &Added { config, file: &file })?;
    } else if is_qr {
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
    let size = |bytes: u64| Cell::new(text::size(bytes));
    vec![
        Cell::new(&*device.name),
        Cell::new(&*device.network),
        Cell::new(device.port.to_string()),
        Cell::new(device.last_handshake_age_s.map_or("none".into(), age)),
        Cell::new(device.endpoint.map_or("-".into(), |at| at.to_string())),
        size(device.received_bytes),
        size(device.sent_bytes),
        Cell::new(&*device.host),
    ]
}
