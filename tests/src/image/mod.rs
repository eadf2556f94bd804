//! Builds the container image that `node/package/netnode.yaml` runs, for tests and `cargo xtask dist`.
//!
//! The build must never need a container engine, a registry or root. The tools and shared libraries in the
//! image come from this machine.

pub mod notices;

use std::{
    collections::BTreeSet,
    env::consts::ARCH,
    ffi::OsStr,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

/// The image's name in the manifest. Users replace the registry with their own.
pub const NAME: &str = concat!("registry.example/netnode:", env!("CARGO_PKG_VERSION"));
/// netnode's programs, and their directories in the image.
const PROGRAMS: [(&str, &str); 4] = [
    ("netnode", "usr/bin"),
    ("netnode-tunnel", "usr/bin"),
    ("netdbctl", "usr/bin"),
    ("netnode-cni", "usr/lib/cni"),
];
/// The system programs in the image. curl connects to the Kubernetes API server. The shell, `cat` and `sleep` hold the
/// containers' DNS sockets open while netnode is updated.
const TOOLS: [&str; 4] = ["/usr/bin/curl", "/bin/sh", "/bin/cat", "/bin/sleep"];
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// Packs the programs in the directory `binaries` into an archive, which is valid both as an OCI image layout
/// and as input for `docker load`.
pub fn build(binaries: &Path, archive: &Path) -> Result<()> {
    let (root, layout) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let (root, layout) = (root.path(), layout.path());
    lay_out(binaries, root)?;
    fs::create_dir_all(layout.join("blobs/sha256"))?;
    let layer = Blob::add(layout, |path| tar(root, path))?;
    let add_json = |value: Value| Blob::add(layout, |path| Ok(fs::write(path, value.to_string())?));
    let config = add_json(json!({
        "architecture": architecture(),
        "os": "linux",
        "config": { "Env": ["PATH=/usr/bin:/bin"], "Cmd": ["netnode"] },
        "rootfs": { "type": "layers", "diff_ids": [layer.digest] },
    }))?;
    let manifest = add_json(json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": config.descriptor("application/vnd.oci.image.config.v1+json"),
        "layers": [layer.descriptor("application/vnd.oci.image.layer.v1.tar")],
    }))?;
    let named = json!({
        "mediaType": MANIFEST_TYPE, "digest": manifest.digest, "size": manifest.size,
        "annotations": { "io.containerd.image.name": NAME, "org.opencontainers.image.ref.name": NAME },
    });
    for (file, content) in [
        ("oci-layout", json!({ "imageLayoutVersion": "1.0.0" })),
        ("index.json", json!({ "schemaVersion": 2, "manifests": [named] })),
        (
            "manifest.json",
            json!([{ "Config": config.path, "RepoTags": [NAME], "Layers": [layer.path] }]),
        ),
    ] {
        fs::write(layout.join(file), content.to_string())?;
    }
    tar(layout, archive)
}

/// Returns the Kubernetes manifest, adjusted to select nodes with this machine's CPU architecture.
pub fn manifest() -> String {
    include_str!("../../../node/package/netnode.yaml")
        .replace("arch: amd64", &format!("arch: {}", architecture()))
}

fn architecture() -> &'static str {
    match ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Creates the image's file system in `root`.
fn lay_out(binaries: &Path, root: &Path) -> Result<()> {
    for directory in ["etc", "run", "tmp", "var"] {
        fs::create_dir(root.join(directory))?;
    }
    // Runtimes pass network namespaces as paths under /var/run.
    symlink("../run", root.join("var/run"))?;
    fs::write(root.join("etc/passwd"), "root:x:0:0::/:/bin/sh\n")?;
    fs::write(root.join("etc/group"), "root:x:0:\n")?;
    let mut ldd = Command::new("ldd");
    for (name, directory) in PROGRAMS {
        let (from, to) = (binaries.join(name), root.join(directory));
        fs::create_dir_all(&to)?;
        run(Command::new("strip").arg("-o").arg(to.join(name)).arg(&from))?;
        ldd.arg(from);
    }
    // Clear the library path that Cargo sets, so that `ldd` lists only system libraries.
    let listed = run(ldd.args(TOOLS).env_remove("LD_LIBRARY_PATH"))?;
    let lines = listed.lines().filter(|line| line.starts_with('\t'));
    let libraries = lines.flat_map(str::split_whitespace).filter(|word| word.starts_with('/'));
    let files: BTreeSet<_> = libraries.chain(TOOLS).collect();
    notices::add(&files, root)?;
    copy(files, root)
}

/// Copies files of this machine to the same paths under `root`.
fn copy(files: impl IntoIterator<Item = impl AsRef<OsStr>>, root: &Path) -> Result<()> {
    run(Command::new("cp").args(["--dereference", "--parents"]).args(files).arg(root)).map(drop)
}

/// A file of the image layout that is named after its hash.
struct Blob {
    path: PathBuf,
    digest: String,
    size: u64,
}

impl Blob {
    fn add(layout: &Path, write: impl FnOnce(&Path) -> Result<()>) -> Result<Self> {
        let temporary = layout.join("blob");
        write(&temporary)?;
        let output = run(Command::new("sha256sum").arg(&temporary))?;
        let (hash, _) = output.split_once(' ').context("sha256sum printed no hash")?;
        let (path, size) = (Path::new("blobs/sha256").join(hash), temporary.metadata()?.len());
        fs::rename(temporary, layout.join(&path))?;
        Ok(Self { path, digest: format!("sha256:{hash}"), size })
    }

    fn descriptor(&self, media_type: &str) -> Value {
        json!({ "mediaType": media_type, "digest": self.digest, "size": self.size })
    }
}

/// Archives a directory reproducibly.
fn tar(directory: &Path, archive: &Path) -> Result<()> {
    let names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name()));
    let names = names.collect::<Result<BTreeSet<_>>>()?;
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--mtime=@0", "--owner=0", "--group=0", "--numeric-owner"]);
    tar.args(["--mode=a+rX,u+w,go-w", "-cf"]).arg(archive).arg("-C").arg(directory);
    run(tar.args(names)).map(drop)
}

fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
