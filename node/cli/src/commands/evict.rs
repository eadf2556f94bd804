//! The commands that evict hosts and manage the authority key, which signs evictions.

use std::io::{BufRead, Read, stdin};

use netnode_api::{
    client::{Client, ClientError},
    error::Code,
    evict::{Authority, Evict, Evicted, ExportAuthority, ImportAuthority, TrustAuthority},
    text_input::{self, BOM},
};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

use super::{confirm, host_name, join_host_names, print_json, require_terminal};
use crate::{
    Io,
    args::evict::{Authority as Command, Node},
    failure::Failure,
    text,
};

/// The maximum size of a key or passphrase on standard input.
const MAX_LINE_BYTES: u64 = 64 * 1024;

pub(super) async fn node(command: Node, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Node::Evict { nodes, with_let_in, force, yes, json } => {
            let wanted = Evict { nodes, with_let_in, force, check: true };
            if !yes {
                confirm_eviction(io, &client.evict(&wanted).await?)?;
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
                writeln!(io.out, "{} {}", host_name(node), node.id)?;
            }
            if !evictions.unconfirmed.is_empty() {
                writeln!(
                    io.err,
                    "hosts that have not yet confirmed every eviction: {}",
                    join_host_names(&evictions.unconfirmed)
                )?;
            }
            Ok(())
        }
    }
}

fn confirm_eviction(io: &mut Io<'_>, plan: &Evicted) -> Result<(), Failure> {
    require_terminal(io, "to evict these hosts permanently")?;
    if !plan.let_in.is_empty() {
        let (out, let_in) = (join_host_names(&plan.evicted), join_host_names(&plan.let_in));
        writeln!(
            io.err,
            "{let_in} joined through {out} and will stay in the cluster unless you add --with-let-in."
        )?;
    }
    let (out, staying) = (join_host_names(&plan.evicted), text::counted(plan.staying, "host"));
    confirm(
        io,
        &format!(
            "{staying} will remain, and the join token will be rotated. Permanently evict {out}?"
        ),
    )
}

fn print_evicted(io: &mut Io<'_>, evicted: &Evicted) -> Result<(), Failure> {
    writeln!(io.out, "evicted {}", join_host_names(&evicted.evicted))?;
    if !evicted.let_in.is_empty() {
        writeln!(
            io.err,
            "These hosts joined through an evicted host and are still in the cluster: {}",
            join_host_names(&evicted.let_in)
        )?;
    }
    let names: Vec<String> = evicted.evicted.iter().map(host_name).collect();
    writeln!(
        io.err,
        "To reuse the addresses of the evicted hosts, run: netdbctl ipam reclaim {}",
        names.join(" ")
    )?;
    Ok(writeln!(
        io.err,
        "To see which hosts have not yet confirmed the eviction, run: netdbctl host evicted"
    )?)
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
                    "an authority key is already trusted by {}; if you created that key, run \
                     `netdbctl authority show` on the host that holds it and follow the \
                     instructions; otherwise, pass --force to create a new key",
                    join_host_names(&others)
                )));
            }
            (client.create_authority().await?, json)
        }
        Command::Trust { id, json } => {
            (client.trust_authority(&TrustAuthority { id }).await?, json)
        }
        Command::Export { remove, json } => {
            if !client.authority().await?.here {
                let message = "cannot export the authority key because it is not on this host; run \
                    this command on the host that holds the key";
                return Err(Failure::NotFound(message.to_owned()));
            }
            let passphrase = read_new_passphrase(io)?;
            let exported = client.export_authority(&ExportAuthority { passphrase }).await?;
            if json.json {
                print_json(io, &exported)?;
            } else {
                writeln!(io.out, "{}", exported.text)?;
            }
            // Flush the exported key before deleting the original.
            io.out.flush()?;
            if remove {
                client.forget_authority().await?;
                writeln!(
                    io.err,
                    "The authority key was removed from this host. Keep the exported key safe, \
                     because it may be the only copy."
                )?;
            }
            return Ok(());
        }
        Command::Import { json } => (import(client, io).await?, json),
    };
    if json.json {
        return print_json(io, &authority);
    }
    writeln!(io.out, "{}", summary(&authority))?;
    if let Some(id) = authority.id.filter(|_| !authority.not_trusted_by.is_empty()) {
        writeln!(io.out, "run this on {}:", join_host_names(&authority.not_trusted_by))?;
        writeln!(io.out, "  netdbctl authority trust {}", text::escaped(&id))?;
    }
    Ok(())
}

