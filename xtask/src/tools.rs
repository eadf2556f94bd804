//! Tools that lanes and the demo need: installed once by cargo or rustup, and on Debian as root also by
//! apt.
//!
//! A missing client of the data plane must never fail a lane: the tests that need it report that they
//! were skipped.

pub mod conda;
pub(crate) mod debian_root;

use std::{
    env,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};
use nix::unistd::geteuid;

use crate::{
    arch::Arch,
    shell::{Shell, cargo, output, root, target_dir, works},
};

/// The version of cargo-deny that `deny.toml` is written for.
const CARGO_DENY: &str = "0.22.3";
/// The version of cargo-nextest to install if none is present. `tests/nextest.toml` names the oldest version that
/// works.
const CARGO_NEXTEST: &str = "0.9.143";
/// The version that the build of `fuzz` relies on.
const CARGO_FUZZ: &str = "0.13.2";
/// The version that supports the package settings in `node/Cargo.toml`.
const CARGO_DEB: &str = "3.6.2";
/// Packages of `PyPI`: zig links for older versions of glibc, and cargo-zigbuild makes cargo use it.
const ZIGBUILD: [&str; 2] = ["ziglang==0.15.2", "cargo-zigbuild==0.24.0"];
/// The `PyPI` packages that check the Python code in the manual.
const PYTHON_LINTERS: [&str; 2] = ["ruff==0.17.8", "mypy==2.5.0"];
/// A required tool: its program name (or the absolute path of a required file), and the Debian package that provides
/// it.
type Tool = (&'static str, &'static str);
/// The program of test images and virtual machines. They have no libraries, so it must be linked statically.
const BUSYBOX: Tool = ("busybox", "busybox-static");
/// The tools of the data plane's tests.
const CLIENTS: [Tool; 14] = [
    ("ip", "iproute2"),
    ("conntrack", "conntrack"),
    ("nft", "nftables"),
    ("iptables-legacy", "iptables"),
    ("dig", "bind9-dnsutils"),
    ("dnsmasq", "dnsmasq-base"),
    ("musl-gcc", "musl-tools"),
    ("curl", "curl"),
    BUSYBOX,
    ("haproxy", "haproxy"),
    ("iperf3", "iperf3"),
    ("nc", "netcat-openbsd"),
    ("jq", "jq"),
    ("python3", "python3"),
];
/// Third-party servers that the data plane tests use with netnode.
const SERVERS: [Tool; 2] = [("prometheus", "prometheus"), ("caddy", "caddy")];
/// The DNS benchmark's load generator, and the DNS server that netnode is compared with.
const DNS_BENCHMARK: [Tool; 2] = [("dnsperf", "dnsperf"), ("unbound", "unbound")];
/// The peer and the system call counter of `bench idle`.
const IDLE_BENCHMARK: [Tool; 2] = [("serf", "serf"), ("strace", "strace")];
/// The browser and its driver for testing the dashboard. Ubuntu has no package for them.
const BROWSER: [Tool; 2] = [("chromium", "chromium"), ("chromedriver", "chromium-driver")];
/// The tools and files of the demo.
const DEMO: [Tool; 7] = [
    ("unshare", "util-linux"),
    ("nsenter", "util-linux"),
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("curl", "curl"),
    ("dig", "bind9-dnsutils"),
    ("/etc/services", "netbase"),
];
/// The container engines that netnode is tested with, and their supporting tools.
const ENGINES: [Tool; 15] = [
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("curl", "curl"),
    ("iptables", "iptables"),
    ("nsenter", "util-linux"),
    BUSYBOX,
    ("tini", "tini"),
    ("dockerd", "docker.io"),
    ("docker-compose", "docker-compose"),
    ("containerd", "containerd"),
    ("runc", "runc"),
    ("podman", "podman"),
    ("crun", "crun"),
    ("conmon", "conmon"),
    ("/usr/lib/cni/bridge", "containernetworking-plugins"),
];
/// The tools that the tests with Kubernetes and Nomad need in addition to the engines.
const ORCHESTRATION: [Tool; 2] = [("socat", "socat"), ("strip", "binutils")];
/// This path exists if the machine runs systemd, which starts services as soon as they are installed.
const SYSTEMD: &str = "/run/systemd/system";
/// The tools needed to boot a temporary Debian guest with systemd in namespaces.
const DEBIAN: [Tool; 2] = [("/lib/systemd/systemd", "systemd"), ("unshare", "util-linux")];
/// The tools for a virtual machine with another kernel.
const MACHINE: [Tool; 6] = [
    ("wg-quick", "wireguard-tools"),
    ("qemu-system-x86_64", "qemu-system-x86"),
    BUSYBOX,
    ("cpio", "cpio"),
    ("modprobe", "kmod"),
    ("xz", "xz-utils"),
];
/// The tools for an emulated arm64 machine.
const ARM64_MACHINE: [Tool; 3] =
    [("qemu-system-aarch64", "qemu-system-arm"), ("cpio", "cpio"), ("depmod", "kmod")];
