//! Checks that the target has room for the data, and nothing in its place. This module changes nothing.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    net::{TcpListener, UdpSocket},
    os::unix::fs::MetadataExt,
    path::PathBuf,
};

use netnode_api::compose::{DataStore, Move, shell_word};
use nix::sys::statvfs::statvfs;

use super::{
    super::{checkout::failed, containers, paths},
    Site,
    stores::Stores,
    vacancy::is_vacant,
};
use crate::{
    commands::compose::{
        deploy::moves::steps::{Engine, Image, Readiness, Survey},
        docker, sources,
    },
    failure::Failure,
    text,
};

/// The space that must stay free beside the copy, for the services' first writes and for netnode's own state.
const SPARE_BYTES: u64 = 64 << 20;
/// Each file wastes a part of a block, and each directory takes one.
const ENTRY_BYTES: u64 = 4096;

pub(super) fn run(site: &Site<'_>, survey: &Survey, is_placed: bool) -> Result<Readiness, Failure> {
    // The source lacks a store that its service has never used, but the service would use the target's.
    let declared = survey.layout.copied.values().flat_map(BTreeMap::values);
    let all = declared.chain(&survey.record.stores).cloned().collect();
    let record = Move { stores: all, ..survey.record.clone() };
    let stores = Stores::find(site.copy.directory(), &record)?;
    let (mut obstacles, own) = (Vec::new(), site.containers(&record)?);
    obstacles.extend(own.iter().map(|it| {
        format!(
            "it still has the container {0}. If you don't need it, remove it with `docker rm {0}`",
            shell_word(it.name())
        )
    }));
    if !is_placed && containers::of_project(site.project)?.values().flatten().count() > own.len() {
        obstacles.push(format!(
            "it has containers of project {}, but no placement. First name its services with `netdbctl compose place`",
            site.project
        ));
    }
    obstacles.extend(stores.check(&own)?);
    obstacles.extend(stores.existing().filter(|it| !is_vacant(it.1)).map(|(store, path)| {
        let remedy = match store {
            DataStore::Volume(name) => {
                format!("remove it with `docker volume rm {}`", shell_word(name))
            }
            DataStore::Path(_) => format!("remove {}, or else rename it", path.display()),
        };
        format!("{store} is not empty there. If you don't need that data, {remedy}")
    }));
    obstacles.extend(taken_ports(survey));
    let (engine, volumes) = information()?;
    let mut needs = BTreeMap::<_, (PathBuf, u64)>::new();
    for data in &survey.data {
        let path = stores.path(&data.store).unwrap_or(&volumes);
        let Some((above, found)) = path.ancestors().find_map(|it| Some((it, it.metadata().ok()?)))
        else {
            continue;
        };
        needs.entry(found.dev()).or_insert((above.into(), SPARE_BYTES)).1 +=
            data.bytes + data.entries * ENTRY_BYTES;
        if let Some(parent) =
            path.parent().filter(|it| data.is_sheltered && paths::is_reachable(it))
        {
            obstacles.push(format!(
                "all its users could read {}, which only a directory protects on host {}. Run `chmod o= {}` there",
                data.store,
                record.source.name,
                shell_word(&parent.to_string_lossy())
            ));
        }
    }
    for (path, bytes) in needs.into_values() {
        let found = statvfs(&path).map_err(|it| failed("read", &path, &it))?;
        let free = found.blocks_available().saturating_mul(found.fragment_size());
        obstacles.extend((free < bytes).then(|| {
            let (free, bytes) = (text::size(free), text::size(bytes));
            format!("it has {free} free in {}, but needs {bytes}. Free some space", path.display())
        }));
    }
    Ok(Readiness { engine, images: images(survey.layout.images.values())?, obstacles })
}

/// The published ports with which a service couldn't start here. Docker keeps a socket on each port that it publishes.
fn taken_ports(survey: &Survey) -> impl Iterator<Item = String> {
    let running = survey.layout.ports.iter().filter(|it| survey.record.running.contains(it.0));
    running.flat_map(|(name, ports)| {
        ports.iter().filter_map(move |(address, is_udp)| {
            let error = if *is_udp { UdpSocket::bind(address).err() } else { TcpListener::bind(address).err() };
            let error = error.filter(|it| matches!(it.kind(), ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable))?;
            Some(format!("service {name} couldn't publish {address} there: {error}. Free that port, or change `ports:`"))
        })
    })
}

/// The images with these names, as far as they exist.
pub(super) fn images<'a>(
    names: impl Iterator<Item = &'a String>,
) -> Result<BTreeMap<String, Image>, Failure> {
    let found = containers::inspect_images(&names.collect())?.into_iter();
    let image =
        |it: containers::Image| Image { digest: it.digest(), bytes: it.size, has_name: true };
    Ok(found.map(|(name, it)| (name, image(it))).collect())
}

pub(super) fn engine() -> Result<Engine, Failure> {
    Ok(information()?.0)
}

/// Also returns the directory of Docker's volumes.
fn information() -> Result<(Engine, PathBuf), Failure> {
    let format = "[{{json .Architecture}},{{json .DockerRootDir}},{{json .SecurityOptions}}]";
    let (architecture, directory, options): (String, PathBuf, Option<Vec<String>>) =
        sources::parse(&docker::run(&["info", "--format", format])?)?;
    // With `userns-remap`, Docker names its directory after the IDs.
    let is_remapped = options.iter().flatten().any(|it| it == "name=userns");
    let root = directory.file_name().filter(|_| is_remapped);
    let root = root.map_or("0.0".into(), |it| it.display().to_string());
    Ok((Engine { architecture, root }, directory.join("volumes")))
}
