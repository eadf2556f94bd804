//! Programs that tests and builds need and Debian doesn't package. They come from conda-forge.

use std::{env, path::PathBuf, process::Command};

use anyhow::{Context, Result};
use netdb_tests::engines;

use crate::shell::Shell;

/// The reverse proxies and the Prometheus server of the guides.
pub const PROXIES: Environment = Environment {
    variable: engines::PROXIES,
    prefix: "/var/tmp/netdb-proxies",
    packages: &["caddy", "prometheus", "traefik"],
    programs: &["caddy", "prometheus", "traefik"],
};

/// The releases of Compose that start services differently from Debian 13's.
pub(crate) const COMPOSE_2_40: Environment = Environment {
    variable: engines::COMPOSE_2_40,
    prefix: "/var/tmp/netdb-compose-2.40",
    packages: &["docker-compose=2.40"],
    programs: &["docker-compose"],
};
pub(crate) const COMPOSE_5: Environment = Environment {
    variable: engines::COMPOSE_5,
    prefix: "/var/tmp/netdb-compose-5",
    packages: &["docker-compose=5"],
    programs: &["docker-compose"],
};

/// Kubernetes and Nomad, in the versions that the manual names.
pub(crate) const ORCHESTRATORS: Environment = Environment {
    variable: engines::ORCHESTRATORS,
    prefix: "/var/tmp/netdb-orchestrators",
    packages: &[
        "kubernetes-server=1.34",
        "kubernetes-node=1.34",
        "kubernetes-client=1.34",
        "etcd",
        "nomad=1.11",
    ],
    programs: &[
        "etcd",
        "kube-apiserver",
        "kube-controller-manager",
        "kube-proxy",
        "kube-scheduler",
        "kubeadm",
        "kubectl",
        "kubelet",
        "nomad",
    ],
};

/// A compiler with the standard library for arm64. Its version must be at least the workspace's `rust-version`.
pub(crate) const RUST_AARCH64: Environment = Environment {
    variable: "NETDB_RUST_AARCH64",
    prefix: "/var/tmp/netdb-rust-1.100-aarch64",
    packages: &["rust=1.100", "rust-std-aarch64-unknown-linux-gnu=1.100"],
    programs: &["rustc"],
};

/// A set of programs from conda-forge.
pub struct Environment {
    /// The environment variable that names an existing folder with the programs.
    pub(crate) variable: &'static str,
    /// The installation directory, which all checkouts of the repository on this machine share.
    prefix: &'static str,
    packages: &'static [&'static str],
    programs: &'static [&'static str],
}

impl Environment {
    /// Returns the directory with this environment's programs. If the override variable is set, that is the directory
    /// it names. Otherwise the programs are installed on the first call.
    pub fn folder(&self, shell: &Shell) -> Result<PathBuf> {
        let Self { variable, prefix, packages, programs } = *self;
        if let Some(named) = env::var_os(variable) {
            return Ok(named.into());
        }
        let folder = PathBuf::from(prefix).join("bin");
        if !self.is_installed() {
            let mut create = Command::new("micromamba");
            create.args([
                "create",
                "--yes",
                "--quiet",
                "--channel",
                "conda-forge",
                "--prefix",
                prefix,
            ]);
            let advice = || {
                format!(
                    "install micromamba, or set ${variable} to a folder with {}",
                    programs.join(", ")
                )
            };
            shell.run(create.args(packages)).with_context(advice)?;
        }
        Ok(folder)
    }

    pub(crate) fn is_installed(&self) -> bool {
        let folder = PathBuf::from(self.prefix).join("bin");
        env::var_os(self.variable).is_some()
            || self.programs.iter().all(|program| folder.join(program).exists())
    }
}
