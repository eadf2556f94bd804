//! `netnode`: runs a node of the cluster on this host, with a control API on a Unix socket for people and programs.
//!
//! | module | what it owns |
//! | --- | --- |
//! | [`settings`] | the settings: their sources, their meaning, and what is wrong with them |
//! | `args` | the command line |
//! | `logging` | where logs go, and in which form |
//! | `setup` | `init`, `join` and `config`: commands that end at once |
//! | `generated` | completions, manual pages and the configuration file of the package |
//! | `dns` | the DNS servers inside of sandboxes |
//! | `endpoints` | the endpoints of this host, and the desired state of the kernel for them |
//! | `networks` | the networks of the cluster and of this host: creating, finding and removing them |
//! | `name_claims` | one node decides which of several new objects gets a name |
//! | `row_turns` | changes of one row by several hosts, one after the other |
//! | `scopes` | the networks whose tables this node replicates, and for how long |
//! | `members` | names of other hosts in messages |
//! | `own_writes` | waiting until a client's own change is visible here |
//! | `state_file` | a small file with state of this host, replaced as a whole |
//! | `ipam` | allocation of addresses, subnets and VNIs |
//! | `wireguard` | the WireGuard link, and the way to each other host |
//! | `daemon` | the running node: signals, reload, the order of starting and stopping |
//! | `service` | the service manager: notifications, questions, and sockets that it keeps |
//! | `metrics` | the node's metrics, in the text format of Prometheus |
//! | `control` | the API, its socket and its connections |
//! | [`drivers`] | from rows to the desired state of the kernel, and applying it |
//! | [`kernel`] | the only code that touches the host: namespaces, links, their entries and settings |
//!
//! A library, so that tests reach its parts. The node itself is `netdb`; nothing here may know more of it than its
//! handle shows.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)
)]

mod args;
mod contacts;
mod control;
mod coordinator;
mod daemon;
mod disk_reserve;
mod dns;
mod doctor;
pub mod drivers;
mod duplicates;
mod endpoints;
mod generated;
mod ipam;
pub mod kernel;
mod logging;
mod members;
mod metrics;
mod name_claims;
mod networks;
mod own_writes;
mod planning;
mod row_turns;
mod rpc;
mod scopes;
mod service;
mod services;
pub mod settings;
mod setup;
mod state_file;
mod tables;
mod wireguard;

use std::{
    ffi::OsString,
    io::{self, Write},
    os::unix::net::UnixStream,
    path::Path,
    process::ExitCode,
};

use args::{Action, CommandLine};
use netnode_api::{DEFAULT_SOCKET, start_failure::StartFailure};
use rustix::process::{Resource, Rlimit, setrlimit};

/// The exit code of a wrong command line or wrong settings.
pub const EXIT_USAGE: u8 = 2;

/// Why netnode ends with an error, and what to do about it.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) message: String,
    pub(crate) hint: Option<String>,
    pub(crate) code: u8,
}

impl Failure {
    pub(crate) fn new(error: impl std::fmt::Display) -> Self {
        Self { message: error.to_string(), hint: None, code: 1 }
    }

    pub(crate) fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

impl From<settings::SettingsError> for Failure {
    fn from(error: settings::SettingsError) -> Self {
        Self { code: EXIT_USAGE, ..Self::new(error) }
    }
}

/// The library doesn't know the commands that show a token.
impl From<netdb::JoinError> for Failure {
    fn from(error: netdb::JoinError) -> Self {
        use netdb::JoinAttemptError::{Connect, NotReached, TokenExpired, TokenUnknown};
        let attempt = match &error {
            netdb::JoinError::NotAdmitted(attempts) => attempts.telling(),
            _ => None,
        };
        let hint = match attempt {
            Some(TokenUnknown) => {
                Some("run `netdbctl token show` on a host of the cluster to get the current token")
            }
            Some(TokenExpired) => {
                Some("run `netdbctl token rotate` on a host of the cluster to create a new token")
            }
            // firewalld rejects with "No route to host", and ufw drops silently.
            Some(Connect { .. } | NotReached(_)) => Some(
                "if that host is running, a firewall is probably blocking the cluster port (TCP and UDP 7940 by \
                 default); run `netdbctl doctor --fix` on that host, and check your cloud provider's firewall",
            ),
            _ if matches!(error, netdb::JoinError::Replaces(_)) => Some(
                "if the old host has only just stopped, wait a few seconds and try again; if several hosts have \
                 the same name, specify the host ID",
            ),
            _ => None,
        };
        Self { hint: hint.map(str::to_owned), ..Self::new(&error) }
    }
}

/// Runs a command line.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    // Files that this process creates are private, unless their mode is set on purpose.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
    let command_line = match args::parse(args) {
        Ok(command_line) => command_line,
        Err(error) => {
            let code = if error.use_stderr() { EXIT_USAGE } else { 0 };
            // A closed pipe is no reason to fail.
            let _ = error.print();
            return ExitCode::from(code);
        }
    };
    match run(command_line) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { message, hint, code }) => {
            let mut to = io::stderr().lock();
            // If standard error is gone, the exit code still tells.
            let _ = writeln!(to, "netnode: error: {}", settings::harmless(&message));
            if let Some(hint) = hint {
                let _ = writeln!(to, "  hint: {hint}");
            }
            ExitCode::from(code)
        }
    }
}

