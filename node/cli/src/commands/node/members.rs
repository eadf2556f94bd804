//! The table of hosts, for `members` and `scope peers`.

use netnode_api::{
    client::Client,
    doctor::{Cause, Place},
    hosts::AllEndpoints,
    node::{Member, MemberState},
    traffic::HostLink,
};

use super::overview::{best_effort, count_containers, from_all_hosts, local_links, percent};
use crate::{
    Io,
    args::Format,
    commands::{print_list, wireguard},
    failure::Failure,
    layout::{Cell, Column},
    terminal::Tone,
    text,
};

/// Packet loss is highlighted from this level on, as on the dashboard.
const NOTABLE_LOSS_PERMILLE: u16 = 10;

pub(in crate::commands) async fn members(
    client: &Client,
    io: &mut Io<'_>,
    format: Format,
) -> Result<(), Failure> {
    let mut members = client.members().await?;
    let rank = |member: &Member| match member.state {
        MemberState::Alive | MemberState::Suspect | MemberState::Restarting => 0,
        MemberState::Failed | MemberState::Unknown => 1,
        MemberState::Left => 2,
    };
    members.sort_by(|one, other| (rank(one), &one.name).cmp(&(rank(other), &other.name)));
    if format.json || format.jsonl {
        return print_members(io, format, &members);
    }
    let own_id = members.iter().find(|member| member.is_self).map_or("", |member| &member.id);
    let live = members.iter().filter(|member| member.state == MemberState::Alive).count();
    let (links, endpoints) = tokio::join!(
        local_links(client, own_id, live),
        from_all_hosts(live, client.all_endpoints())
    );
    let stats = HostStats { links: links.unwrap_or_default(), endpoints };
    print(io, format, &members, Some(&stats))?;
    let has_problem = |it: &Member| {
        it.conflict
            || (matches!(it.state, MemberState::Failed | MemberState::Suspect)
                && it.shut_down_us.is_none())
            || stats.link(it).is_some_and(|link| link.cut_off)
    };
    let problems = members.iter().filter(|member| has_problem(member)).count();
    for member in members.iter().filter(|_| io.terminal.width.is_some()) {
        if let Some((name, at_us)) = member.name.as_deref().zip(member.shut_down_us) {
            let time = text::timestamp(at_us);
            let [date, minute] = [0..10, 11..16].map(|part| time.get(part).unwrap_or_default());
            writeln!(
                io.out,
                "Host {} was shut down at {minute} UTC on {date}.",
                text::escaped(name)
            )?;
        }
    }
    if live < members.len() && io.terminal.width.is_some() {
        let all = best_effort(client.findings()).await.unwrap_or_default();
        for it in all.iter().filter(|it| it.cause == Cause::Down && it.place == Some(Place::There))
        {
            writeln!(io.out, "{}.", text::escaped(&it.told()))?;
        }
    }
    if problems > 0 && io.terminal.width.is_some() {
        let subject = if problems == 1 { "host needs" } else { "hosts need" };
        writeln!(io.out, "{problems} {subject} attention. Run `netdbctl doctor` for details.")?;
    }
    Ok(())
}

/// Prints the table of hosts without the columns for container count and packet loss.
pub(in crate::commands) fn print_members(
    io: &mut Io<'_>,
    format: Format,
    members: &[Member],
) -> Result<(), Failure> {
    print(io, format, members, None)
}

fn print(
    io: &mut Io<'_>,
    format: Format,
    members: &[Member],
    stats: Option<&HostStats>,
) -> Result<(), Failure> {
    use Field::{Address, Containers, Generation, Id, Loss, Name, Path, Rtt, ShortId, State};
    let is_piped = io.terminal.width.is_none();
    let mut fields = match (is_piped, format.wide) {
        (true, _) => vec![Name, State, Address, Id, Generation, Rtt, Path, Loss, Containers],
        (false, true) => vec![Name, State, Address, Containers, Loss, Rtt, Path, Id, Generation],
        (false, false) => vec![Name, State, Address, Containers, Loss, Rtt, Path, ShortId],
    };
    fields.retain(|field| match field {
        Containers | Loss => stats.is_some(),
        // The path column (direct or relayed) has values only with WireGuard. Piped output keeps the column anyway, so
        // that later columns don't shift.
        Path => (is_piped && stats.is_some()) || members.iter().any(|member| member.way.is_some()),
        _ => true,
    });
    let columns: Vec<_> = fields.iter().map(|field| field.column()).collect();
    print_list(io, format, &columns, members, |member| {
        let cells = fields.iter().map(|field| field.cell(member, stats));
        cells.map(|cell| cell.unwrap_or_else(|| Cell::new("-"))).collect()
    })
}

