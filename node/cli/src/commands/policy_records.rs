//! The commands `policy denied`, `policy learn` and `policy suggest`.

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::{
    client::Client,
    policies::{Denial, Learn, Learning, SuggestedLabels, Suggestion},
};

use super::{hosts::warn_unresponsive, print_json, print_list, warn};
use crate::{
    Io,
    args::Format,
    failure::Failure,
    layout::{Cell, Column},
    text,
};

const COLUMNS: [Column; 7] = [
    Column::new("NETWORK", 7).low_priority(),
    Column::new("TYPE", 6).low_priority(),
    Column::new("CLIENT", 8).essential(),
    Column::new("SERVER", 12).essential(),
    Column::new("PORT", 9).essential(),
    Column::new("COUNT", 5).right(),
    Column::new("LAST SEEN", 9).right(),
];

pub(super) async fn denied(
    client: &Client,
    io: &mut Io<'_>,
    network: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let (all, hosts) = (client.denials(network).await?, super::hosts::names(client).await?);
    let cells = |it: &Denial| {
        let age = format!("{} ago", text::age(all.now_us.saturating_sub(it.last_seen_us) / 1000));
        let texts = [
            &it.network,
            &it.direction,
            &hosts.show(&it.client),
            &hosts.show(&it.server),
            &it.port,
            &it.count.to_string(),
            &age,
        ];
        texts.map(|text| Cell::new(text.as_str())).into()
    };
    print_list(io, format, &COLUMNS, &all.denials, cells)?;
    warn(io, &all.notes)?;
    warn_unresponsive(io, &all.silent)
}

/// Starts or extends learning, or stops it if the duration is zero.
pub(super) async fn learn(
    client: &Client,
    io: &mut Io<'_>,
    (network, duration_s): (&str, u64),
    json: bool,
) -> Result<(), Failure> {
    let learning = client.learn(network, &Learn { duration_s }).await?;
    if json {
        return print_json(io, &learning);
    }
    let name = text::escape_controls(&learning.network);
    writeln!(io.out, "{}.", describe(&learning))?;
    if learning.remaining_s > 0 {
        writeln!(
            io.out,
            "Restart its containers to record their first connections, and use every feature."
        )?;
    }
    writeln!(io.out, "To print the labels, run `netdbctl policy suggest {name}`.")?;
    warn(io, &learning.notes)
}

/// Prints a Compose file for each project. Everything else is a comment, so the output can be saved as it is.
pub(super) async fn suggest(
    client: &Client,
    io: &mut Io<'_>,
    network: &str,
    json: bool,
) -> Result<(), Failure> {
    let suggestion = client.suggestion(network).await?;
    if json {
        return print_json(io, &suggestion);
    }
    let Suggestion { learning, is_complete, services } = suggestion;
    let period_s = learning.until_us.saturating_sub(learning.started_us) / 1_000_000;
    let recorded_s = period_s.saturating_sub(learning.remaining_s).max(1);
    let (name, recorded) = (&learning.network, text::duration(recorded_s.saturating_mul(1000)));
    comment(
        io,
        "",
        &format!("The labels for network {name}, from {recorded} of recorded connections."),
    )?;
    comment(io, "", "Add rules for rare jobs that didn't run, such as backups and updates.")?;
    learning.notes.iter().try_for_each(|note| comment(io, "", &format!("Note: {note}.")))?;
    let hosts = super::hosts::names(client).await?;
    let words: BTreeSet<_> =
        services.iter().flat_map(|it| it.allow.split([' ', ',', ':'])).collect();
    for word in words {
        if let Some(host) = hosts.show(word).strip_prefix('@') {
            comment(io, "", &format!("{word} is host {host}. Its rules let that host connect."))?;
        }
    }
    let mut projects = BTreeMap::<_, Vec<_>>::new();
    for service in &services {
        projects.entry(service.project.as_deref()).or_default().push(service);
    }
    let others = projects.remove(&None).unwrap_or_default();
    for (index, (project, services)) in projects.iter().enumerate() {
        write!(io.out, "{}", if index > 0 { "---\n" } else { "" })?;
        comment(io, "", &format!("Project {}", project.unwrap_or_default()))?;
        writeln!(io.out, "services:")?;
        services.iter().try_for_each(|it| print_service(io, it))?;
    }
    for SuggestedLabels { name, allow, egress, notes, .. } in others {
        let egress = egress.as_ref().map_or_default(|it| format!(" --label netnode.egress='{it}'"));
        comment(
            io,
            "",
            &format!("{name}, which is not from Compose: --label netnode.allow='{allow}'{egress}"),
        )?;
        notes.iter().try_for_each(|note| comment(io, "", &format!("  Note: {note}.")))?;
    }
    let mut warnings = learning.notes;
    warnings.extend((!is_complete).then(|| {
        "records were dropped, so these labels deny some connections; read the notes".into()
    }));
    warnings.extend(
        services
            .is_empty()
            .then(|| "no container has run on the network since learning started".into()),
    );
    warn(io, &warnings)
}

/// Says whether a network is learning, as a sentence without its full stop.
pub(super) fn describe(learning: &Learning) -> String {
    let name = text::escape_controls(&learning.network);
    match learning.remaining_s {
        0 => format!("Network {name} has stopped learning"),
        left => format!(
            "Network {name} is learning for another {}",
            text::duration(left.saturating_mul(1000))
        ),
    }
}

fn print_service(io: &mut Io<'_>, service: &SuggestedLabels) -> Result<(), Failure> {
    // A JSON string is also a YAML string. Without quotes, YAML would read some names as numbers or booleans.
    let quoted = |value: &str| text::json(&serde_json::Value::from(value).to_string());
    let name = &service.name;
    let is_plain = name.starts_with(|it: char| it.is_ascii_alphabetic())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
        && !["true", "false", "null", "yes", "no", "on", "off", "y", "n"]
            .contains(&&*name.to_ascii_lowercase());
    writeln!(io.out, "  {}:", if is_plain { name.clone() } else { quoted(name) })?;
    service.notes.iter().try_for_each(|note| comment(io, "    ", &format!("Note: {note}.")))?;
    writeln!(io.out, "    labels:\n      netnode.allow: {}", quoted(&service.allow))?;
    if let Some(egress) = &service.egress {
        writeln!(io.out, "      netnode.egress: {}", quoted(egress))?;
    }
    Ok(())
}

/// Writes a YAML comment. Its text may come from containers, so it must not be able to end the line.
fn comment(io: &mut Io<'_>, indent: &str, line: &str) -> Result<(), Failure> {
    Ok(writeln!(io.out, "{indent}# {}", text::escaped(line))?)
}
