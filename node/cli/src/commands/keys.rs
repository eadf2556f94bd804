//! The `keys`, `token` and `join` commands, which show and rotate cluster keys and join tokens.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use netnode_api::{
    client::Client,
    keys::{Keys as Keyring, RotateToken, Rotation, RotationStep, Token as JoinToken},
};

use super::{join_host_names, print_json, print_list};
use crate::{
    Io,
    args::{
        Format,
        keys::{Expiry, Keys, Token},
    },
    failure::Failure,
    layout::{Cell, Column},
    terminal::Tone,
    text,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const COLUMNS: [Column; 4] = [
    Column::new("KEY", 8),
    Column::new("EPOCH", 5).right(),
    Column::new("USE", 9),
    Column::new("HELD BY", 7).titled("HOSTS"),
];

pub(super) async fn run(command: Keys, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Keys::List { format } => list(client, io, format).await,
        Keys::Rotate { wait, json } => rotate(client, io, wait, json.json).await,
    }
}

async fn list(client: &Client, io: &mut Io<'_>, format: Format) -> Result<(), Failure> {
    let keys = client.keys().await?;
    if format.json {
        return print_json(io, &keys);
    }
    print_list(io, format, &COLUMNS, &keys.keys, |key| {
        let held = format!("{} of {}", key.held_by, keys.live);
        vec![
            Cell::new(&*key.id),
            Cell::new(key.epoch.to_string()),
            if key.primary {
                Cell::new("seals").on_terminal("primary").tone(Tone::Good)
            } else {
                Cell::new("opens only").on_terminal("decrypt only").tone(Tone::Dimmed)
            },
            Cell::new(held),
        ]
    })?;
    if format.jsonl || keys.rotation == Rotation::Idle {
        return Ok(());
    }
    writeln!(io.out, "{}", describe_rotation(&keys.rotation))?;
    if let Some(hosts) = stragglers(&keys) {
        writeln!(
            io.out,
            "the rotation is continuing without {hosts}, which did not install the key in time"
        )?;
    }
    Ok(())
}

fn stragglers(keys: &Keyring) -> Option<String> {
    (!keys.stragglers.is_empty()).then(|| join_host_names(&keys.stragglers))
}

/// Whether the key rotation has finished, or waits only for hosts that are listed as lagging behind (`stragglers`).
fn is_rotation_complete(keys: &Keyring) -> bool {
    match &keys.rotation {
        Rotation::Idle => true,
        Rotation::Removing(step) => {
            step.waiting_for.iter().all(|id| keys.stragglers.iter().any(|who| who.id == *id))
        }
        Rotation::Installing(_) | Rotation::Using(_) => false,
    }
}

async fn rotate(client: &Client, io: &mut Io<'_>, wait: bool, json: bool) -> Result<(), Failure> {
    let before = client.keys().await?;
    let mut now = client.rotate_keys().await?;
    if !wait {
        if json {
            return print_json(io, &now);
        }
        return Ok(writeln!(
            io.out,
            "key rotation started; run `netdbctl keys list` to see its progress"
        )?);
    }
    let mut last_printed = String::new();
    while !is_rotation_complete(&now) || primary_epoch(&now) <= primary_epoch(&before) {
        let step = describe_rotation(&now.rotation);
        if step != last_printed {
            writeln!(io.err, "{step}")?;
            last_printed = step;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        now = client.keys().await?;
    }
    if json {
        return print_json(io, &now);
    }
    let key = now.keys.iter().find(|key| key.primary).map_or("?", |key| &key.id);
    let but = stragglers(&now).map_or_default(|hosts| format!(" except {hosts}"));
    Ok(writeln!(
        io.out,
        "every running host{but} now encrypts with key {key} (epoch {})",
        primary_epoch(&now)
    )?)
}

/// The epoch (sequence number) of the cluster key that this host encrypts with.
fn primary_epoch(keys: &Keyring) -> u64 {
    keys.keys.iter().find(|key| key.primary).map_or(0, |key| key.epoch)
}

fn describe_rotation(rotation: &Rotation) -> String {
    let waiting = |what: &str, step: &RotationStep, done: &str| {
        let nodes: Vec<_> = step.waiting_for.iter().map(|id| text::short_id(id)).collect();
        let rest = if nodes.is_empty() {
            done.to_owned()
        } else {
            format!("waiting for {}", nodes.join(", "))
        };
        format!("rotation: {what} key {}; {rest}", text::short_id(&step.key))
    };
    match rotation {
        Rotation::Idle => "rotation: starting".to_owned(),
        Rotation::Installing(step) => waiting("installing", step, "every running host has the key"),
        Rotation::Using(step) => waiting(
            "switching to",
            step,
            "every running host now uses the key, and old keys are accepted until `key_retire_after` has elapsed",
        ),
        Rotation::Removing(step) => {
            waiting("removing keys older than", step, "every running host has removed the old keys")
        }
    }
}

pub(super) async fn token(command: Token, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Token::Show { json } => print_token(io, &client.token().await?, json.json),
        Token::Rotate { expires, json } => {
            let expires_after_secs = expires.map(|expiry| match expiry {
                Expiry::After(secs) => secs,
                Expiry::Never => 0,
            });
            let request = RotateToken { expires_after_secs };
            print_token(io, &client.rotate_token(&request).await?, json.json)
        }
    }
}

/// Prints only the token to standard output, so that scripts can capture it.
fn print_token(io: &mut Io<'_>, token: &JoinToken, json: bool) -> Result<(), Failure> {
    if json {
        return print_json(io, token);
    }
    writeln!(io.out, "{}", token.text)?;
    io.out.flush()?;
    match token.expires_us {
        Some(us) => {
            Ok(writeln!(io.err, "token {} is valid until {}", token.id, text::timestamp(us))?)
        }
        None => Ok(writeln!(io.err, "token {} is valid until it is rotated", token.id)?),
    }
}

pub(super) async fn join(client: &Client, io: &mut Io<'_>, json: bool) -> Result<(), Failure> {
    let token = client.token().await?;
    if json {
        return print_json(io, &token);
    }
    // A person would paste the command into a shell, whose history keeps it.
    let action = if io.terminal.width.is_some() {
        writeln!(io.out, "netnode join {}\n{}", token.address, token.text)?;
        "Run this command on the new host, and enter the token when asked. The command"
    } else {
        writeln!(io.out, "netnode join {} {}", token.text, token.address)?;
        "Run this command on the new host. It"
    };
    io.out.flush()?;
    writeln!(io.err, "{action} also starts the netnode service, if one is installed.")?;
    if let Ok(address) = token.address.parse::<SocketAddr>()
        && client.wireguard().await.is_ok_and(|wireguard| wireguard.on)
    {
        let reach = match address.ip() {
            IpAddr::V4(ip) if ip.is_private() => {
                "is private, so hosts at other sites must use the public address or, preferably,"
            }
            _ => "may change, so consider using",
        };
        writeln!(
            io.err,
            "The address {} {reach} a DNS name. To include that name in this command, set \
             `wireguard_endpoint` on the public host.",
            address.ip()
        )?;
    }
    let until = token
        .expires_us
        .map(|us| writeln!(io.err, "The token is valid until {}.", text::timestamp(us)));
    Ok(until.unwrap_or(Ok(()))?)
}
