//! Detects local firewalls that block WireGuard, or netnode's traffic inside it.
//!
//! If ufw or firewalld has not been prepared for the tunnel, the findings also cover what the host may need later, so
//! that one `doctor --fix` is enough.

use std::net::{IpAddr, Ipv4Addr};

use netdb::MemberState;
use netnode_api::doctor::Finding;
use netnode_kernel::{Freshness, test_firewalls};
use netnode_plan::{
    host::firewall::{
        Opening,
        probes::{Blocked, ForwardingTests},
    },
    wireguard::{Announcement, MESSAGE_PORT, PeerPath, Stage},
};
use netnode_runtime::tasks::spawn_blocking;

use super::{
    Inputs,
    firewall::{BlockedPort, blocked_ports_for, fixable},
    other_members,
};

/// How hosts behind NAT depend on this host.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// No other host is behind NAT.
    None,
    Peer,
    /// This host is a relay, and there are two other hosts to relay between.
    Relay,
}

/// The inputs of the firewall tests.
struct Needs {
    own: Announcement,
    /// The outside addresses of some other members.
    senders: Vec<IpAddr>,
    /// The traffic of plain and of encrypted overlays.
    overlays: [Vec<Opening>; 2],
    is_alone: bool,
    /// Whether a closed port does harm now. Two hosts that dial each other get through stateful firewalls.
    lacks_path: bool,
    role: Role,
    freshness: Freshness,
}

/// Findings about WireGuard traffic that this host's own firewalls block.
pub(super) async fn examine(inputs: &Inputs<'_>) -> Vec<Finding> {
    let (wireguard, members) = (&inputs.context.wireguard, &inputs.members);
    let shown = wireguard.status();
    let own = shown.own.clone();
    if own.stage == Stage::Off || shown.obstacle.is_some() {
        return Vec::new();
    }
    let others: Vec<_> = other_members(members, wireguard.node()).map(|it| it.member.id).collect();
    let announced: Vec<_> = others.iter().filter_map(|it| wireguard.announcement(*it)).collect();
    let is_chosen = announced.iter().any(|it| it.relays.first() == Some(&own.node()));
    let is_up =
        |node| members.iter().any(|it| it.member.id == node && it.state == MemberState::Alive);
    let mut paths = shown.paths.iter().filter(|(node, _)| is_up(**node));
    let is_relay = others.len() > 1 && (own.is_public && own.forwards || is_chosen);
    let role = match (announced.iter().any(Announcement::is_behind_nat), is_relay) {
        (false, _) => Role::None,
        (true, false) => Role::Peer,
        (true, true) => Role::Relay,
    };
    let needs = Needs {
        senders: wireguard.outside_peers(),
        overlays: inputs.context.endpoints.tunnel_openings(),
        is_alone: others.is_empty(),
        lacks_path: paths.any(|(_, path)| !matches!(path, PeerPath::Direct(_))),
        role,
        freshness: inputs.freshness(),
        own,
    };
    spawn_blocking(move || needs.test()).await.unwrap_or_default()
}

impl Needs {
    /// Blocks the thread.
    fn test(&self) -> Vec<Finding> {
        let (own, [plain, sealed]) = (&self.own, &self.overlays);
        let closed = |at: Ipv4Addr, from: &[IpAddr], openings: &[Opening]| {
            blocked_ports_for(at.into(), from, openings, self.freshness).unwrap_or_default()
        };
        let outside = |opening| closed(Ipv4Addr::UNSPECIFIED, &self.senders, &[opening]);
        let inside = |openings: &[Opening]| closed(own.addresses().cluster(), &[], openings);
        let mut findings = Vec::new();
        let mut report = |closed: &[BlockedPort], purpose, is_fault: bool| {
            let finding = |it: &BlockedPort| it.finding(purpose, is_fault || it.is_outbound());
            findings.extend(closed.iter().map(finding));
        };
        // Only a host behind NAT depends on being able to dial first.
        let is_dialled =
            own.is_public && self.role != Role::None || self.lacks_path && !own.is_behind_nat();
        let purpose = "is required for incoming WireGuard connections";
        report(&outside(Opening::Udp(own.port)), purpose, is_dialled);
        let messages = closed(own.addresses().link(), &[], &[Opening::Udp(MESSAGE_PORT)]);
        let purpose = "is required inside the WireGuard tunnel to discover direct paths";
        report(&messages, purpose, self.lacks_path);
        // From the stage `On`, the check of the cluster's ports tests these.
        if own.stage < Stage::On {
            let gossip = [Opening::Udp(own.gossip_port), Opening::Tcp(own.gossip_port)];
            let all = inside(&[&gossip[..], plain].concat());
            report(&all, "is required inside the WireGuard tunnel", !self.is_alone);
        }
        let is_unprepared = messages.iter().any(|it| it.dropper.is_managed());
        // An administrator may close the TCP port once all hosts have joined.
        if self.is_alone || is_unprepared {
            let purpose = "other hosts need in order to join";
            report(&outside(Opening::Tcp(own.gossip_port)), purpose, false);
            let purpose = "hosts need in order to meet for the first time after being switched off";
            report(&outside(Opening::Udp(own.gossip_port)), purpose, false);
        }
        if is_unprepared {
            report(
                &inside(sealed),
                "encrypted overlay networks need inside the WireGuard tunnel",
                false,
            );
        }
        let is_needed = self.role == Role::Relay;
        if is_needed || is_unprepared && own.forwards {
            findings.extend(self.test_relaying(is_needed));
        }
        findings
    }

    fn test_relaying(&self, is_fault: bool) -> Vec<Finding> {
        let tests = ForwardingTests::of_relay();
        let outcomes = test_firewalls(&tests.packets(), self.freshness).unwrap_or_default();
        let describe = |Blocked { dropper, .. }: &Blocked| {
            let what = format!(
                "{} blocks the traffic that this host relays between hosts that have no direct connection",
                dropper.name()
            );
            fixable(what, dropper, dropper.open_relay(), is_fault)
        };
        tests.blocked(&outcomes).iter().map(describe).collect()
    }
}
