//! Counters of dropped packets, by reason.

/// Why a packet was dropped. The reason is never revealed to the sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[repr(usize)]
pub enum DropReason {
    /// The packet is shorter than the minimum packet size.
    #[error("truncated packet")]
    Truncated,
    /// Longer than [`MAX_MTU`](super::MAX_MTU).
    #[error("oversized packet")]
    Oversized,
    /// From a protocol version that this node does not support yet.
    #[error("packet uses a newer protocol version")]
    FutureVersion,
    /// From another cluster.
    #[error("packet is from another cluster")]
    OtherCluster,
    /// Sealed with a key that this node lacks.
    #[error("packet is encrypted with an unknown key")]
    UnknownKey,
    /// Forged, damaged, or addressed to another node.
    #[error("packet could not be decrypted")]
    NotOpened,
    /// The packet was decrypted, but its content is malformed.
    #[error("malformed packet")]
    Malformed,
    /// The packet number was seen before, or is below the replay window.
    #[error("replayed packet")]
    Replayed,
    /// The packet is from an earlier run of the sender, which has restarted since.
    #[error("packet was sent before its sender last restarted")]
    StaleGeneration,
    /// The packet carries this node's own ID. It was reflected, or sent by a node with a copy of the state
    /// directory.
    #[error("packet claims to come from this host")]
    OwnName,
    /// The sender's generation is impossibly high (see [`Generation::highest_at`]).
    ///
    /// [`Generation::highest_at`]: crate::identity::Generation::highest_at
    #[error("packet has an impossibly high generation number")]
    FutureGeneration,
}

impl DropReason {
    /// Every reason, in the order of its counter.
    pub const ALL: [Self; 11] = [
        Self::Truncated,
        Self::Oversized,
        Self::FutureVersion,
        Self::OtherCluster,
        Self::UnknownKey,
        Self::NotOpened,
        Self::Malformed,
        Self::Replayed,
        Self::StaleGeneration,
        Self::OwnName,
        Self::FutureGeneration,
    ];

    /// The name in metrics and logs, which never changes.
    pub fn name(self) -> &'static str {
        match self {
            Self::Truncated => "truncated",
            Self::Oversized => "oversized",
            Self::FutureVersion => "future_version",
            Self::OtherCluster => "other_cluster",
            Self::UnknownKey => "unknown_key",
            Self::NotOpened => "not_opened",
            Self::Malformed => "malformed",
            Self::Replayed => "replayed",
            Self::StaleGeneration => "stale_generation",
            Self::OwnName => "own_name",
            Self::FutureGeneration => "future_generation",
        }
    }
}

/// One counter for each [`DropReason`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drops([u64; DropReason::ALL.len()]);

impl Drops {
    /// Counts one dropped packet.
    pub fn count(&mut self, reason: DropReason) {
        if let Some(counter) = self.0.get_mut(reason as usize) {
            *counter = counter.saturating_add(1);
        }
    }

    /// The number of packets dropped for `reason`.
    pub fn get(&self, reason: DropReason) -> u64 {
        self.0.get(reason as usize).copied().unwrap_or(0)
    }

    /// The total number of dropped packets.
    pub fn total(&self) -> u64 {
        self.0.iter().fold(0, |sum, counter| sum.saturating_add(*counter))
    }

    /// Every reason with its count.
    pub fn iter(&self) -> impl Iterator<Item = (DropReason, u64)> {
        DropReason::ALL.into_iter().map(|reason| (reason, self.get(reason)))
    }
}
