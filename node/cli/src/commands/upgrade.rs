//! The `upgrade` commands, which show and finish a protocol version upgrade.

use netnode_api::{client::Client, upgrade::Upgrade};

use super::print_json;
use crate::{Io, args::Upgrade as Command, failure::Failure, text};

pub(super) async fn run(command: Command, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let (upgrade, json) = match command {
        Command::Status { json } => (client.upgrade().await?, json.json),
        Command::Finish { json } => (client.finish_upgrade().await?, json.json),
    };
    if json {
        return print_json(io, &upgrade);
    }
    Ok(writeln!(io.out, "{}{}", io.terminal.wording("", "protocol version "), summary(&upgrade))?)
}

/// Describes the cluster's protocol version and any pending upgrade.
pub(super) fn summary(upgrade: &Upgrade) -> String {
    let Upgrade { protocol, speaks, behind, moves_in_ms } = upgrade;
    if let Some(left) = moves_in_ms {
        return format!(
            "{protocol}; all hosts support the next version, and the cluster will switch in about {}",
            text::duration(*left)
        );
    }
    if speaks <= protocol || behind.is_empty() {
        return protocol.to_string();
    }
    let hosts: Vec<String> = behind
        .iter()
        .map(|host| {
            let name = host.name.as_deref().unwrap_or_else(|| text::short_id(&host.id));
            format!("{} ({})", text::escaped(name), host.state.as_str())
        })
        .collect();
    format!("{protocol}; version {speaks} requires upgrading netnode on {}", hosts.join(", "))
}

#[cfg(test)]
mod tests {
    use netnode_api::{node::MemberState, upgrade::BehindHost};

    use super::*;

    #[test]
    fn summary_lists_the_hosts_that_block_the_upgrade() {
        let host = |id: &str, name: Option<&str>, state| BehindHost {
            id: id.repeat(32),
            name: name.map(str::to_owned),
            state,
            speaks: 1,
        };
        let behind = vec![
            host("a", Some("db-1"), MemberState::Alive),
            host("b", Some("\u{1b}[2J"), MemberState::Failed),
            host("c", None, MemberState::Failed),
        ];
        let waits = Upgrade { protocol: 1, speaks: 2, behind, moves_in_ms: None };
        let said = summary(&waits);
        assert!(
            said.starts_with("1; version 2 requires upgrading netnode on db-1 (alive), "),
            "{said}"
        );
        assert!(said.contains("cccccccc") && !said.contains('\u{1b}'), "{said}");
        let soon = Upgrade { behind: Vec::new(), moves_in_ms: Some(60_000), ..waits.clone() };
        assert!(summary(&soon).contains("will switch in"), "{}", summary(&soon));
        let done = Upgrade { protocol: 2, behind: Vec::new(), ..waits };
        assert_eq!(summary(&done), "2");
    }
}
