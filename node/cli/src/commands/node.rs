//! The commands for the local node: `status`, `members`, `stats`, `metrics`, `reload` and `leave`.

mod members;
mod overview;
mod status;
#[cfg(test)]
mod tests;

use netnode_api::{
    client::Client,
    node::{Change, Member, MemberState, Reloaded},
};

use super::{compose, confirm, print_json, require_terminal};
use crate::{
    Io,
    failure::Failure,
    layout::{Cell, Column, print_fitted},
    terminal::Tone,
    text,
};

pub(super) use members::{members, print_members};
pub(super) use status::status;

pub(super) async fn stats(client: &Client, io: &mut Io<'_>, json: bool) -> Result<(), Failure> {
    const COLUMNS: [Column; 2] =
        [Column::new("COUNTER", 10), Column::new("COUNT", 5).right().essential()];
    let stats = client.stats().await?;
    if json {
        return print_json(io, &stats);
    }
    let rows = stats
        .counters
        .iter()
        .map(|(name, count)| vec![Cell::new(name.as_str()), Cell::new(count.to_string())]);
    Ok(print_fitted(io.out, &COLUMNS, io.terminal, rows)?)
}

pub(super) async fn metrics(client: &Client, io: &mut Io<'_>, json: bool) -> Result<(), Failure> {
    if json {
        return print_json(io, &client.metrics_json().await?);
    }
    Ok(io.out.write_all(client.metrics().await?.as_bytes())?)
}

pub(super) async fn reload(client: &Client, io: &mut Io<'_>, json: bool) -> Result<(), Failure> {
    let reloaded = client.reload().await?;
    if json {
        return print_json(io, &reloaded);
    }
    let Reloaded { changed, needs_restart } = &reloaded;
    if changed.is_empty() && needs_restart.is_empty() {
        return Ok(writeln!(io.out, "no settings changed")?);
    }
    for change in changed {
        writeln!(
            io.out,
            "{}: {}",
            io.terminal.wording("in force", "applied"),
            describe_change(change)
        )?;
    }
    for change in needs_restart {
        let label = Tone::Warning.paint("needs a restart:", io.terminal.color);
        writeln!(io.out, "{label} {}", describe_change(change))?;
    }
    Ok(())
}

fn describe_change(change: &Change) -> String {
    let or_unset = |text: &Option<String>| text.clone().unwrap_or_else(|| "(not set)".to_owned());
    let (from, to) = (or_unset(&change.from), or_unset(&change.to));
    text::escaped(&format!("{} {from} -> {to}", change.setting))
}

pub(super) async fn leave(
    client: &Client,
    io: &mut Io<'_>,
    (yes, force): (bool, bool),
    json: bool,
) -> Result<(), Failure> {
    if !yes {
        confirm_leave(client, io).await?;
    }
    let stays = |member: &Member| !member.is_self && member.state != MemberState::Left;
    let others_stay = client.members().await?.iter().any(stays);
    let projects = client.projects().await?;
    let mut left = if force { client.force_leave().await? } else { client.leave().await? };
    let notes = compose::remove_override_files(client, &projects, &mut left.warnings).await;
    if json {
        return print_json(io, &left);
    }
    let label = Tone::Bad.paint("warning:", io.terminal.err_color);
    for warning in &left.warnings {
        writeln!(io.err, "{label} {}", text::escaped(warning))?;
    }
    writeln!(io.out, "left the cluster; netnode is stopping")?;
    for note in notes {
        writeln!(io.err, "{}", text::escape_controls(&note))?;
    }
    if others_stay {
        writeln!(
            io.err,
            "The cluster key and join token will be rotated. To get the new token, run `netdbctl \
             token show` on a remaining host."
        )?;
    }
    Ok(())
}

async fn confirm_leave(client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    require_terminal(io, "to leave the cluster permanently")?;
    let status = client.status().await?;
    // Ignore errors, because a missing warning must not keep the host from leaving.
    if let Some(warning) =
        client.wireguard().await.ok().and_then(|it| it.leave_warning(&status.node))
    {
        writeln!(io.err, "{} {warning}", Tone::Bad.paint("warning:", io.terminal.err_color))?;
    }
    let question =
        format!("Permanently remove host {} from cluster {}?", status.name, status.cluster);
    confirm(io, &question)
}
