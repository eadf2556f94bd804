//! Adds licence notices to the container image and the packages. For system files copied from this machine, the notices
//! come from the Debian packages that own those files.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use serde_json::Value;

use super::{copy, run};

const COMMON_LICENCES: &str = "/usr/share/common-licenses";
const OWN_DOCS: &str = "usr/share/doc/netnode";

/// Adds the licences of netnode and its crates, the notices of the packages that own `files`, and a list of their sources.
pub(super) fn add(files: &BTreeSet<&str>, root: &Path) -> Result<()> {
    let (mut notices, mut sources) = (BTreeSet::new(), BTreeSet::new());
    for file in files {
        let package = owner(Path::new(file))?;
        let format = "--showformat=${source:Package}=${source:Version}\n";
        sources.insert(run(Command::new("dpkg-query").args(["--show", format, &package]))?);
        let name = package.split_once(':').map_or(&*package, |(name, _architecture)| name);
        notices.insert(PathBuf::from(format!("/usr/share/doc/{name}/copyright")));
    }
    // Copy all common licences. Copyright files refer to them in free text, so picking only the referenced ones could
    // miss some.
    for licence in fs::read_dir(COMMON_LICENCES).context(COMMON_LICENCES)? {
        notices.insert(licence?.path());
    }
    // `os-release` tells users which distribution provides the source packages.
    notices.insert("/etc/os-release".into());
    copy(notices, root)?;
    let docs = root.join(OWN_DOCS);
    fs::create_dir_all(&docs)?;
    fs::write(docs.join("LICENSE-MIT"), include_str!("../../../LICENSE-MIT"))?;
    fs::write(docs.join("LICENSE-APACHE"), include_str!("../../../LICENSE-APACHE"))?;
    add_crates(&docs.join("crates"))?;
    Ok(fs::write(docs.join("source-packages"), String::from_iter(sources))?)
}

/// Copies the licence files of the crates that are compiled into the programs, each into a directory of its own.
pub fn add_crates(to: &Path) -> Result<()> {
    let cargo = |arguments: &str| {
        run(Command::new(env!("CARGO"))
            .args(arguments.split(' '))
            .current_dir(env!("CARGO_MANIFEST_DIR")))
    };
    let used = cargo(
        "tree --locked -p netnode -p netnode-cli -p netnode-cni -p netnode-tunnel -e normal,no-proc-macro --prefix none",
    )?;
    let metadata: Value =
        cargo("metadata --locked --format-version 1 --filter-platform host-tuple")?.parse()?;
    for package in metadata
        .get("packages")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter(|it| it["source"].is_string())
    {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        let (name, version) = (field("name"), field("version"));
        if !used.lines().any(|line| line.split(' ').take(2).eq([name, &format!("v{version}")])) {
            continue;
        }
        let directory = to.join(format!("{name}-{version}"));
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("SPDX"), field("license"))?;
        let source = Path::new(field("manifest_path")).with_file_name("");
        for file in fs::read_dir(&source)? {
            let file = file?;
            let upper = file.file_name().to_string_lossy().to_uppercase();
            if ["LICEN", "COPY", "NOTICE"].iter().any(|it| upper.starts_with(it))
                && file.path().is_file()
            {
                fs::copy(file.path(), directory.join(file.file_name()))?;
            }
        }
        // gotatun is published without a licence file, and has its notice at the top of each source file.
        let code = fs::read_to_string(source.join("src/lib.rs")).unwrap_or_default();
        let (header, _) = code.split_once("\n\n").unwrap_or_default();
        if fs::read_dir(&directory)?.count() == 1 && header.contains("Copyright") {
            fs::write(directory.join("NOTICE"), header)?;
        }
    }
    Ok(())
}

/// The package that installed a file.
fn owner(file: &Path) -> Result<String> {
    let real = file.canonicalize()?;
    // With a merged /usr, dpkg knows a file by only one of its two paths.
    let alias = real.strip_prefix("/usr").map(|rest| Path::new("/").join(rest));
    let output = Command::new("dpkg-query").arg("--search").arg(&real).args(alias).output();
    let output = output.context("running dpkg-query; build the image on Debian or Ubuntu")?;
    let found = String::from_utf8(output.stdout)?;
    let mut owners = found.lines().filter_map(|line| Some(line.split_once(": ")?.0));
    // Skip dpkg's lines about diversions, which have several words before the colon.
    let owner = owners.find(|owner| !owner.contains(' ')).map(str::to_owned);
    owner.with_context(|| format!("no package owns {}, so its licence is unknown", real.display()))
}