/// Packet loss and container data, which the member list does not include.
struct HostStats {
    links: Vec<HostLink>,
    endpoints: Option<AllEndpoints>,
}

impl HostStats {
    fn link(&self, member: &Member) -> Option<&HostLink> {
        self.links.iter().find(|link| link.to == member.id)
    }

    fn containers(&self, member: &Member) -> Option<usize> {
        let all = self.endpoints.as_ref()?;
        let responded =
            member.state != MemberState::Left && all.silent.iter().all(|host| host.id != member.id);
        let on_host = all.endpoints.iter().filter(|it| it.host.id == member.id);
        responded.then(|| count_containers(on_host.map(|it| &it.endpoint)))
    }
}

#[derive(Clone, Copy)]
enum Field {
    Name,
    State,
    Address,
    Id,
    ShortId,
    Generation,
    Rtt,
    Path,
    Loss,
    Containers,
}

impl Field {
    fn column(self) -> Column {
        match self {
            Self::Name => Column::new("NAME", 8),
            Self::State => Column::new("STATE", 5),
            Self::Address => Column::new("ADDRESS", 15),
            Self::Id | Self::ShortId => Column::new("ID", 8),
            Self::Generation => Column::new("GENERATION", 10).right(),
            Self::Rtt => Column::new("RTT", 6).right(),
            Self::Path => Column::new("WAY", 6).essential(),
            Self::Loss => Column::new("LOSS", 4).right(),
            Self::Containers => Column::new("CONTAINERS", 4).right(),
        }
    }

    /// This column's table cell for `member`, or `None` if the value is unknown.
    fn cell(self, member: &Member, stats: Option<&HostStats>) -> Option<Cell> {
        let name = || text::escaped(member.name.as_deref().unwrap_or("-"));
        Some(match self {
            Self::Name if member.is_self => {
                Cell::new(name() + " (this node)").on_terminal(&(name() + " (this host)"))
            }
            Self::Name => Cell::new(name()),
            Self::State => {
                let conflict = if member.conflict { " (conflict)" } else { "" };
                Cell::new(format!("{}{conflict}", member.state.as_str())).tone(tone(member.state))
            }
            // A member that has never run has no known address.
            Self::Address if member.address == "0.0.0.0:0" => return None,
            Self::Address => Cell::new(&*member.address),
            Self::Id => Cell::new(&*member.id),
            Self::ShortId => Cell::new(text::short_id(&member.id)),
            Self::Generation => Cell::new(member.generation.to_string()),
            Self::Rtt => Cell::new(text::millis(member.rtt_us?)),
            Self::Path => wireguard::path_cell(member.way.as_ref()),
            Self::Loss => loss_cell(stats?.link(member)?),
            Self::Containers => Cell::new(stats?.containers(member)?.to_string()),
        })
    }
}

fn loss_cell(link: &HostLink) -> Cell {
    let cell = Cell::new(percent(link.loss_permille));
    match link.loss_permille {
        _ if link.cut_off => cell.on_terminal("blocked").tone(Tone::Bad),
        NOTABLE_LOSS_PERMILLE.. => cell.tone(Tone::Warning),
        _ => cell,
    }
}

fn tone(state: MemberState) -> Tone {
    match state {
        MemberState::Alive => Tone::Good,
        MemberState::Suspect | MemberState::Restarting => Tone::Warning,
        MemberState::Failed => Tone::Bad,
        MemberState::Left | MemberState::Unknown => Tone::Dimmed,
    }
}
