//! Runs `netdbctl compose move` on host `a` in the background, so that a test can interrupt it.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, Result};
use netdb_tests::{engines::Machine, wait::until_in};

use crate::{deploy::lab::HOME, guides::shell_in};

pub(super) const HOSTS: [&str; 2] = ["a", "b"];
/// Covers a slow move, and the time that SSH and an agent need to notice that a host has gone.
pub(super) const MOVE_TIMEOUT: Duration = Duration::from_mins(2);

pub(super) struct MoveCommand {
    folder: PathBuf,
}

impl MoveCommand {
    /// The command finds its programs in `/usr/local/bin` first, as an SSH session does.
    pub(super) async fn start(host: &Machine, service: &str, target: usize) -> Self {
        let line = format!("netdbctl compose move {service} {} --yes", HOSTS[target]);
        println!("{line}");
        let script = format!(
            "rm -f ../move.*
            {{ PATH=/usr/local/bin:$PATH {line} & echo $! >../move.id; wait $!; echo $? >../move.status; }} \
                >../move.log 2>&1 </dev/null &"
        );
        shell_in(host, &format!("{HOME}/shop"), &script).await.unwrap();
        Self { folder: host.folder().to_owned() }
    }

    pub(super) fn process_id(&self) -> u32 {
        self.number("move.id").unwrap()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.number("move.status").is_ok()
    }

    pub(super) fn output(&self) -> String {
        fs::read_to_string(self.folder.join("move.log")).unwrap_or_default()
    }

    /// Waits for the command to end, and returns whether it has succeeded.
    pub(super) async fn wait(&self) -> bool {
        let status = until_in(MOVE_TIMEOUT, "the move ends", async || self.number("move.status"));
        let status = status.await;
        println!("{}", self.output());
        status.unwrap() == 0
    }

    fn number(&self, file: &str) -> Result<u32> {
        let text = fs::read_to_string(self.folder.join(file))?;
        Ok(text.strip_suffix('\n').context("the line is incomplete")?.parse()?)
    }
}

/// Checks at once, without a retry, that the name of a service leads each client to the service's container.
pub(super) async fn check_name(clients: &[(&Machine, &str)], service: &str, host: &Machine) {
    let mut answers = Vec::new();
    for (machine, client) in clients {
        let lookup = format!("docker exec shop-{client}-1 nslookup -type=a {service}. 2>&1 || :");
        answers.push(machine.shell(&lookup).await.unwrap());
    }
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = host.docker(&["inspect", "-f", format, &format!("shop-{service}-1")]).await;
    let address = address.unwrap();
    for answer in answers {
        let records = answer.split_once("Name:").unwrap_or_default().1.lines();
        let found: Vec<_> = records.filter_map(|it| it.strip_prefix("Address: ")).collect();
        assert_eq!(found, [&address], "{answer}");
    }
}
