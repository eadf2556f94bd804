//! `bench docs`: runs the benchmarks, and regenerates the tables of figures in the README and the manual.
//!
//! `docs/internals/figures.json` is the only source of these figures. It is saved after each benchmark, so a run that fails halfway
//! can be continued with `--only`.

mod results;
mod tables;

use std::{
    fs::{self, File},
    process::{Command, ExitCode},
};

use anyhow::{Context, Result};
use clap::{Args, builder::PossibleValuesParser};
use xtask::{
    shell::{cargo, root, target_dir, xtask_path},
    tools,
};

use self::{results::Figures, tables::AllFigures};
use super::{
    programs::{Programs, build_shell},
    unit,
};

pub(super) const ABOUT: &str =
    "all benchmarks, to regenerate the tables in the README and the manual";

const SOURCE: &str = "docs/internals/figures.json";
const PAGES: [&str; 3] =
    ["README.md", "docs/internals/performance.md", "docs/reference/comparison.md"];

/// A benchmark's name, its command line, and the function that parses its output. In the command line, `DIR` stands for
/// the directory with the release builds of the programs.
type Benchmark = (&'static str, &'static str, fn(&str) -> Result<Figures>);

const BENCHMARKS: [Benchmark; 20] = [
    (
        "cluster",
        "xtask bench cluster --json --loss 0 --only-real --only idle,create,burst --programs DIR",
        results::cluster,
    ),
    (
        "faults",
        "xtask bench cluster --json --loss 0 --only-real --only kill,heal --programs DIR",
        results::cluster,
    ),
    ("dataplane", "xtask bench dataplane --json --swarm --programs DIR", results::lines),
    ("encryption", "xtask bench encryption --json --programs DIR", results::lines),
    ("engines", "xtask bench engines --json --programs DIR", results::lines),
    ("bridge", "xtask bench bridge --json --rounds 30 --programs DIR", results::lines),
    ("commands", "xtask bench commands --json --programs DIR", results::lines),
    ("deploy", "xtask bench deploy --json --programs DIR", results::lines),
    ("move", "xtask bench move --json --rounds 5 --programs DIR", results::lines),
    ("idle", "xtask bench idle --json --programs DIR", results::lines),
    ("discovery", "xtask bench discovery --json --programs DIR", results::lines),
    ("services", "xtask bench services --json --programs DIR", results::lines),
    ("scale", "xtask bench scale --json --programs DIR", results::lines),
    ("policies", "xtask bench policies --json --programs DIR", results::lines),
    ("dns", "xtask bench dns --json --programs DIR", results::dns),
    ("dashboard", "tests/dashboard-bench DIR", results::text),
    ("wireguard", "tests/vm/run -t 600 -- tests/vm/wireguard-bench DIR", results::text),
    ("core", "xtask bench core --json", results::core),
    ("mixed", "cargo bench --package netdb-embedded --bench mixed", results::text),
    (
        "relays",
        "cargo run --release --package netdb-sim -- run --json --scenario routers-idle",
        results::simulation,
    ),
];

#[derive(Args)]
pub(crate) struct Options {
    /// Run only these benchmarks, and keep the other figures [default: all, which takes 40 minutes and needs root]
    #[arg(
        long,
        value_name = "NAME,NAME",
        value_delimiter = ',',
        value_parser = PossibleValuesParser::new(BENCHMARKS.map(|(name, ..)| name))
    )]
    only: Vec<String>,
    /// Measure nothing, and write the tables from docs/internals/figures.json
    #[arg(long, conflicts_with = "only")]
    render: bool,
    #[command(flatten)]
    programs: Programs,
}

pub(super) fn run(options: &Options) -> Result<ExitCode> {
    let mut figures = load()?;
    if !options.render {
        options.programs.build()?;
        tools::benchmarks(&build_shell());
        for benchmark @ (name, ..) in BENCHMARKS {
            if options.only.is_empty() || options.only.iter().any(|only| only == name) {
                let measured = measure(benchmark, &options.programs).with_context(|| {
                    format!("benchmark {name} failed. The figures before it are saved; continue with --only")
                })?;
                figures.insert(name.to_owned(), measured);
                write(SOURCE, &(serde_json::to_string_pretty(&figures)? + "\n"))?;
            }
        }
    }
    for page in PAGES {
        write(page, &tables::regenerate(&read(page)?, &figures).context(page)?)?;
    }
    println!("The tables in {} are up to date.", PAGES.join(", "));
    Ok(ExitCode::SUCCESS)
}

fn measure((name, line, parse): Benchmark, programs: &Programs) -> Result<Figures> {
    let mut words = line.split(' ');
    let mut command = match words.next().unwrap_or_default() {
        "xtask" => Command::new(xtask_path()?),
        "cargo" => cargo([]),
        script => Command::new(root().join(script)),
    };
    command.args(words.map(|word| if word == "DIR" { programs.directory() } else { word.into() }));
    // Use the environment of the packaged systemd service, so that the results match a real installation.
    command.envs(unit::environment(unit::PACKAGED.as_ref())?);
    let output = target_dir().join(format!("bench-docs-{name}.txt"));
    let status = build_shell().run(command.stdout(File::create(&output)?));
    // Some benchmarks exit with an error when they miss a performance target. Use their results anyway, as long as no
    // value is missing from the output.
    let figures = parse(&fs::read_to_string(&output)?);
    figures
        .and_then(|figures| tables::select(name, &figures))
        .or_else(|error| status.and(Err(error)))
}

fn load() -> Result<AllFigures> {
    serde_json::from_str(&read(SOURCE)?).with_context(|| format!("failed to parse {SOURCE}"))
}

fn read(path: &str) -> Result<String> {
    fs::read_to_string(root().join(path)).with_context(|| format!("failed to read {path}"))
}

fn write(path: &str, text: &str) -> Result<()> {
    fs::write(root().join(path), text).with_context(|| format!("failed to write {path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_benchmark_tables_match_figures_json() {
        for page in PAGES {
            let text = read(page).unwrap();
            let is_current = tables::regenerate(&text, &load().unwrap()).unwrap() == text;
            assert!(is_current, "{page} is outdated: run `cargo xtask bench docs --render`");
        }
    }
}
