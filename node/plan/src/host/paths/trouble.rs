//! Faults of a path, as far as the packets of a test show them.

use alloc::{
    collections::BTreeSet,
    format,
    string::{String, ToString},
    vec::Vec,
};
use core::fmt;

use serde::{Deserialize, Serialize};

use super::packet::SMALLEST;
use crate::{
    host::firewall::{Barrier, MAX_BARRIERS, Opening},
    records::LinkName,
    wireguard,
};

/// The packets of a test that arrived at one end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrived {
    /// Sizes of those that arrived intact.
    pub intact: BTreeSet<u16>,
    /// Whether some arrived with a wrong checksum.
    pub damaged: bool,
}

/// What a host knows of its own end of a path. One of an earlier release tells its first barrier alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// The packet filters that keep the packets out.
    pub barriers: Vec<Barrier>,
    /// The host only suspects them. Earlier releases read rules in place of testing them.
    pub is_guess: bool,
    /// The UDP port of its tunnels.
    pub port: Option<u16>,
    /// Its link to other hosts.
    pub link: Option<LinkName>,
}

impl End {
    /// Whether it may be shown as part of a command, though another host said it.
    pub(super) fn is_sound(&self) -> bool {
        self.barriers.len() <= MAX_BARRIERS && self.barriers.iter().all(Barrier::is_sound)
    }

    /// The link as a word of a command line; `LINK` if it is not known, or a shell would take it for something else.
    fn link(&self) -> &str {
        let is_plain = |name: &&str| {
            let fits = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
            !name.starts_with('-') && name.chars().all(fits)
        };
        self.link.as_ref().map(LinkName::as_str).filter(is_plain).unwrap_or("LINK")
    }
}

/// What is wrong with one direction of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trouble {
    /// Nothing arrives.
    Silent,
    /// Packets arrive with wrong checksums.
    Damaged,
    /// Only packets of up to this size arrive, in bytes with all headers of the tunnel.
    Narrow(u16),
}

/// What is wrong with the two directions of a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Troubles {
    /// From the other host to this one.
    pub from: Option<Trouble>,
    /// From this host to the other one.
    pub to: Option<Trouble>,
}

impl Trouble {
    /// Judges a direction in which packets of these sizes were sent. The tunnel adds `overhead` bytes to each.
    pub(super) fn of(sent: &[u16], arrived: &Arrived, overhead: u16) -> Option<Self> {
        let largest = sent.iter().max()?;
        match arrived.intact.last() {
            Some(most) if most >= largest => None,
            _ if arrived.damaged => Some(Self::Damaged),
            // Only what needed nothing from the network card. Most receivers drop the rest before anybody sees it.
            Some(&SMALLEST) => Some(Self::Damaged),
            Some(most) => Some(Self::Narrow(most.saturating_add(overhead))),
            None => Some(Self::Silent),
        }
    }

    fn is_like(self, other: Self) -> bool {
        self == other || matches!((self, other), (Self::Narrow(_), Self::Narrow(_)))
    }
}

impl Troubles {
    /// Whether both directions work.
    pub fn is_none(self) -> bool {
        self == Self::default()
    }

    /// Whether some packets don't get through at all, in one direction or both.
    pub fn cuts_off(self) -> bool {
        self.both().any(|trouble| trouble == Trouble::Silent)
    }

    /// Whether large packets get lost in one direction.
    pub(super) fn is_narrow(self) -> bool {
        self.both().any(|trouble| matches!(trouble, Trouble::Narrow(_)))
    }

    /// Whether they have the same causes, though other sizes may pass.
    pub(super) fn are_like(self, other: Self) -> bool {
        let alike = |one: Option<Trouble>, other: Option<Trouble>| match (one, other) {
            (Some(one), Some(other)) => one.is_like(other),
            (one, other) => one == other,
        };
        alike(self.from, other.from) && alike(self.to, other.to)
    }

    fn both(self) -> impl Iterator<Item = Trouble> {
        [self.from, self.to].into_iter().flatten()
    }