fn run(command_line: CommandLine) -> Result<(), Failure> {
    let CommandLine { action, sources } = command_line;
    let resolved = match sources.resolve() {
        Err(error) if action == Action::Run => {
            let socket = sources.said_of("socket").unwrap_or_else(|| DEFAULT_SOCKET.to_owned());
            leave_reason(socket.as_ref(), &Failure::new(&error));
            let plugin = sources.said_of("docker_plugin").filter(|path| !path.is_empty());
            let Some(plugin) = plugin.filter(|_| service::is_managed()) else {
                return Err(error.into());
            };
            logging::start(&settings::Settings::of_profile(settings::Profile::default()));
            return block_on(daemon::refuse_docker(plugin.as_ref(), &error));
        }
        resolved => resolved?,
    };
    forbid_core_dumps();
    let out = &mut io::stdout().lock();
    match action {
        Action::ConfigCheck => {
            let group = resolved.settings.socket_group.as_deref();
            let found = group.map_or(Ok(()), control::check_group);
            found.map_err(|error| resolved.impossible("socket_group", error))?;
            setup::config_check(&resolved, out)
        }
        Action::ConfigShow { json } => setup::config_show(&resolved, json, out),
        Action::ConfigTemplate => generated::config(out),
        Action::ConfigManual => Ok(write!(out, "{}", generated::manual())?),
        Action::Cleanup => block_on(daemon::clean_up(&resolved.settings)),
        Action::Metrics => Ok(out.write_all(metrics::page().as_bytes())?),
        Action::Openapi => Ok(out.write_all(control::openapi().as_bytes())?),
        Action::Completions(shell) => generated::completions(shell, out),
        Action::Man(dir) => generated::man(&dir, out),
        Action::Init { protocol, wireguard } => {
            block_on(setup::init(&resolved, protocol, wireguard, out))
        }
        Action::Join { token, peers, replaces } => {
            block_on(setup::join(&resolved, &token, &peers, replaces.as_deref(), out))
        }
        Action::Run => {
            let logging = logging::start(&resolved.settings);
            let docker = docker_plugin(&resolved.settings);
            block_on(async {
                // From the first moment to the last: an engine that finds no plugin waits for it, and starts nothing.
                let plugin = docker.clone().map(|config| tokio::spawn(netnode_docker::run(config)));
                let socket = resolved.settings.socket.clone();
                let ran = Box::pin(daemon::run(sources, resolved, logging, docker)).await;
                let ran = ran.inspect_err(|failure| leave_reason(&socket, failure));
                if let Some(plugin) = plugin {
                    plugin.abort();
                    // Its socket is gone then.
                    let _ = plugin.await;
                }
                ran
            })
        }
    }
}

/// A core dump would hold the cluster's keys. The kernel ignores the limit if it pipes dumps to a program, so they are
/// emptied as well.
fn forbid_core_dumps() {
    // Lowering a limit can't fail, and the filter is missing only without `/proc`.
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) });
    let _ = std::fs::write("/proc/self/coredump_filter", "0");
}

/// Leaves the reason why netnode does not run where its clients look, unless another netnode answers there.
fn leave_reason(socket: &Path, failure: &Failure) {
    if UnixStream::connect(socket).is_ok() {
        return;
    }
    // With wrong settings the unit stays active for Docker's sake, so `systemctl start` would do nothing.
    let again = if service::is_managed() {
        format!("run `systemctl restart {}`", service::UNIT)
    } else {
        "start netnode again".to_owned()
    };
    let hint = format!("{}; then {again}", failure.hint.as_deref().unwrap_or("fix this error"));
    // The reason is on standard error as well.
    let _ = StartFailure { message: failure.message.clone(), hint }.write(socket);
}

/// Where Docker's plugin finds everything, if there is to be one.
fn docker_plugin(settings: &settings::Settings) -> Option<netnode_docker::Config> {
    Some(netnode_docker::Config {
        plugin: settings.docker_plugin.clone()?,
        engine: settings.docker_engine.clone(),
        node: settings.socket.clone(),
        state: settings.state_dir.join("docker.json"),
        cleanup_period: settings.timings().docker_cleanup_period,
        notes: netnode_docker::Notes::default(),
        inventory: netnode_docker::Inventory::default(),
    })
}

fn block_on(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime
        .map_err(|error| Failure::new(format!("failed to start the async runtime: {error}")))?;
    runtime.block_on(work)
}
