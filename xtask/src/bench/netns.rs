//! Isolates a benchmark in network and mount namespaces, and injects packet loss and partitions there.
//!
//! `unshare` creates the namespaces without privileges, and they disappear with their last process. Nothing
//! outside them may be changed.

use std::{
    env, fs,
    net::IpAddr,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use netdb_tests::command::run;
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

/// The nftables ruleset that injects faults. It has counters for passing and dropped packets, and the address sets
/// `left` and `right` for the two sides of a partition.
const RULES: &str = "\
add table inet bench
add counter inet bench passing
add counter inet bench lost
add set inet bench left { type ipv4_addr; }
add set inet bench right { type ipv4_addr; }
add chain inet bench entering { type filter hook input priority 0; policy accept; }
add rule inet bench entering iif lo ip saddr @left ip daddr @right drop
add rule inet bench entering iif lo ip saddr @right ip daddr @left drop
";

/// A command that runs a program in a namespace of its own.
pub(crate) fn enter() -> Command {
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
pub(crate) fn again(limit: Duration) -> Result<ExitCode> {
    let mut again = enter();
    again.arg(xtask_path()?);
    again.args(env::args_os().skip(1)).arg("--apart");
    Shell::new("bench", Instant::now() + limit, false).aside().run(&mut again)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the reason if this machine can't create and configure the namespaces.
pub(crate) fn missing() -> Option<String> {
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

/// The loopback interface of this process's network namespace.
pub(crate) struct Wire;

impl Wire {
    /// Brings the interface up, with no packet loss or partition.
    pub(crate) async fn up() -> Result<Self> {
        let mut ip = tool("ip");
        ip.args(["link", "set", "lo", "up"]);
        run(&mut ip.into()).await?.succeeded()?;
        nft(RULES).await?;
        Ok(Self)
    }

    /// Drops this percentage of all UDP and TCP packets from now on.
    pub(crate) async fn lose(&self, percent: u8) -> Result<()> {
        let rule = "add rule inet bench entering iif lo meta l4proto { tcp, udp } counter name";
        let count = format!("{rule} passing");
        let lose = format!("{rule} lost drop");
        let lose = lose.replace("counter", &format!("numgen random mod 100 < {percent} counter"));
        nft(&format!("{count}\n{lose}")).await.map(drop)
    }

    /// Partitions two groups of addresses.
    pub(crate) async fn cut(&self, left: &[IpAddr], right: &[IpAddr]) -> Result<()> {
        let add = |set: &str, side: &[IpAddr]| {
            let side: Vec<String> = side.iter().map(ToString::to_string).collect();
            format!("add element inet bench {set} {{ {} }}", side.join(", "))
        };
        nft(&format!("{}\n{}", add("left", left), add("right", right))).await.map(drop)
    }

    /// Ends the partition.
    pub(crate) async fn heal(&self) -> Result<()> {
        nft("flush set inet bench left\nflush set inet bench right").await.map(drop)
    }

    /// Returns how many packets have reached the packet loss rule, and how many of them it has dropped.
    pub(crate) async fn counted(&self) -> Result<(u64, u64)> {
        let text = nft("list counters table inet bench").await?;
        let of = |name: &str| {
            packets(&text, name).with_context(|| format!("no counter {name} in: {text}"))
        };
        Ok((of("passing")?, of("lost")?))
    }
}

/// Runs nft commands in one transaction.
async fn nft(script: &str) -> Result<String> {
    let mut command = tool("nft");
    command.arg(script);
    Ok(run(&mut command.into()).await?.succeeded()?.stdout)
}

fn packets(text: &str, counter: &str) -> Option<u64> {
    let (_, rest) = text.split_once(&format!("counter {counter} {{"))?;
    rest.split_once("packets ")?.1.split_whitespace().next()?.parse().ok()
}

/// A command with system tools in its path.
pub(crate) fn tool(name: &str) -> Command {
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

    #[test]
    fn nftables_counters_are_parsed_by_name() {
        let text = "table inet bench {\n\tcounter passing {\n\t\tpackets 40 bytes 9\n\t}\n\
                    \tcounter lost {\n\t\tpackets 7 bytes 1\n\t}\n}\n";
        assert_eq!(packets(text, "passing"), Some(40));
        assert_eq!(packets(text, "lost"), Some(7));
        assert_eq!(packets(text, "other"), None);
    }
}
