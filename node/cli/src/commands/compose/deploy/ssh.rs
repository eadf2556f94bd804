//! Builds the `ssh` command for a host, so that the user's configuration, keys and agent apply.

use std::{
    collections::BTreeMap,
    env,
    ffi::{OsStr, OsString},
    fs,
    net::IpAddr,
    os::unix::{ffi::OsStrExt, fs::MetadataExt, process::CommandExt},
    process::{Command, Stdio},
    time::Duration,
};

use nix::unistd::{Uid, User};

/// The time to wait for a host, unless the user has configured one.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit code with which `ssh` reports its own errors.
pub(super) const SSH_FAILED: i32 = 255;
/// These words mean the same in every shell.
const AGENT: &str = "netdbctl compose agent";
/// A name that no `Host` block matches, except for those that match all hosts.
const UNCONFIGURED_NAME: &str = "netnode.invalid";
const AGENT_VARIABLE: &str = "SSH_AUTH_SOCK";

/// The local user who runs `ssh`.
#[derive(Clone, Debug)]
pub(super) enum Identity {
    Own,
    /// The user who has run `sudo`, with the socket of that user's SSH agent.
    Caller(User, Option<OsString>),
}

impl Identity {
    /// The identities to try. Under `sudo`, either the caller or root may have the keys.
    pub(super) fn all() -> Vec<Self> {
        let uid = env::var("SUDO_UID").ok().and_then(|it| it.parse().ok()).map(Uid::from_raw);
        let uid = uid.filter(|it| !it.is_root() && Uid::effective().is_root());
        let caller = uid.and_then(|it| User::from_uid(it).ok().flatten()).map(|user| {
            let agent = env::var_os(AGENT_VARIABLE).or_else(|| agent_before_sudo(user.uid));
            Self::Caller(user, agent)
        });
        caller.into_iter().chain([Self::Own]).collect()
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        if let Self::Caller(user, agent) = self {
            command.uid(user.uid.as_raw()).gid(user.gid.as_raw()).current_dir("/");
            command.env("HOME", &user.dir).env("USER", &user.name).env("LOGNAME", &user.name);
            command.env("SHELL", &user.shell).envs(agent.as_ref().map(|it| (AGENT_VARIABLE, it)));
        }
        command
    }

    /// The settings that `ssh` would use for a destination.
    fn settings(&self, destination: &str) -> BTreeMap<String, String> {
        let done = self.command("ssh").args(["-G", "--", destination]).output();
        let text = done.map_or_default(|it| String::from_utf8_lossy(&it.stdout).into_owned());
        let mut settings = BTreeMap::<_, String>::new();
        for (name, value) in text.lines().filter_map(|it| it.split_once(' ')) {
            settings.entry(name.to_owned()).or_default().push_str(value);
        }
        settings
    }
}

/// `sudo` removes the variable from its command's environment, but still has it in its own.
fn agent_before_sudo(caller: Uid) -> Option<OsString> {
    let parent = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.lines().find_map(|it| it.strip_prefix("PPid:"))?.trim().parse().ok()
    };
    std::iter::successors(Some(std::os::unix::process::parent_id()), parent).find_map(|pid| {
        let variables = fs::read(format!("/proc/{pid}/environ")).ok()?;
        let mut all = variables.split(|it| *it == 0);
        let value =
            all.find_map(|it| it.strip_prefix(AGENT_VARIABLE.as_bytes())?.strip_prefix(b"="));
        let socket = OsStr::from_bytes(value?);
        (fs::metadata(socket).ok()?.uid() == caller.as_raw()).then(|| socket.to_owned())
    })
}

/// A way to log in to a host.
#[derive(Clone, Debug)]
pub(super) struct Login {
    identity: Identity,
    options: Vec<String>,
    destination: String,
    /// Whether the user's configuration says where the host is.
    pub(super) is_configured: bool,
}

impl Login {
    pub(super) fn new(identity: Identity, name: &str, address: IpAddr) -> Self {
        let mut settings = identity.settings(name);
        let is_configured =
            ["proxyjump", "proxycommand"].iter().any(|it| settings.contains_key(*it))
                || settings.get("hostname").is_some_and(|it| !it.eq_ignore_ascii_case(name));
        let (mut options, mut destination) = (Vec::new(), name.to_owned());
        if !is_configured {
            let mut defaults = identity.settings(UNCONFIGURED_NAME);
            defaults.extend(["host", "hostname"].iter().filter_map(|it| {
                settings.get_key_value(*it).map(|(name, value)| (name.clone(), value.clone()))
            }));
            let alias = known_name(&identity, name, &settings);
            if alias.is_none() && settings == defaults {
                // The user may have configured the address instead.
                destination = address.to_string();
                settings = identity.settings(&destination);
            } else {
                options.push(format!("-oHostName={address}"));
                options.extend(alias.map(|it| format!("-oHostKeyAlias={it}")));
            }
        }
        let timeout = CONNECT_TIMEOUT.as_secs();
        for (name, unset) in [("connecttimeout", "none"), ("serveraliveinterval", "0")] {
            options.extend(
                settings.get(name).filter(|it| *it == unset).map(|_| format!("-o{name}={timeout}")),
            );
        }
        // These settings are meant for the user's interactive sessions.
        options.extend(["-oRemoteCommand=none", "-oClearAllForwardings=yes", "-x"].map(Into::into));
        Self { identity, options, destination, is_configured }
    }

    /// The command that starts the host's agent. `argument` must consist of letters and digits.
    pub(super) fn agent(&self, options: &[&str], argument: Option<&str>) -> Command {
        let mut command = self.identity.command("ssh");
        command.args(options).args(&self.options).args(["--", &self.destination, AGENT]);
        command.args(argument);
        command
    }

    /// A command with which the user can try this login.
    pub(super) fn shown(&self) -> String {
        let options = self.options.iter().filter(|it| it.starts_with("-oHost"));
        let words =
            options.chain([&self.destination]).map(|it| netnode_api::compose::shell_word(it));
        format!("ssh {}", words.collect::<Vec<_>>().join(" "))
    }
}

/// The entry of `known_hosts` for a host that the user has reached by its name, through DNS or `/etc/hosts`.
fn known_name(
    identity: &Identity,
    name: &str,
    settings: &BTreeMap<String, String>,
) -> Option<String> {
    let entry = match settings.get("port")?.as_str() {
        "22" => name.to_lowercase(),
        port => format!("[{}]:{port}", name.to_lowercase()),
    };
    let lists = ["userknownhostsfile", "globalknownhostsfile"].map(|it| settings.get(it));
    let mut files = lists.into_iter().flatten().flat_map(|it| it.split(' '));
    let is_known = files.any(|file| {
        let mut search = identity.command("ssh-keygen");
        search.args(["-F", &entry, "-f", file]).stdout(Stdio::null()).stderr(Stdio::null());
        fs::exists(file).unwrap_or(false) && search.status().is_ok_and(|it| it.success())
    });
    (is_known && !settings.contains_key("hostkeyalias")).then_some(entry)
}