    /// What people can do. `host` names the other host or several, `by` are the packets that the path consists of, `here`
    /// and `there` its two ends.
    pub fn advice(self, host: &str, by: &[Opening], here: &End, there: &End) -> Vec<Advice> {
        if let Some((own, other)) = here.port.zip(there.port).filter(|(own, other)| own != other) {
            let setting =
                if by.contains(&Opening::Esp) { "vxlan_ipsec_port" } else { "vxlan_port" };
            let what = format!(
                "{setting} is {other} on {host} but {own} on this host; set the same value on all hosts, then \
                 restart netnode on the hosts that you changed"
            );
            return Vec::from([Advice { cause: Cause::Setting, what, remedy: None }]);
        }
        let named = by.first().map(Opening::to_string).unwrap_or_default();
        let mut all = Vec::new();
        let directions = [(self.from, "from", Side::Here), (self.to, "to", Side::There)];
        for (trouble, way, receiver) in directions {
            let is_inbound = receiver == Side::Here;
            match trouble {
                None => {}
                Some(Trouble::Silent) => {
                    let end = if is_inbound { here } else { there };
                    let what = format!("traffic {way} {host} over {named} is blocked");
                    all.push(silent(&what, by, end, (receiver, host)));
                }
                Some(Trouble::Damaged) => {
                    let (at, sender) =
                        if is_inbound { (Side::There, there) } else { (Side::Here, here) };
                    let what = format!("packets {way} {host} arrive with invalid checksums");
                    let command = format!("ethtool --offload {} tx off", sender.link());
                    all.push(Advice {
                        cause: Cause::Checksums,
                        what,
                        remedy: Some(Remedy { at, command }),
                    });
                }
                Some(Trouble::Narrow(most)) => {
                    let what = format!(
                        "packets {way} {host} are dropped if they are larger than {most} bytes"
                    );
                    let ends = [(Side::Here, here), (Side::There, there)];
                    let alike = [(Side::Both, here)];
                    let ends: &[_] = if here.link() == there.link() { &alike } else { &ends };
                    all.extend(ends.iter().map(|(at, end)| {
                        let command = format!("ip link set dev {} mtu {most}", end.link());
                        Advice {
                            cause: Cause::Mtu,
                            what: what.clone(),
                            remedy: Some(Remedy { at: *at, command }),
                        }
                    }));
                }
            }
        }
        all
    }
}

/// The advice for packets that don't arrive at this end: the rules for all of its filters at once.
fn silent(what: &str, by: &[Opening], end: &End, (at, host): (Side, &str)) -> Advice {
    if end.barriers.is_empty() {
        let what = format!(
            "{what}; allow this traffic in any firewall between the hosts, such as a cloud security group"
        );
        return Advice { cause: Cause::Between, what, remedy: None };
    }
    let names: Vec<String> = end.barriers.iter().map(Barrier::name).collect();
    let place = if at == Side::There { host } else { "this host" };
    let names = names.join(" and ");
    let what = if end.is_guess {
        format!("{what}, either by {names} on {place} or by a firewall between the hosts")
    } else {
        format!("{what} by {names} on {place}")
    };
    let is_inside = end.link.as_ref().is_some_and(|link| link.as_str() == wireguard::LINK);
    let commands = end
        .barriers
        .iter()
        .flat_map(|barrier| by.iter().map(|opening| barrier.command(*opening, is_inside)));
    Advice {
        cause: Cause::Firewall,
        what,
        remedy: Some(Remedy { at, command: commands.collect::<Vec<_>>().join(" && ") }),
    }
}

/// Why packets don't get through.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The packet filter of one of the hosts drops them.
    Firewall,
    /// Something between the hosts does.
    Between,
    /// Large ones get lost.
    Mtu,
    /// They arrive with wrong checksums.
    Checksums,
    /// The hosts use different ports.
    Setting,
}

impl Cause {
    /// All causes.
    pub const ALL: [Self; 5] =
        [Self::Firewall, Self::Between, Self::Mtu, Self::Checksums, Self::Setting];

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Firewall => "firewall",
            Self::Between => "blocked",
            Self::Mtu => "mtu",
            Self::Checksums => "checksums",
            Self::Setting => "setting",
        }
    }
}

/// Where something is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// On this host.
    Here,
    /// On the other one.
    There,
    /// On both.
    Both,
}

/// A command that helps. `LINK` in it stands for the link of a host that has not told it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remedy {
    /// Where to run it.
    pub at: Side,
    /// The command.
    pub command: String,
}

/// A fault in words, and what to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// Its cause.
    pub cause: Cause,
    /// The fault.
    pub what: String,
    /// What to do, if a command does it.
    pub remedy: Option<Remedy>,
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)?;
        let Some(Remedy { at, command }) = &self.remedy else { return Ok(()) };
        let place = match at {
            Side::Here => "",
            Side::There => "on that host, ",
            Side::Both => "on both hosts, ",
        };
        write!(f, "; {place}run `{command}`")
    }
}
