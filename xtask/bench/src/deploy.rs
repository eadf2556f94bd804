//! `bench deploy`: times `netdbctl compose up` for a stack on two hosts, beside `docker compose up -d` for the whole
//! stack on one host's bridge, in alternating rounds.
//!
//! The services form layers, of which each depends on the one before, on the other host. None has a health check,
//! because Compose looks at those only twice a second.

use std::{
    env,
    fmt::Write,
    fs,
    process::{Command, ExitCode},
    time::Instant,
};

use anyhow::{Context, Result, bail, ensure};
use netdb_tests::{
    engines::{Debian, Engines, HOME, Machine},
    node::LAN_PROFILE,
};

use super::{
    engines,
    lines::{Line, Unit},
    programs::build_shell,
};

pub(super) const ABOUT: &str =
    "`netdbctl compose up` on two hosts, beside `docker compose up` on one";

/// The most that a deployment may take, as a multiple of Compose's time.
const TARGET_RATIO: f64 = 1.5;
/// The layers, the services in each, and the names of the results without and with a change.
const STACKS: [(usize, usize, [&str; 2]); 2] = [
    (4, 1, ["4 services, no change", "4 services, one change"]),
    (5, 10, ["50 services, no change", "50 services, one change"]),
];
/// The suffix of each side's directory, and its command.
const SIDES: [(&str, &str); 2] =
    [("split", "netdbctl compose up"), ("whole", "docker compose up -d")];

pub(super) fn run(options: &engines::Options) -> Result<ExitCode> {
    run_on_debian(options, measure)
}

/// Runs a benchmark whose hosts need the root file system of Debian 13.
pub(super) fn run_on_debian(
    options: &engines::Options,
    measure: impl AsyncFnOnce(u16) -> Result<Vec<Line>>,
) -> Result<ExitCode> {
    engines::run_with(options, prepare_debian, measure)
}

/// Passes the root file system of Debian 13 to the child process of a benchmark.
pub(super) fn prepare_debian(child: &mut Command) -> Result<()> {
    let variable = Debian::Trixie.variable();
    if env::var_os(&variable).is_none() {
        child.env(&variable, xtask::tools::deploy_benchmark(&build_shell())?);
    }
    Ok(())
}

async fn measure(rounds: u16) -> Result<Vec<Line>> {
    let engines = Engines::start_on("bench", &[Some(Debian::Trixie); 2]).await?;
    let mut engines = engines.context("this machine can't run Docker on Debian 13")?;
    engines.cluster.nodes.iter_mut().for_each(|it| it.add_flags(LAN_PROFILE));
    engines.connect_by_ssh().await?;
    let [host, peer] = &engines.machines[..] else { bail!("two hosts are required") };
    let mut lines = Vec::new();
    for (layers, width, names) in STACKS {
        let directories = SIDES.map(|(side, _)| format!("{side}{width}"));
        for directory in &directories {
            fs::create_dir(host.folder().join(directory))?;
            fs::write(host.folder().join(directory).join("compose.yml"), file(layers, width)?)?;
        }
        let [split, _] = &directories;
        for (first, name) in ["a", "b"].into_iter().enumerate() {
            let services = (first..layers)
                .step_by(2)
                .flat_map(|it| (0..width).map(move |n| format!(" s{it}-{n}")));
            time(
                host,
                split,
                &format!("netdbctl compose place --host {name}{}", String::from_iter(services)),
            )?;
        }
        let mut samples: [[Vec<f64>; 2]; 2] = Default::default();
        for round in 0..=rounds {
            eprintln!("{} services: round {round} of {rounds}", layers * width);
            for ((directory, (_, command)), [same, changed]) in
                directories.iter().zip(SIDES).zip(&mut samples)
            {
                fs::write(host.folder().join(directory).join(".env"), format!("ROUND={round}\n"))?;
                let times = (time(host, directory, command)?, time(host, directory, command)?);
                // The first round creates all containers.
                if round > 0 {
                    changed.push(times.0);
                    same.push(times.1);
                }
            }
        }
        let [ours, plain] = samples;
        for ((name, ours), plain) in names.into_iter().zip(ours).zip(plain) {
            let plain = Line::new(name, Unit::Microseconds, &plain).median;
            let line = Line::new(name, Unit::Microseconds, &ours).aim(plain * TARGET_RATIO);
            lines.push(line.beside(plain, "Compose on one host, same run"));
        }
    }
    let logins: Result<Vec<_>> =
        (0..rounds).map(|_| time(host, ".", &format!("ssh {} true", peer.host.address))).collect();
    lines.push(Line::new("SSH login", Unit::Microseconds, &logins?));
    Ok(lines)
}

/// The variable `ROUND` changes the last service.
fn file(layers: usize, width: usize) -> Result<String> {
    let mut text = String::from("services:\n");
    for (layer, number) in (0..layers).flat_map(|it| (0..width).map(move |n| (it, n))) {
        writeln!(text, "  s{layer}-{number}:\n    image: bb\n    stop_signal: KILL")?;
        if let Some(before) = layer.checked_sub(1) {
            writeln!(text, "    depends_on: [s{before}-{number}]")?;
        }
    }
    Ok(text + "    environment: [ROUND=$ROUND]\n")
}

/// Returns the duration of a command in microseconds.
pub(super) fn time(host: &Machine, directory: &str, line: &str) -> Result<f64> {
    Ok(timed_output(host, directory, line)?.0)
}

/// Like [`time`], and also returns the command's standard output.
pub(super) fn timed_output(host: &Machine, directory: &str, line: &str) -> Result<(f64, Vec<u8>)> {
    let mut command = host.docker_client("sh");
    command.args([
        "-c",
        &format!("PATH=/usr/local/bin:/usr/bin; cd {HOME}/{directory} && exec {line}"),
    ]);
    let began = Instant::now();
    let done = command.output()?;
    ensure!(done.status.success(), "`{line}` failed: {}", String::from_utf8_lossy(&done.stderr));
    Ok((began.elapsed().as_secs_f64() * 1e6, done.stdout))
}
