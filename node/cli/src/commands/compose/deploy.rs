//! The commands that reach a project's other hosts: `up`, `move`, `place --host`, `logs` and `exec`.
//!
//! Each command starts an [`agent`] on every host that it needs, through the user's own `ssh`. The command decides, and
//! the agents look and act. The daemon runs nothing for them.

pub(super) mod agent;
mod definition;
pub(super) mod exec;
pub(super) mod hosts;
mod links;
pub(super) mod logs;
mod messages;
pub(super) mod moves;
mod order;
mod pipes;
pub(super) mod place;
mod send;
mod shipment;
mod ssh;
mod stack;
#[cfg(test)]
mod tests;
pub(super) mod up;
mod variables;
mod versions;

use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

use crate::{Io, failure::Failure, text};

/// The directory in each copy of a project that holds the agent's records.
const STATE_DIRECTORY: &str = ".netnode";

fn digest(bytes: impl AsRef<[u8]>) -> String {
    HEXLOWER.encode(&Sha256::digest(bytes))
}

/// Prints progress. A closed pipe must not interrupt a deployment, so errors are ignored.
fn tell(io: &mut Io<'_>, line: &str) {
    let _ = writeln!(io.err, "{}", text::escape_controls(line));
}

/// Fails with all reasons why a command must not start, if there are any.
fn refuse(obstacles: &[String]) -> Result<(), Failure> {
    if obstacles.is_empty() {
        return Ok(());
    }
    Err(Failure::Failed(format!("{}\nNothing was changed.", obstacles.join("\n"))))
}

pub(super) fn not_placed(project: &str) -> Failure {
    Failure::NotFound(format!(
        "project {project} is not placed on any host. Name this host's services with `netdbctl compose place \
         SERVICE...`, and those of another host with `netdbctl compose place --host HOST SERVICE...`"
    ))
}