/// The folders of system tools, which most users' paths lack.
pub(crate) const SYSTEM_TOOLS: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];
/// The time limit of a command of apt, in seconds: a silent mirror must not use up a lane's time.
const APT_LIMIT_S: &str = "120";

/// Installs a component of the toolchain (`clippy`, `rustfmt`) unless `cargo COMMAND` works.
pub(crate) fn component(shell: &Shell, name: &str, command: &str) -> Result<()> {
    if works(&mut cargo([command, "--version"])) {
        return Ok(());
    }
    shell
        .run(Command::new("rustup").args(["component", "add", name]))
        .with_context(|| format!("`cargo {command}` is missing: install the component {name}"))
}

/// Installs `cargo deny`, in the version that the configuration is written for.
pub(crate) fn cargo_deny(shell: &Shell) -> Result<()> {
    subcommand(shell, "deny", CARGO_DENY, &[])
}

/// Installs `cargo nextest`, unless any version is there.
pub(crate) fn cargo_nextest(shell: &Shell) -> Result<()> {
    if works(&mut cargo(["nextest", "--version"])) {
        return Ok(());
    }
    println!(
        "Building cargo-nextest, once. https://nexte.st has ready-made binaries, which save these minutes."
    );
    // Disable nextest's self-updater, which would require building a TLS library.
    subcommand(
        shell,
        "nextest",
        CARGO_NEXTEST,
        &["--no-default-features", "--features=default-no-update"],
    )
}

/// Installs `cargo fuzz`.
pub(crate) fn cargo_fuzz(shell: &Shell) -> Result<()> {
    subcommand(shell, "fuzz", CARGO_FUZZ, &[])
}

/// Installs `cargo deb`.
pub(crate) fn cargo_deb(shell: &Shell) -> Result<()> {
    // Disable cargo-deb's default features, so that it runs `xz` instead of building a C compression library.
    subcommand(shell, "deb", CARGO_DEB, &["--no-default-features"])
}

/// Installs `cargo zigbuild`; returns the folder to add to the path.
pub(crate) fn zigbuild(shell: &Shell) -> Result<PathBuf> {
    python_packages(shell, "zigbuild", &ZIGBUILD)
}

/// Installs shellcheck, ruff and mypy. Returns the folder with ruff and mypy.
pub(crate) fn linters(shell: &Shell) -> Result<PathBuf> {
    let tools = [("shellcheck", "shellcheck")];
    try_install(shell, &tools);
    let missing = lacking(&tools, &env::var_os("PATH").unwrap_or_default());
    ensure!(missing.is_empty(), "{}", install_hint(&missing, geteuid().is_root()));
    python_packages(shell, "linters", &PYTHON_LINTERS)
}

/// Installs packages in a virtual environment, and returns the folder with their programs.
fn python_packages(shell: &Shell, name: &str, packages: &[&str]) -> Result<PathBuf> {
    let folder = target_dir().join("tools").join(name);
    let (bin, made) = (folder.join("bin"), folder.join(packages.join("+")));
    if !made.exists() {
        if !works(Command::new("python3").args(["-c", "import ensurepip"])) {
            try_install(shell, &[("ensurepip", "python3-venv")]);
        }
        let venv = shell.run(Command::new("python3").args(["-m", "venv"]).arg(&folder));
        venv.context("Python is needed, with its module venv: `apt-get install python3-venv`")?;
        shell.run(
            Command::new(bin.join("pip"))
                .args(["install", "--quiet", "--no-compile"])
                .args(packages),
        )?;
        fs::write(made, "")?;
    }
    Ok(bin)
}

