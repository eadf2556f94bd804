//! Reports a host whose own nftables rules were not loaded at boot, or will not be loaded at the next boot.

use std::{fs, process::Command, time::Duration};

use netnode_api::doctor::{Cause, Finding};
use netnode_runtime::tasks::spawn_blocking;
use tokio::time::timeout;

use super::fault;
use crate::diagnose::advice::DOCKER_RESTART_WARNING;

/// The file that `nftables.service` loads on Debian and Ubuntu.
const CONFIG: &str = "/etc/nftables.conf";
/// Declarations that identify netnode's nftables tables from 0.2.0 and earlier in a saved ruleset. `nft` can't load the
/// rules that use these declarations.
const UNLOADABLE: [&str; 2] = ["set frames-all {", "map link-ports-v4 {"];
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn examine() -> Option<Finding> {
    let check = || finding(has_failed(), &fs::read_to_string(CONFIG).unwrap_or_default());
    timeout(CHECK_TIMEOUT, spawn_blocking(check)).await.ok()?.ok()?
}

/// Whether systemd reports the service as failed. A host without systemd has no such service.
fn has_failed() -> bool {
    let output = Command::new("systemctl").args(["is-failed", "nftables.service"]).output();
    output.is_ok_and(|output| output.stdout.trim_ascii() == b"failed")
}

fn finding(has_failed: bool, config: &str) -> Option<Finding> {
    let has_old_tables = UNLOADABLE.iter().any(|it| config.contains(it));
    let state = match (has_failed, has_old_tables) {
        (true, _) => {
            "nftables.service has failed, so this host may be running without its own firewall rules"
        }
        (false, true) => {
            "nftables.service would fail at the next boot, and leave this host without its firewall rules"
        }
        (false, false) => return None,
    };
    let advice = if has_old_tables {
        format!(
            "{CONFIG} has tables of netnode 0.2.0 or earlier, which nft cannot load. Delete the tables named netnode from that file"
        )
    } else {
        "Correct the errors that `journalctl -b -u nftables` shows".to_owned()
    };
    let restart = if has_failed {
        &format!(
            ", and run `systemctl restart nftables`. That can delete the rules of ufw, Docker, a VPN's kill switch and \
             ban lists, so restart those programs afterwards. {DOCKER_RESTART_WARNING}"
        )
    } else {
        ""
    };
    Some(fault(Cause::Firewall, format!("{state}. {advice}{restart}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_warns_if_nftables_conf_has_old_netnode_tables_that_would_fail_to_load_at_boot() {
        assert_eq!(finding(false, "table inet netnode {\n\tset vnis-cluster {\n"), None);
        let what = finding(false, "table inet netnode {\n\tset frames-all {\n").unwrap().what;
        assert!(what.contains("at the next boot") && what.contains("Delete the tables"), "{what}");
    }

    #[test]
    fn advice_to_restart_nftables_names_the_rules_that_it_can_delete() {
        let what = finding(true, "").unwrap().what;
        assert!(what.contains("kill switch") && what.contains(DOCKER_RESTART_WARNING), "{what}");
    }
}
