//! Counters of the gossip core. They only grow, and no decision depends on them.

use crate::packet::Drops;

/// Counters of a node's gossip layer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Datagrams sent.
    pub packets_sent: u64,
    /// Total size of the datagrams sent.
    pub bytes_sent: u64,
    /// Datagrams that were decrypted and accepted.
    pub packets_received: u64,
    /// Total size of the accepted datagrams.
    pub bytes_received: u64,
    /// Datagrams that were dropped, by reason.
    pub drops: Drops,
    /// Unknown or malformed frames in otherwise valid packets.
    pub frames_ignored: u64,
    /// Packets from senders that are marked as down. Such senders are notified of their state.
    pub from_down: u64,
    /// Packets of a protocol version that the cluster no longer accepts.
    pub outdated: u64,
    /// Packets from permanently banned nodes.
    pub excluded: u64,
    /// Counters of the membership.
    pub membership: MembershipStats,
    /// Counters of the links.
    pub link: LinkStats,
}

/// Counters of the membership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MembershipStats {
    /// Messages that did not decode or that foca refused.
    pub malformed: u64,
    /// Messages that were addressed to an earlier generation, revision or address of this node.
    pub misdirected: u64,
    /// New members ignored because `max_members` are known.
    pub members_refused: u64,
    /// Probes started.
    pub probes: u64,
    /// Probes that got no answer.
    pub probes_failed: u64,
    /// Members that this node suspected after a failed probe of its own.
    pub accusations: u64,
    /// Suspicions of this node that it refuted.
    pub refutations: u64,
    /// Number of times that a peer's member list differed from the local list for longer than updates normally take to
    /// spread.
    pub differences: u64,
    /// Number of times this node incremented its revision after being declared down.
    pub renewals: u64,
}

/// Counters of the links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkStats {
    /// Reliable frames sent, excluding retransmissions.
    pub frames_sent: u64,
    /// Frames retransmitted.
    pub frames_repeated: u64,
    /// Frames that were acknowledged.
    pub frames_acked: u64,
    /// Frames whose delivery was abandoned.
    pub frames_lost: u64,
    /// Round trips measured.
    pub rtt_samples: u64,
    /// Membership messages dropped because a peer's queue was full.
    pub messages_dropped: u64,
    /// Clock offsets measured.
    pub offset_samples: u64,
}
