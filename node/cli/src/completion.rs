//! Completes a command line for the shell, with the names of containers, networks and services from the daemon.
//!
//! The script of `netdbctl completions` runs `netdbctl` with `NETDBCTL_COMPLETE` set, for each press of the Tab key.

use std::{collections::BTreeSet, env, path::PathBuf, time::Duration};

use clap::{Arg, Command, CommandFactory};
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate};
use netnode_api::{
    DEFAULT_SOCKET, SOCKET_VARIABLE,
    client::Client,
    endpoints::{Endpoint, check_alias},
    why::OUTSIDE,
};
use tokio::runtime::Builder;

use crate::args::Args;

/// The environment variable that holds the shell's name.
pub(crate) const VARIABLE: &str = "NETDBCTL_COMPLETE";
/// The routing mesh's network, whose endpoints are not containers.
const INGRESS: &str = "ingress";
/// A Bash wrapper that disables completion next to `=`, `:` and `@`. Bash splits words at these characters, and the
/// parts would be mistaken for separate arguments.
pub(crate) const BASH_GUARD: &str = r#"_netdbctl() {
    case ${COMP_WORDS[COMP_CWORD - 1]}${COMP_WORDS[COMP_CWORD]} in
        [=:@]* | *[=:@]) COMPREPLY=() ;;
        *) _clap_complete_netdbctl "$@" ;;
    esac
}
complete -o nospace -F _netdbctl netdbctl
"#;
const TIMEOUT: Duration = Duration::from_secs(1);

/// The kind of object that an argument names.
#[derive(Clone, Copy)]
enum Names {
    Networks,
    Services,
    Hosts,
    LocalContainers,
    /// Complete the names of services and of containers on any host.
    Workloads,
}

/// Prints the completions and exits if a shell has asked for them. Call this outside of an async runtime.
pub fn complete_if_asked() {
    CompleteEnv::with_factory(|| with_names(Args::command(), "")).var(VARIABLE).complete();
}

/// Adds name completion to the arguments of `command` and its subcommands. `group` is the top-level command that
/// `command` belongs to.
fn with_names(command: Command, group: &str) -> Command {
    let is_new = command.get_name() == "attach";
    let add = |arg: Arg| {
        let names = match (group, arg.get_id().as_str()) {
            (_, "network" | "networks") => Names::Networks,
            (_, "service" | "services") => Names::Services,
            (_, "nodes") => Names::Hosts,
            (_, "endpoint") if !is_new => Names::LocalContainers,
            (
                "why" | "find" | "policy",
                "from" | "to" | "what" | "subject" | "client" | "server",
            ) => Names::Workloads,
            _ => return arg,
        };
        let outside = (group == "why" && arg.get_id() == "from").then_some(OUTSIDE);
        let all = move || {
            candidates(names)
                .into_iter()
                .chain(outside.map(Into::into))
                .map(CompletionCandidate::new)
                .collect()
        };
        arg.add(ArgValueCandidates::new(all))
    };
    command.mut_args(add).mut_subcommands(|inner| {
        let group = if group.is_empty() { inner.get_name() } else { group }.to_owned();
        with_names(inner, &group)
    })
}

/// Fetches the names to complete from the daemon, or none if it doesn't respond in time. Names with characters that a
/// shell could interpret are left out.
fn candidates(names: Names) -> Vec<String> {
    let typed =
        env::args_os().skip_while(|it| it != "--socket").find(|it| it != "--socket" && it != "=");
    let socket =
        typed.or(env::var_os(SOCKET_VARIABLE)).map_or(DEFAULT_SOCKET.into(), PathBuf::from);
    let of_containers = |all: Vec<Endpoint>| {
        let all = all.into_iter().filter(|it| it.network_name.as_deref() != Some(INGRESS));
        all.flat_map(|it| {
            it.aliases.into_iter().filter(|_| matches!(names, Names::Workloads)).chain([it.name])
        })
    };
    let client = Client::new(socket).with_timeout(TIMEOUT);
    let list = async {
        let mut all = BTreeSet::new();
        if matches!(names, Names::Networks) {
            all.extend(client.networks().await.into_iter().flatten().map(|it| it.name));
        }
        if matches!(names, Names::Services | Names::Workloads) {
            all.extend(client.services().await.into_iter().flatten().map(|it| it.name));
        }
        if matches!(names, Names::Hosts) {
            all.extend(client.members().await.into_iter().flatten().filter_map(|it| it.name));
        }
        if matches!(names, Names::LocalContainers | Names::Workloads) {
            all.extend(of_containers(client.endpoints().await.unwrap_or_default()));
        }
        if matches!(names, Names::Workloads) {
            let remote = client.all_endpoints().await.into_iter().flat_map(|it| it.endpoints);
            all.extend(of_containers(remote.map(|it| it.endpoint).collect()));
        }
        all
    };
    let all =
        Builder::new_current_thread().enable_all().build().map_or_default(|it| it.block_on(list));
    all.into_iter().filter(|it| check_alias(it).is_ok()).collect()
}
