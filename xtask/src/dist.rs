//! `cargo xtask dist`: builds the Debian package, the RPM, the tarball and the container image, all from the same
//! binaries.
//!
//! The binaries generate their own manual pages, shell completions and configuration file, so these files always match
//! the code. When packaging for another architecture, a native build of the same source generates them.

use std::{
    env,
    fs::{self, File},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, ExitCode, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use netdb_tests::{binaries::Binaries, image};

use crate::{
    arch::Arch,
    shell::{Shell, cargo, root, target_dir, works},
    tools,
};

/// The time limit of the build: longer than any first build.
pub const BUILD_LIMIT: Duration = Duration::from_hours(1);
/// The oldest supported glibc: that of Debian 11 and Ubuntu 20.04. The dependency in `node/Cargo.toml` has the
/// same version.
const GLIBC: &str = "2.31";
/// The Cargo profile of the programs in packages.
const PROFILE: &str = "shipped";
/// The version of all packages in the tree.
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The plugin for container runtimes. The package installs it in the CNI directory, with a symlink for Podman
/// 5.
const PLUGIN: &str = "netnode-cni";
/// The userspace WireGuard tunnel, which the daemon expects in its own directory.
pub const TUNNEL: &str = "netnode-tunnel";
const PLUGIN_FOLDER: &str = "usr/lib/cni";
const PODMAN_DRIVER: &str = "usr/lib/netavark/netnode";
/// The path of completions for each shell; `{}` is the program.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "bash-completion/completions/{}"),
    ("zsh", "zsh/vendor-completions/_{}"),
    ("fish", "fish/vendor_completions.d/{}.fish"),
];

#[derive(Args)]
pub(crate) struct Options {
    /// The architecture of the packages
    #[arg(long, value_enum, default_value_t = Arch::NATIVE, conflicts_with_all = ["package", "image_from"])]
    target: Arch,
    /// Package the development build: quick to build, but large, slow, and not portable to older systems
    #[arg(long)]
    dev: bool,
    /// Test this package instead of building one: install, use, upgrade and remove it on a temporary Debian
    /// system (needs root)
    #[arg(long = "try", value_name = "PACKAGE", conflicts_with = "dev")]
    pub(crate) package: Option<PathBuf>,
    /// With --try: install this older package first, and upgrade from it
    #[arg(long, value_name = "PACKAGE", requires = "package")]
    pub(crate) from: Option<PathBuf>,
    /// Build only the image and manifest for Kubernetes, from the programs in this directory
    #[arg(long, value_name = "DIR", conflicts_with_all = ["dev", "package"])]
    image_from: Option<PathBuf>,
}

/// Builds the packages, and prints their paths.
pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    if let Some(programs) = &options.image_from {
        for file in kubernetes(programs)? {
            println!("{}", file.display());
        }
        return Ok(ExitCode::SUCCESS);
    }
    let shell = Shell::new("dist", Instant::now() + BUILD_LIMIT, false);
    if !options.dev {
        println!(
            "Building the release programs: 15 to 25 minutes on two cores the first time. \
             `--dev` packs the development build instead."
        );
    }
    let Options { target, dev, .. } = *options;
    let programs = stage(&shell, target, dev)?;
    let mut packages = vec![debian(&shell, target, dev)?, tarball(&shell, target)?];
    match tools::rpm(&shell) {
        Ok(()) => packages.push(rpm(&shell, target, 1, &dist())?),
        Err(why) => println!("Skipped the RPM: {why:#}"),
    }
    if target == Arch::NATIVE {
        packages.extend(kubernetes(&programs.netnode.with_file_name(""))?);
    } else {
        println!(
            "Skipped the container image, which takes libraries from the machine that builds it. \
             Build it on an {} machine.",
            target.name()
        );
    }
    packages.push(checksums()?);
    println!();
    for package in packages {
        println!("{}", package.display());
    }
    Ok(ExitCode::SUCCESS)
}

/// Builds the programs, and creates the file tree from which all packages are made.
pub(crate) fn stage(shell: &Shell, arch: Arch, dev: bool) -> Result<Binaries> {
    tools::require(shell, &[arch.strip()])?;
    let is_native = arch == Arch::NATIVE;
    let programs =
        if is_native && dev { shell.build_nodes()? } else { build_for(shell, arch, dev)? };
    let generators = if is_native { programs.clone() } else { shell.build_nodes()? };
    lay_out(shell, arch, &programs, &generators)?;
    if !dev {
        check_no_build_paths()?;
    }
    Ok(programs)
}

/// Builds the release programs for this machine's architecture.
pub fn build(shell: &Shell) -> Result<Binaries> {
    build_for(shell, Arch::NATIVE, false)
}

/// The directory in which [`build`] leaves the programs.
pub fn build_directory() -> PathBuf {
    target_dir().join(Arch::NATIVE.rust_target()).join(PROFILE)
}

