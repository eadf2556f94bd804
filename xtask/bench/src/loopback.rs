//! Injects packet loss and partitions on the loopback interface of a benchmark's network namespace.
//!
//! Nothing outside that namespace may be changed.

use std::net::IpAddr;

use anyhow::{Context, Result};
use netdb_tests::command::run;
use xtask::netns::tool;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nftables_counters_are_parsed_by_name() {
        let text = "table inet bench {\n\tcounter passing {\n\t\tpackets 40 bytes 9\n\t}\n\
                    \tcounter lost {\n\t\tpackets 7 bytes 1\n\t}\n}\n";
        assert_eq!(packets(text, "passing"), Some(40));
        assert_eq!(packets(text, "lost"), Some(7));
        assert_eq!(packets(text, "other"), None);
    }
}