/// Installs Rust's standard library for `arch` with rustup. If that fails, returns the path of another Rust toolchain
/// that includes the library.
pub(crate) fn cross_compiler(shell: &Shell, arch: Arch) -> Result<Option<PathBuf>> {
    let target = arch.rust_target();
    let libraries =
        said(Command::new("rustc").args(["--print=target-libdir", "--target", &target]));
    if libraries.is_some_and(|folder| Path::new(folder.trim()).exists()) {
        return Ok(None);
    }
    let has_fallback = arch == Arch::Aarch64;
    if !(has_fallback && conda::RUST_AARCH64.is_installed()) {
        match shell.run(Command::new("rustup").args(["target", "add", &target])) {
            Err(_) if has_fallback => println!("using Rust from conda-forge instead"),
            added => return added.map(|()| None),
        }
    }
    Ok(Some(conda::RUST_AARCH64.folder(shell)?.join("rustc")))
}

fn subcommand(shell: &Shell, name: &str, version: &str, options: &[&str]) -> Result<()> {
    let installed = said(&mut cargo([name, "--version"]));
    if installed.and_then(|text| Some(text.trim().rsplit(' ').next()? == version)) == Some(true) {
        return Ok(());
    }
    // Build the tool without optimisation, which halves its build time. The tool only runs for seconds.
    let mut install = cargo(["install", "--locked", "--debug", &format!("cargo-{name}@{version}")]);
    shell.run(install.args(options))
}

/// Checks for a C++ compiler, because libFuzzer is built from source.
pub(crate) fn cpp() -> Result<()> {
    let compiler = env::var_os("CXX").unwrap_or_else(|| "c++".into());
    if works(Command::new(&compiler).arg("--version")) {
        return Ok(());
    }
    bail!(
        "fuzzing needs a C++ compiler, for libFuzzer, and {} does not run: install g++ or clang++, or \
         name yours in $CXX",
        compiler.display()
    )
}

/// Installs missing tools of the data plane's tests, if possible.
///
/// A failure is no error: the tests that need the tools report that they were skipped.
pub(crate) fn clients(shell: &Shell) {
    try_install(shell, &CLIENTS);
    try_install(shell, &BROWSER);
    if may_start_services() {
        try_install(shell, &SERVERS);
    }
}

/// Installs the tools for `tests/package/boot`, if possible.
pub(crate) fn debian(shell: &Shell) {
    try_install(shell, &DEBIAN);
}

/// Installs the tools for `tests/vm/run`, if possible. The script reports missing tools.
pub(crate) fn machine(shell: &Shell) {
    try_install(shell, &MACHINE);
}

/// Installs the tools for all benchmarks, if possible. Each benchmark reports missing tools.
pub fn benchmarks(shell: &Shell) {
    try_install(shell, &CLIENTS);
    try_install(shell, &MACHINE);
    if may_start_services() {
        try_install(shell, &ENGINES);
        try_install(shell, &DNS_BENCHMARK);
        try_install(shell, &IDLE_BENCHMARK);
    }
}

/// Installs what `bench encryption` needs, and returns the path of wireguard-go.
pub fn encryption_benchmark(shell: &Shell) -> Result<PathBuf> {
    require(shell, &[("ethtool", "ethtool")])?;
    debian_root::wireguard_go(shell)
}

/// Returns the root file system of the hosts of `bench deploy` and `bench move`.
pub fn deploy_benchmark(shell: &Shell) -> Result<PathBuf> {
    debian_root::docker_host(shell)
}

/// Installs the container engines. The error lists missing tools and the command to install them.
///
/// Under systemd these packages start daemons, and dockerd changes the firewall. On such machines they are
/// therefore installed only in CI.
pub(crate) fn engines(shell: &Shell) -> Result<()> {
    ensure!(geteuid().is_root(), "container engines need root");
    if may_start_services() {
        try_install(shell, &ENGINES);
    }
    let missing = lacking(&ENGINES, &env::var_os("PATH").unwrap_or_default());
    ensure!(missing.is_empty(), "{}", install_hint(&missing, true));
    Ok(())
}