/// Builds the programs against an old glibc. In release programs, this machine's paths are remapped.
fn build_for(shell: &Shell, arch: Arch, dev: bool) -> Result<Binaries> {
    let zig = tools::zigbuild(shell)?;
    let path = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths([zig].into_iter().chain(env::split_paths(&path)))?;
    let (profile, folder) = if dev { ("dev", "debug") } else { (PROFILE, PROFILE) };
    let mut build = cargo(["zigbuild", "--profile", profile, "--locked"]);
    // zig also compiles the C code that the tunnel links, for every architecture.
    build.args(["netnode", "netnode-cli", PLUGIN, TUNNEL].map(|name| format!("--package={name}")));
    build.args(["--target", &format!("{}.{GLIBC}", arch.rust_target())]).env("PATH", path);
    if !dev {
        let remap = |from: &Path, to| format!("'--remap-path-prefix={}={to}'", from.display());
        let remaps = [remap(&cargo_home()?, "/cargo"), remap(root(), "/netdb")].join(", ");
        let script = root().join("xtask/src/dist/sections.ld");
        let flags = format!("{remaps}, '-Clink-arg=-Wl,-T,{}'", script.display());
        // Pass the flags with `--config`, which adds to those in `.cargo/config.toml`. `$RUSTFLAGS` would replace them.
        build.args(["--config", &format!("build.rustflags = [{flags}]")]);
    }
    let mut output = target_dir();
    if arch != Arch::NATIVE {
        // Use a separate target directory, so that the cross compiler's procedural macros and build scripts don't
        // overwrite those of the native build.
        output.push("cross");
        build.arg("--target-dir").arg(&output);
        build.envs(tools::cross_compiler(shell, arch)?.map(|rustc| ("RUSTC", rustc)));
    }
    shell.run(&mut build)?;
    Binaries::within(&output.join(arch.rust_target()).join(folder))
}

/// Creates the file tree that the packages install. `generators` are native builds of the programs, which are run to
/// generate manual pages, completions and the configuration file.
fn lay_out(shell: &Shell, arch: Arch, programs: &Binaries, generators: &Binaries) -> Result<()> {
    let (to, share) = (files(), files().join("usr/share"));
    let pages = share.join("man/man1");
    if to.exists() {
        fs::remove_dir_all(&to).with_context(|| format!("removing {}", to.display()))?;
    }
    for folder in [
        "usr/bin",
        PLUGIN_FOLDER,
        "usr/lib/netavark",
        "usr/lib/systemd/system",
        "usr/share/doc/netnode/monitoring",
        "usr/share/netnode",
    ] {
        fs::create_dir_all(to.join(folder))?;
    }
    let strip = |program: &Path, folder: &str| {
        let stripped = to.join(folder).join(program.file_name().unwrap_or_default());
        shell.run(Command::new(arch.strip().0).arg("-o").arg(stripped).arg(program))
    };
    strip(&programs.netnode.with_file_name(PLUGIN), PLUGIN_FOLDER)?;
    strip(&programs.netnode.with_file_name(TUNNEL), "usr/bin")?;
    symlink(Path::new("../cni").join(PLUGIN), to.join(PODMAN_DRIVER))?;
    for (name, program) in [("netnode", &generators.netnode), ("netdbctl", &generators.netdbctl)] {
        strip(&programs.netnode.with_file_name(name), "usr/bin")?;
        let own = || {
            let mut own = Command::new(program);
            // Ignore this machine's netnode configuration, so that its settings don't end up in the generated files.
            own.env("NETNODE_CONFIG", "/dev/null");
            own
        };
        shell.run(own().arg("man").arg(&pages))?;
        for (kind, place) in COMPLETIONS {
            let place = share.join(place.replace("{}", name));
            place.parent().map_or(Ok(()), fs::create_dir_all)?;
            save(own().args(["completions", kind]), &place)?;
        }
        if name == "netnode" {
            save(own().args(["config", "template"]), &config_template())?;
        }
    }
    shell.run(Command::new("gzip").args(["-9", "--no-name", "--recursive"]).arg(&pages))?;
    for (file, folder) in [
        ("node/package/netnode.service", "usr/lib/systemd/system"),
        ("node/package/netnode-docker.service", "usr/lib/systemd/system"),
        ("node/package/netnode-docker.socket", "usr/lib/systemd/system"),
        ("node/package/monitoring/alerts.yml", "usr/share/doc/netnode/monitoring"),
        ("node/package/monitoring/grafana.json", "usr/share/doc/netnode/monitoring"),
        ("README.md", "usr/share/doc/netnode"),
        ("CHANGELOG.md", "usr/share/doc/netnode"),
        ("CONTRIBUTING.md", "usr/share/doc/netnode"),
        ("SECURITY.md", "usr/share/doc/netnode"),
        ("LICENSE-MIT", "usr/share/doc/netnode"),
        ("LICENSE-APACHE", "usr/share/doc/netnode"),
    ] {
        let from = root().join(file);
        fs::copy(&from, to.join(folder).join(from.file_name().unwrap_or_default()))?;
    }
    image::notices::add_crates(&share.join("doc/netnode/crates"))?;
    // Install the manual at this path, because error messages and help texts refer to it there.
    shell.run(Command::new("cp").arg("-R").arg(root().join("docs")).arg(share.join("doc/netnode")))
}

