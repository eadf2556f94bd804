//! The keys component: decides when the cluster key is rotated, and brings peers that missed a rotation
//! up to date.
//!
//! The keyring itself belongs to the gossip layer. The node writes the rows that announce each stage.

mod exchange;
mod leaves;
mod rotation;
mod sealed;

pub use self::rotation::STRAGGLER_WAIT;
use self::{exchange::Exchanges, leaves::Leaves, rotation::Rotation};
#[cfg(test)]
pub(crate) use self::{exchange::MAX_USELESS_EXCHANGES, sealed::newest_key};
pub(crate) use self::{
    exchange::send_keys,
    rotation::{IDLE_CHECK_INTERVAL, RotationAction, Step, info},
    sealed::{SEAL_CONTEXT, highest_epoch, merge_keyring, without_forged_keys},
};

/// The state of key rotation and keyring exchange.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    rotation: Rotation,
    exchanges: Exchanges,
    leaves: Leaves,
}