/// Installs Kubernetes, Nomad and the tools of their tests. Returns the folder with Kubernetes and Nomad.
pub(crate) fn orchestrators(shell: &Shell) -> Result<PathBuf> {
    engines(shell)?;
    require(shell, &ORCHESTRATION)?;
    conda::ORCHESTRATORS.folder(shell)
}

/// Installs the tools of the demo.
pub(crate) fn demo(shell: &Shell) -> Result<()> {
    require(shell, &DEMO)
}

/// Installs keepalived, for the guide to floating addresses.
pub(crate) fn keepalived(shell: &Shell) -> Result<()> {
    require(shell, &[("keepalived", "keepalived")])
}

/// Installs `rpm` and `rpmbuild`.
pub(crate) fn rpm(shell: &Shell) -> Result<()> {
    require(shell, &[("rpmbuild", "rpm")])
}

/// Installs the tools of the lane `arm64`.
pub(crate) fn arm64_machine(shell: &Shell) -> Result<()> {
    require(shell, &ARM64_MACHINE)
}

/// Installs missing tools. If that is not possible, the error has the command to type.
pub(crate) fn require(shell: &Shell, tools: &[Tool]) -> Result<()> {
    let root = geteuid().is_root();
    if root {
        try_install(shell, tools);
    }
    let missing = lacking(tools, &env::var_os("PATH").unwrap_or_default());
    ensure!(missing.is_empty(), "{}", install_hint(&missing, root));
    Ok(())
}

/// Checks for root, and installs the tools for tests in network namespaces.
pub(crate) fn namespaces(shell: &Shell) -> Result<()> {
    ensure!(geteuid().is_root(), "network namespaces need root");
    demo(shell)
}

/// Downloads a package into `folder`, with the dependencies that this machine lacks, and installs nothing.
pub(crate) fn download(shell: &Shell, package: &str, folder: &Path) -> Result<()> {
    let words = ["install", "--yes", "--no-install-recommends", "--download-only", package];
    let folder = format!("--option=Dir::Cache::Archives={}", folder.display());
    let download = || shell.run(apt(&words).arg(&folder));
    download().or_else(|_| shell.run(&mut apt(&["update"])).and_then(|()| download()))
}

/// The message about missing tools, with the command that installs them.
fn install_hint(missing: &[Tool], root: bool) -> String {
    let names: Vec<_> = missing.iter().map(|(name, _)| format!("`{name}`")).collect();
    let (names, packages) = (names.join(", "), packages(missing).join(" "));
    let sudo = if root { "" } else { "sudo " };
    format!(
        "missing on this machine: {names}. On Debian and Ubuntu type\n\n    \
         {sudo}apt-get update; {sudo}apt-get install --yes {packages}\n\n\
         and start this again. Other systems have them in packages of much the same names."
    )
}

/// Whether packages that contain daemons may be installed. Under systemd, installing such a package starts its daemon,
/// which is acceptable only in CI.
fn may_start_services() -> bool {
    !Path::new(SYSTEMD).exists() || env::var_os("CI").is_some()
}

fn try_install(shell: &Shell, tools: &[Tool]) {
    let packages = packages(&lacking(tools, &env::var_os("PATH").unwrap_or_default()));
    if packages.is_empty() {
        return;
    }
    let missing = packages.join(" ");
    if !geteuid().is_root() || !works(Command::new("apt-get").arg("--version")) {
        println!("missing, and only root can install it by apt-get: {missing}");
        return;
    }
    let install = || {
        let words = ["install", "--yes", "--no-install-recommends"];
        shell.run(apt(&words).args(&packages))
    };
    // Retry after `apt update`, because container images often have missing or outdated package lists.
    let installed =
        install().or_else(|_| shell.run(&mut apt(&["update"])).and_then(|()| install()));
    if let Err(error) = installed {
        println!("not installed: {missing}: {error:#}");
    }
}