/// Fails if the programs contain paths of this machine.
fn check_no_build_paths() -> Result<()> {
    for program in
        ["usr/bin/netnode", "usr/bin/netdbctl", "usr/bin/netnode-tunnel", "usr/lib/cni/netnode-cni"]
    {
        let mut grep = Command::new("grep");
        grep.args(["--quiet", "--text", "--fixed-strings", "-e"]).arg(root()).arg("-e");
        grep.arg(cargo_home()?).arg(files().join(program));
        ensure!(!works(&mut grep), "{program} has paths of this machine in it");
    }
    Ok(())
}

fn cargo_home() -> Result<PathBuf> {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from);
    home.or_else(|| Some(env::home_dir()?.join(".cargo"))).context("there is no $CARGO_HOME")
}

/// Builds the package for Debian and its derivatives. `node/Cargo.toml` lists its content.
pub(crate) fn debian(shell: &Shell, arch: Arch, fast: bool) -> Result<PathBuf> {
    tools::cargo_deb(shell)?;
    let package = dist().join(format!("netnode_{VERSION}_{}.deb", arch.debian_name()));
    let mut deb = cargo(["deb", "--quiet", "--no-build", "--no-strip", "--package", "netnode"]);
    deb.args(["--target", &arch.rust_target(), "--output"]).arg(&package);
    shell.run(if fast { deb.arg("--fast") } else { &mut deb })?;
    Ok(package)
}

/// Builds the package for Fedora, RHEL and their derivatives in the directory `to`.
pub(crate) fn rpm(shell: &Shell, arch: Arch, release: u32, to: &Path) -> Result<PathBuf> {
    let name = format!("netnode-{VERSION}-{release}.{}.rpm", arch.name());
    let work = tempfile::tempdir()?;
    let mut build = Command::new("rpmbuild");
    build.args(["-bb", "--quiet", "--nodeps", "--target", &format!("{}-linux", arch.name())]);
    for definition in [
        format!("_topdir {}", work.path().display()),
        format!("_dbpath {}", work.path().display()),
        format!("_rpmdir {}", to.display()),
        format!("_rpmfilename {name}"),
        format!("netnode_files {}", files().display()),
        format!("netnode_version {VERSION}"),
        format!("netnode_release {release}"),
        format!("netnode_glibc {GLIBC}"),
    ] {
        build.arg("--define").arg(definition);
    }
    shell.run(build.arg("node/package/netnode.spec"))?;
    Ok(to.join(name))
}

/// Builds a tarball of the same files for any other Linux: `tar -C / -xf FILE` as root installs it.
fn tarball(shell: &Shell, arch: Arch) -> Result<PathBuf> {
    let tarball = dist().join(format!("netnode-{VERSION}-{}.tar.gz", arch.name()));
    let list = dist().join("files");
    // Omit directories, so that unpacking doesn't change the modes of existing directories.
    let find = ["-L", ".", "-type", "f", "-printf", "%P\\n"];
    save(Command::new("find").args(find).current_dir(files()), &list)?;
    let mut tar = Command::new("tar");
    tar.arg("-C").arg(files()).args(["--owner=0", "--group=0", "--mode=a+rX,u+w,go-w", "-czf"]);
    shell.run(tar.arg(&tarball).arg("-T").arg(&list))?;
    Ok(tarball)
}

/// Builds the container image from a directory of programs, and copies the manifest that runs it.
fn kubernetes(programs: &Path) -> Result<[PathBuf; 2]> {
    let archive = dist().join(format!("netnode-{VERSION}-image.tar"));
    let manifest = dist().join("netnode.yaml");
    fs::create_dir_all(dist())?;
    image::build(programs, &archive)?;
    fs::write(&manifest, image::manifest())?;
    Ok([archive, manifest])
}

/// Writes the checksums of this version's files, including those that were built for another architecture.
fn checksums() -> Result<PathBuf> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dist())? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name == "netnode.yaml" || name.split(['-', '_']).nth(1) == Some(VERSION) {
            names.push(name);
        }
    }
    names.sort();
    let sums = dist().join("SHA256SUMS");
    save(Command::new("sha256sum").args(names).current_dir(dist()), &sums)?;
    Ok(sums)
}

/// The folder for packages and their files. `node/Cargo.toml` refers to it.
fn dist() -> PathBuf {
    root().join("target/dist")
}

fn files() -> PathBuf {
    dist().join("root")
}

/// The staged template, from which packages create `/etc/netnode/netnode.toml`.
pub(crate) fn config_template() -> PathBuf {
    files().join("usr/share/netnode/netnode.toml")
}

/// Writes a command's output to a file.
fn save(command: &mut Command, to: &Path) -> Result<()> {
    let file = File::create(to).with_context(|| format!("writing {}", to.display()))?;
    let status = command.stdin(Stdio::null()).stdout(file).status()?;
    ensure!(status.success(), "{command:?}: {status}");
    Ok(())
}