fn summary(authority: &Authority) -> String {
    let id = authority.id.as_deref().map(text::short_id);
    match (authority.missing, authority.here, id) {
        (true, ..) => {
            "this host does not trust an authority key, which is required to evict hosts; create \
             a key with `netdbctl authority create`, or trust another host's key with `netdbctl \
             authority trust`"
                .to_owned()
        }
        (_, true, Some(id)) => format!("this host holds authority key {id} and can evict hosts"),
        (_, _, Some(id)) => {
            format!("this host cannot evict hosts because it does not hold authority key {id}")
        }
        (_, _, None) => "the host that created the cluster can evict hosts".to_owned(),
    }
}

async fn import(client: &Client, io: &mut Io<'_>) -> Result<Authority, Failure> {
    let (text, passphrase) = if io.terminal.interactive {
        write!(io.err, "Exported key: ")?;
        io.err.flush()?;
        (read_secret(io.input)?, read_without_echo(io, "Passphrase: ")?)
    } else {
        let mut input = text_input::reader(&mut *io.input);
        (read_secret(&mut input)?, read_secret(&mut input)?)
    };
    let mut request = ImportAuthority { text: text.trim().to_owned(), passphrase };
    let problem = match client.import_authority(&request).await {
        Err(ClientError::Refused(problem)) if problem.code == Code::Invalid => problem,
        result => return Ok(result?),
    };
    if request.passphrase.trim().is_empty() {
        let hint = "no passphrase was read; put the key and the passphrase on separate lines";
        return Err(ClientError::Refused(problem.with_hint(hint)).into());
    }
    let is_garbled = !io.terminal.interactive && !request.passphrase.is_ascii();
    let hint =
        "if the key file is UTF-16, a passphrase that follows it must be too; save both as UTF-8";
    let problem = if is_garbled { problem.with_hint(hint) } else { problem };
    // Retry with a byte order mark before the passphrase. Release 0.1 did not strip that mark from a passphrase file,
    // so it became part of the passphrase of exported keys.
    request.passphrase.insert_str(0, BOM);
    Ok(client.import_authority(&request).await.map_err(|_| ClientError::Refused(problem))?)
}

/// Reads a key or passphrase, skipping blank lines. If the input has only blank lines, returns the last line that
/// consists of whitespace, if any.
fn read_secret(input: &mut dyn BufRead) -> Result<String, Failure> {
    let failed = |error| Failure::Failed(format!("failed to read standard input: {error}"));
    let mut secret = String::new();
    while secret.trim().is_empty() {
        let mut line = Vec::new();
        input.take(MAX_LINE_BYTES + 1).read_until(b'\n', &mut line).map_err(failed)?;
        if line.len() as u64 > MAX_LINE_BYTES {
            let message = format!("a line of standard input is longer than {MAX_LINE_BYTES} bytes");
            return Err(Failure::Failed(message));
        }
        text_input::check_first_line(&line).map_err(failed)?;
        let line = text_input::into_string(line).map_err(failed)?;
        // After `cat KEY PASSPHRASE`, the second file's byte order mark is in the middle of the input.
        match line.trim_start_matches(BOM).trim_end_matches(['\r', '\n']) {
            _ if line.is_empty() => break,
            "" => {}
            text => text.clone_into(&mut secret),
        }
    }
    Ok(secret)
}

/// On a terminal, echo is disabled and the passphrase must be entered twice.
fn read_new_passphrase(io: &mut Io<'_>) -> Result<String, Failure> {
    if !io.terminal.interactive {
        return read_secret(&mut text_input::reader(&mut *io.input));
    }
    let first = read_without_echo(io, "Passphrase: ")?;
    if read_without_echo(io, "Confirm passphrase: ")? != first {
        return Err(Failure::Usage("the passphrases do not match".to_owned()));
    }
    Ok(first)
}

fn read_without_echo(io: &mut Io<'_>, prompt: &str) -> Result<String, Failure> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_over_the_line_limit_is_rejected() {
        let longest = "x".repeat(usize::try_from(MAX_LINE_BYTES).unwrap());
        assert_eq!(read_secret(&mut longest.as_bytes()).unwrap(), longest);
        let error = read_secret(&mut format!("{longest}x").as_bytes()).unwrap_err();
        assert!(error.to_string().contains("longer than 65536 bytes"), "{error}");
    }
}