/// Returns the tools that are found neither in the search path `path` nor in the system tool directories.
fn lacking(tools: &[Tool], path: &OsStr) -> Vec<Tool> {
    let system = SYSTEM_TOOLS.iter().map(PathBuf::from);
    let folders: Vec<PathBuf> = env::split_paths(path).chain(system).collect();
    // This check also finds tools given as an absolute path, because `join` returns such a path unchanged.
    let find = |name| folders.iter().map(|folder| folder.join(name)).find(|file| file.is_file());
    let has = |tool: Tool| find(tool.0).is_some_and(|file| tool != BUSYBOX || is_static(&file));
    tools.iter().copied().filter(|tool| !has(*tool)).collect()
}

/// Whether a program runs without shared libraries. The `busybox` that Debian installs by default doesn't.
fn is_static(program: &Path) -> bool {
    !said(Command::new("ldd").arg(program)).is_some_and(|libraries| libraries.contains("=>"))
}

/// The packages of these tools, without duplicates.
fn packages(tools: &[Tool]) -> Vec<&'static str> {
    let mut packages: Vec<_> = tools.iter().map(|(_, package)| *package).collect();
    packages.dedup();
    packages
}

/// A command of apt that asks no questions and has a time limit.
fn apt(words: &[&str]) -> Command {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=10", APT_LIMIT_S, "apt-get", "--quiet"]).args(words);
    command.env("DEBIAN_FRONTEND", "noninteractive");
    command
}

/// The output of a command, if it succeeds.
fn said(command: &mut Command) -> Option<String> {
    output(command.current_dir(root())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_is_reported_as_missing_unless_it_is_a_file_on_the_search_path() {
        let folder = tempfile::tempdir().unwrap();
        let [one, two] = ["one", "two"].map(|name| folder.path().join(name));
        for (at, program) in [(&one, "dig"), (&two, "musl-gcc")] {
            fs::create_dir_all(at).unwrap();
            fs::write(at.join(program), "").unwrap();
        }
        // A directory with that name doesn't count as a program.
        fs::create_dir(two.join("curl")).unwrap();
        let lacking = packages(&lacking(&CLIENTS, &env::join_paths([one, two]).unwrap()));
        assert!(lacking.contains(&"curl"), "{lacking:?}");
        assert!(!lacking.contains(&"bind9-dnsutils"), "{lacking:?}");
        assert!(!lacking.contains(&"musl-tools"), "{lacking:?}");
    }

    #[test]
    fn a_busybox_that_needs_shared_libraries_is_reported_as_missing() {
        let folder = tempfile::tempdir().unwrap();
        for name in ["busybox", "curl"] {
            std::os::unix::fs::symlink("/usr/bin/env", folder.path().join(name)).unwrap();
        }
        assert_eq!(lacking(&[BUSYBOX, ("curl", "curl")], folder.path().as_os_str()), [BUSYBOX]);
    }

    #[test]
    fn missing_tools_are_listed_with_an_install_command() {
        let missing: Vec<Tool> = DEMO
            .into_iter()
            .filter(|(name, _)| ["unshare", "nsenter", "nft"].contains(name))
            .collect();
        let told = install_hint(&missing, false);
        assert!(told.contains("`nsenter`, `nft`"), "{told}");
        assert!(
            told.contains(
                "\n    sudo apt-get update; sudo apt-get install --yes util-linux nftables\n"
            ),
            "{told}"
        );
        assert!(!install_hint(&missing, true).contains("sudo"), "root needs none");
    }

    #[test]
    fn a_required_file_is_checked_at_its_absolute_path() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("services");
        let tool: Tool = (file.to_str().unwrap().to_owned().leak(), "netbase");
        let path = OsStr::new("/elsewhere");
        assert_eq!(lacking(&[tool], path), [tool]);
        fs::write(&file, "").unwrap();
        assert_eq!(lacking(&[tool], path), []);
    }

    #[test]
    fn apt_commands_run_with_a_timeout() {
        let apt = apt(&["update"]);
        assert_eq!(apt.get_program(), "timeout");
        assert!(apt.get_args().any(|word| word == APT_LIMIT_S));
    }
}
