//! Throwing nodes out of the cluster, and the key that it takes.

use std::io::stdin;

use netnode_api::{
    client::Client,
    evict::{Authority, Evict, Evicted, ExportAuthority, ImportAuthority, TrustAuthority},
    node::Who,
};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

use super::{called, confirm, print_json};
use crate::{
    Io,
    args::evict::{Authority as Command, Node},
    failure::Failure,
    text,
};

pub(super) async fn node(command: Node, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Node::Evict { nodes, with_let_in, force, yes, json } => {
            let wanted = Evict { nodes, with_let_in, force, check: true };
            if !yes {
                ask(io, &client.evict(&wanted).await?)?;
            }
            let evicted = client.evict(&Evict { check: false, ..wanted }).await?;
            if json.json {
                return print_json(io, &evicted);
            }
            print_evicted(io, &evicted)
        }
        Node::Evicted { json } => {
            let evictions = client.evictions().await?;
            if json.json {
                return print_json(io, &evictions);
            }
            for node in &evictions.evicted {
                writeln!(io.out, "{} {}", called(node), node.id)?;
            }
            if !evictions.unconfirmed.is_empty() {
                writeln!(io.err, "not told yet: {}", list(&evictions.unconfirmed))?;
            }
            Ok(())
        }
    }
}

fn list(nodes: &[Who]) -> String {
    nodes.iter().map(called).collect::<Vec<_>>().join(", ")
}

fn ask(io: &mut Io<'_>, plan: &Evicted) -> Result<(), Failure> {
    if !io.terminal.interactive {
        let refused = "nobody can be asked here: say --yes to evict them for good";
        return Err(Failure::Usage(refused.to_owned()));
    }
    if !plan.let_in.is_empty() {
        let (out, let_in) = (list(&plan.evicted), list(&plan.let_in));
        writeln!(io.err, "{out} let in {let_in}: they stay unless you add --with-let-in.")?;
    }
    let (out, staying) = (list(&plan.evicted), plan.staying);
    confirm(io, &format!("Evict {out} for good? {staying} stay, and the join token changes."))
}

fn print_evicted(io: &mut Io<'_>, evicted: &Evicted) -> Result<(), Failure> {
    writeln!(io.out, "evicted {}", list(&evicted.evicted))?;
    if !evicted.let_in.is_empty() {
        writeln!(io.err, "still members, and let in by them: {}", list(&evicted.let_in))?;
    }
    let names: Vec<String> = evicted.evicted.iter().map(called).collect();
    writeln!(
        io.err,
        "their addresses can be given again after: netdbctl ipam reclaim {}",
        names.join(" ")
    )?;
    Ok(writeln!(io.err, "`netdbctl node evicted` says who has not heard of it yet")?)
}

pub(super) async fn authority(
    command: Command,
    client: &Client,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let (authority, json) = match command {
        Command::Show { json } => (client.authority().await?, json),
        Command::Create { force, json } => {
            let others = client.authority().await?.others_obey;
            if !force && !others.is_empty() {
                return Err(Failure::Usage(format!(
                    "{} obey a key already. If you made it, `netdbctl authority show` on that host prints the command to \
                     run here; if not, say --force",
                    list(&others)
                )));
            }
            (client.create_authority().await?, json)
        }
        Command::Trust { id, json } => {
            (client.trust_authority(&TrustAuthority { id }).await?, json)
        }
        Command::Export { remove, json } => {
            if !client.authority().await?.here {
                let told =
                    "this host does not hold the key that evicts nodes: run this where it is";
                return Err(Failure::NotFound(told.to_owned()));
            }
            let passphrase = passphrase(io, true)?;
            let exported = client.export_authority(&ExportAuthority { passphrase }).await?;
            if json.json {
                print_json(io, &exported)?;
            } else {
                writeln!(io.out, "{}", exported.text)?;
            }
            // What is removed here must have been written out.
            io.out.flush()?;
            if remove {
                client.forget_authority().await?;
                writeln!(io.err, "the key is no longer on this host: this text is the only copy")?;
            }
            return Ok(());
        }
        Command::Import { json } => {
            let mut text = String::new();
            if io.terminal.interactive {
                write!(io.err, "Exported key: ")?;
                io.err.flush()?;
            }
            io.input.read_line(&mut text)?;
            let passphrase = passphrase(io, false)?;
            let text = text.trim().to_owned();
            (client.import_authority(&ImportAuthority { text, passphrase }).await?, json)
        }
    };
    if json.json {
        return print_json(io, &authority);
    }
    writeln!(io.out, "{}", summary(&authority))?;
    if let Some(id) = authority.id.filter(|_| !authority.not_trusted_by.is_empty()) {
        writeln!(io.out, "run this on {}:", list(&authority.not_trusted_by))?;
        writeln!(io.out, "  netdbctl authority trust {}", text::escaped(&id))?;
    }
    Ok(())
}

fn summary(authority: &Authority) -> String {
    let id = authority.id.as_deref().map(text::short);
    match (authority.missing, authority.here, id) {
        (true, ..) => {
            "this host obeys no key that evicts nodes: `netdbctl authority create` makes one, and `trust` takes that of \
             another host".to_owned()
        }
        (_, true, Some(id)) => format!("this host can evict nodes, with key {id}"),
        (_, _, Some(id)) => format!("another host holds key {id}, which evicts nodes"),
        (_, _, None) => "the host that founded the cluster can evict nodes".to_owned(),
    }
}

/// The next line of the input, not shown while somebody types it.
fn passphrase(io: &mut Io<'_>, is_new: bool) -> Result<String, Failure> {
    if !io.terminal.interactive {
        let mut line = String::new();
        io.input.read_line(&mut line)?;
        return Ok(line.trim_end_matches(['\r', '\n']).to_owned());
    }
    let first = unseen(io, "Passphrase: ")?;
    if is_new && unseen(io, "Once more: ")? != first {
        return Err(Failure::Usage("the two passphrases differ".to_owned()));
    }
    Ok(first)
}

fn unseen(io: &mut Io<'_>, prompt: &str) -> Result<String, Failure> {
    write!(io.err, "{prompt}")?;
    io.err.flush()?;
    let before = tcgetattr(stdin()).ok();
    if let Some(mut silent) = before.clone() {
        silent.local_flags.remove(LocalFlags::ECHO);
        let _ = tcsetattr(stdin(), SetArg::TCSANOW, &silent);
    }
    let mut line = String::new();
    let read = io.input.read_line(&mut line);
    if let Some(before) = before {
        let _ = tcsetattr(stdin(), SetArg::TCSANOW, &before);
    }
    writeln!(io.err)?;
    read?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
