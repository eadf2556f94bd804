//! `netdbctl host confirm`: says whether a machine with another machine's state is a restored host or a clone.

use netnode_api::{
    client::Client,
    machine::{ConfirmMachine, MachineRole},
};

use super::{confirm, print_json, require_terminal};
use crate::{Io, args::evict::Confirm, failure::Failure, terminal::Tone, text};

const CLONE_QUESTION: &str = "Delete the copied identity and keys from this machine, and disconnect its containers \
                              from netnode's networks?";
const CLONE_RESULT: &str = "\
deleted the copied identity and keys without contacting the cluster; netnode is stopping
To add this machine as a new host, run `netdbctl join` on a host of the cluster, and run the command that it prints
on this machine, with `--name NEW-NAME`. Then restart the containers that you need on this machine.";

pub(super) async fn run(command: Confirm, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let (role, json) = match command {
        Confirm::Restored { json } => (MachineRole::Restored, json),
        Confirm::Clone { yes, json } => {
            if !yes {
                require_terminal(io, "to delete the copied identity and keys")?;
                confirm(io, CLONE_QUESTION)?;
            }
            (MachineRole::Clone, json)
        }
    };
    let confirmed = client.confirm_machine(&ConfirmMachine::new(role)).await?;
    if json.json {
        return print_json(io, &confirmed);
    }
    let label = Tone::Bad.paint("warning:", io.terminal.err_color);
    for warning in &confirmed.warnings {
        writeln!(io.err, "{label} {}", text::escaped(warning))?;
    }
    let result = match role {
        MachineRole::Clone => CLONE_RESULT,
        MachineRole::Restored if confirmed.is_changed => {
            "this machine has taken the host's place, and is joining the cluster"
        }
        MachineRole::Restored => "this machine already has the host's place; nothing was changed",
    };
    Ok(writeln!(io.out, "{result}")?)
}
