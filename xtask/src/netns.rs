//! Isolates the demo or a benchmark in network and mount namespaces.
//!
//! `unshare` creates the namespaces without privileges, and they disappear with their last process. Nothing
//! outside them may be changed.

use std::{
    env, fs,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use anyhow::Result;
use nix::unistd::geteuid;

use crate::{
    shell::{Shell, works, xtask_path},
    tools::SYSTEM_TOOLS,
};

/// Kernel settings that may forbid user namespaces, with the value that allows them.
const USERNS_SYSCTLS: [(&str, &str); 3] = [
    ("kernel.apparmor_restrict_unprivileged_userns", "0"),
    ("kernel.unprivileged_userns_clone", "1"),
    ("user.max_user_namespaces", "10000"),
];

/// A command that runs a program in a namespace of its own.
pub fn enter() -> Command {
    let mut command = tool("unshare");
    // Avoid a user namespace if already root, because it would limit socket buffers to the size that unprivileged users
    // get.
    if !geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.args(["--net", "--mount", "--"]);
    command
}

/// Runs this program again with the same arguments and `--apart`, in a namespace of its own.
pub fn again(limit: Duration) -> Result<ExitCode> {
    let mut again = enter();
    again.arg(xtask_path()?);
    again.args(env::args_os().skip(1)).arg("--apart");
    Shell::new("bench", Instant::now() + limit, false).aside().run(&mut again)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the reason if this machine can't create and configure the namespaces.
pub fn missing() -> Option<String> {
    if !works(enter().arg("true")) {
        return Some(refused(geteuid().is_root(), |setting| {
            let path = format!("/proc/sys/{}", setting.replace('.', "/"));
            Some(fs::read_to_string(path).ok()?.trim().to_owned())
        }));
    }
    if !works(enter().args(["ip", "link", "set", "lo", "up"])) {
        return Some("`ip` is missing: on Debian `apt-get install iproute2` brings it".to_owned());
    }
    let works = works(enter().args(["nft", "list", "ruleset"]));
    let told = "`nft` is missing or not allowed: on Debian `apt-get install nftables` brings it";
    (!works).then(|| told.to_owned())
}

/// The message for a failed `unshare`, with a remedy.
fn refused(root: bool, value: impl Fn(&str) -> Option<String>) -> String {
    let told = "`unshare` can't make network namespaces here";
    if root {
        return format!("{told}: a container has to be started with `docker run --privileged`");
    }
    // Only a one-digit value counts as forbidding namespaces, because the last sysctl in `USERNS_SYSCTLS` is a limit
    // rather than a switch, and any large limit allows them.
    let refuses = |setting: &str, allowing: &str| {
        value(setting).is_some_and(|value| value != allowing && value.len() == 1)
    };
    match USERNS_SYSCTLS.iter().find(|(setting, allowing)| refuses(setting, allowing)) {
        Some((setting, allowing)) => {
            format!("{told}: type `sudo sysctl --write {setting}={allowing}`, or do it as root")
        }
        None => format!("{told}: do it as root"),
    }
}

/// A command with system tools in its path.
pub fn tool(name: &str) -> Command {
    let mut command = Command::new(name);
    let path = env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{path}:{}", SYSTEM_TOOLS.join(":")));
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_forbidden_user_namespaces_names_the_sysctl_to_change() {
        let ubuntu = |setting: &str| {
            let value = if setting.starts_with("user.") { "96356" } else { "1" };
            Some(value.to_owned())
        };
        let told = refused(false, ubuntu);
        assert!(told.contains("kernel.apparmor_restrict_unprivileged_userns=0`"), "{told}");
        let none_left = |setting: &str| setting.starts_with("user.").then(|| "0".to_owned());
        let told = refused(false, none_left);
        assert!(told.contains("user.max_user_namespaces=10000`"), "{told}");
        let told = refused(false, |_| None);
        assert!(told.ends_with("as root"), "{told}");
        let told = refused(true, ubuntu);
        assert!(told.contains("--privileged"), "{told}");
    }
}
