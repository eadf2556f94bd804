//! `bench move`: times how long `netdbctl compose move` copies, syncs and verifies a volume, beside a plain
//! `tar | ssh tar` of the same volume between the same hosts.
//!
//! The service changes its host in each round, and both commands run on the source. Unlike in the other benchmarks,
//! Docker's data is on a disk, because syncing memory costs nothing.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
    process::ExitCode,
};

use anyhow::{Context, Result, bail};
use netdb_tests::{
    engines::{Engines, HOME, Machine},
    node::LAN_PROFILE,
};
use serde::Deserialize;
use tempfile::TempDir;
use xtask::shell::target_dir;

use super::{
    deploy::{run_on_debian, time, timed_output},
    engines,
    lines::{Line, Unit},
};

pub(super) const ABOUT: &str = "`netdbctl compose move` of a volume, beside `tar | ssh tar`";

/// The most that copying and verifying may take, as a multiple of the plain command's time.
const TARGET_RATIO: f64 = 1.3;
const FILES_PER_DIRECTORY: usize = 250;
const COMPOSE_FILE: &str = "\
services:
  db:
    image: bb
    command: [sh, -c, 'trap exit TERM; sleep 3600 & wait']
    volumes: [data:/data]
volumes:
  data:
";
const VOLUMES: [Volume; 2] = [
    Volume {
        project: "large",
        files: 1,
        file_bytes: 1_000_000_000,
        names: ["1 GB, copy", "1 GB, copy beside sync", "1 GB, stopped", "1 GB, whole command"],
    },
    Volume {
        project: "small",
        files: 50_000,
        file_bytes: 2_000,
        names: [
            "50,000 files, copy",
            "50,000 files, copy beside sync",
            "50,000 files, stopped",
            "50,000 files, whole command",
        ],
    },
];

struct Volume {
    project: &'static str,
    files: usize,
    file_bytes: u64,
    /// The names of the results.
    names: [&'static str; 4],
}

/// The output of `netdbctl compose move --json`.
#[derive(Deserialize)]
struct Moved {
    copy_ms: f64,
    stopped_ms: f64,
}

/// The durations of one round, in microseconds.
struct Round {
    plain: f64,
    plain_and_sync: f64,
    copy: f64,
    stopped: f64,
    whole: f64,
}

pub(super) fn run(options: &engines::Options) -> Result<ExitCode> {
    run_on_debian(options, measure)
}

async fn measure(rounds: u16) -> Result<Vec<Line>> {
    fs::create_dir_all(target_dir())?;
    let disk = TempDir::with_prefix_in("bench-move-", target_dir())?;
    let engines = Engines::on_debian_13("bench", 2).await?;
    let mut engines = engines.context("this machine can't run Docker on Debian 13")?;
    let disks = ["a", "b"].map(|name| disk.path().join(name));
    for (machine, disk) in engines.machines.iter_mut().zip(&disks) {
        fs::create_dir(disk)?;
        machine.shell(&format!("mkdir docker && mount --bind '{}' docker", disk.display())).await?;
        machine.start_docker(&[]).await?;
    }
    engines.cluster.nodes.iter_mut().for_each(|it| it.add_flags(LAN_PROFILE));
    engines.connect_by_ssh().await?;
    for machine in &engines.machines {
        // The home shows the host's folder without the mounts below it.
        machine.shell(&format!("mount --bind docker {HOME}/docker")).await?;
    }
    let [a, b] = &engines.machines[..] else { bail!("two hosts are required") };
    let mut lines = Vec::new();
    for volume in VOLUMES {
        let project = volume.project;
        fs::create_dir(a.folder().join(project))?;
        fs::write(a.folder().join(project).join("compose.yml"), COMPOSE_FILE)?;
        time(a, project, "netdbctl compose place --host a db")?;
        time(a, project, "netdbctl compose up")?;
        volume.fill(&disks[0].join(volume.mountpoint()))?;
        let mut samples = Vec::new();
        for (round, (source, target)) in
            (0..=rounds).zip([(a, (b, "b")), (b, (a, "a"))].into_iter().cycle())
        {
            eprintln!("{project} files: round {round} of {rounds}");
            samples.push(volume.copy_twice(source, target, round)?);
        }
        // The first round also sends the project to the second host.
        lines.extend(volume.lines(samples.split_at(1).1));
    }
    Ok(lines)
}

impl Volume {
    /// The path below Docker's data directory.
    fn mountpoint(&self) -> String {
        format!("volumes/{}_data/_data", self.project)
    }

    /// Writes random bytes, which SSH and the disk can't compress.
    fn fill(&self, mountpoint: &Path) -> Result<()> {
        let random = File::open("/dev/urandom")?;
        for number in 0..self.files {
            let directory = mountpoint.join((number / FILES_PER_DIRECTORY).to_string());
            fs::create_dir_all(&directory)?;
            let mut file = File::create(directory.join(number.to_string()))?;
            io::copy(&mut (&random).take(self.file_bytes), &mut file)?;
        }
        Ok(())
    }

    fn copy_twice(
        &self,
        source: &Machine,
        (target, target_name): (&Machine, &str),
        round: u16,
    ) -> Result<Round> {
        let (project, copy) = (self.project, format!("docker/plain/{}-{round}", self.project));
        time(target, ".", &format!("mkdir -p {copy}"))?;
        time(source, "docker", "sync -f .")?;
        let (from, to) = (self.mountpoint(), target.host.address);
        let pipeline = format!("tar -C {from} -c . | ssh {to} tar -C {HOME}/{copy} -x");
        let plain = time(source, "docker", &format!("bash -o pipefail -c '{pipeline}'"))?;
        let plain_and_sync = plain + time(target, "docker", "sync -f .")?;
        remove_large_copies(target, self)?;

        let line = format!("netdbctl compose move db {target_name} --yes --json");
        let (whole, output) = timed_output(source, project, &line)?;
        let Moved { copy_ms, stopped_ms } = serde_json::from_slice(&output)?;
        remove_large_copies(source, self)?;
        Ok(Round { plain, plain_and_sync, copy: copy_ms * 1e3, stopped: stopped_ms * 1e3, whole })
    }

    fn lines(&self, rounds: &[Round]) -> [Line; 4] {
        let line = |name, duration: fn(&Round) -> f64| {
            Line::new(name, Unit::Microseconds, &Vec::from_iter(rounds.iter().map(duration)))
        };
        let [copy, copy_beside_sync, stopped, whole] = self.names;
        let plain = line(copy, |it| it.plain).median;
        let plain_and_sync = line(copy, |it| it.plain_and_sync).median;
        [
            line(copy, |it| it.copy).aim(plain * TARGET_RATIO).beside(plain, "tar | ssh tar"),
            line(copy_beside_sync, |it| it.copy).beside(plain_and_sync, "tar | ssh tar, then sync"),
            line(stopped, |it| it.stopped),
            line(whole, |it| it.whole),
        ]
    }
}

/// Frees the space of the old copies on a host that doesn't run the service. Small files stay, because ext4 without a
/// journal creates files far more slowly after it has deleted many.
fn remove_large_copies(host: &Machine, volume: &Volume) -> Result<()> {
    if volume.files == 1 {
        time(host, "docker", "find . -type f -size +500M -delete")?;
    }
    time(host, "docker", "sync -f .").map(drop)
}
