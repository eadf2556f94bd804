//! Reads the announcements of new cluster keys, and installs keys that were encrypted to this node's public key or sent
//! by a peer.
//!
//! The [rotation](super::rotation) takes a key through its stages.

use netdb_gossip_core::{
    codec,
    keyring::{Key, KeyId, Keyring, KeyringError},
    sealed::open_sealed,
};

use crate::{
    node::{context::Context, env::Env, membership::Membership, store::Store},
    records::{self, KeyRecord},
};

/// The domain separator for encrypting a new cluster key to a member.
pub(crate) const SEAL_CONTEXT: &[u8] = b"netdb rotation";
/// The maximum number of key rotations that a node can have missed. A key announcement is ignored if its epoch
/// (rotation number) is further ahead than this.
///
/// A rotation lasts at least `key_retire_after`, a minute by default, so this limit allows for two years of continuous
/// rotation. An attacker would need 2^43 consecutive forged keys to exhaust the epochs.
const MAX_EPOCHS_MISSED: u64 = 1 << 20;
/// How far the epoch (rotation number) of a key in a peer's keyring may exceed all epochs known to this node. The limit
/// is higher than that for key announcements, because an honest node may accept an announcement at that limit and then
/// create a key with the next epoch.
const MAX_EPOCHS_AHEAD: u64 = 2 * MAX_EPOCHS_MISSED;

/// Removes implausible keys from a peer's keyring and merges the rest. Returns `false` if the keyring is
/// rejected.
pub(crate) fn merge_keyring(cx: &mut Context<'_>, keyring: &mut Keyring) -> bool {
    let max_epoch = cx.env.gossip.keyring().highest_epoch().saturating_add(MAX_EPOCHS_AHEAD);
    if keyring.primary().epoch() > max_epoch {
        cx.env.stats.malformed += 1;
        return false;
    }
    keyring.forget_above(max_epoch);
    // Of the entries that are newer than the peer's primary key, keep only keys that were announced. An honest peer
    // never has a newer key that is unannounced or removed.
    let announced = cx.store.key_records();
    keyring.forget_newer_unless(|key| announced.iter().any(|(id, _)| *id == key.id()));
    let held = cx.env.gossip.keyring();
    let mut new = keyring.iter().map(Key::id).filter(|id| held.get(*id).is_none());
    if new.any(|id| {
        unseal(cx.env, cx.store, id)
            .is_some_and(|(_, depth)| depth > cx.members.evictions().depth())
    }) {
        // The key was created after an eviction that this node hasn't received. Reject the keyring, which will be sent
        // again together with the eviction.
        return false;
    }
    cx.env.gossip.keyring_mut().merge(keyring);
    true
}

/// The highest epoch (rotation number) of any cluster key that was announced or is in the local keyring.
pub(crate) fn highest_epoch(env: &Env, store: &Store) -> u64 {
    let announced = newest_key(env, store).map_or(0, |(_, record)| record.epoch);
    announced.max(env.gossip.keyring().highest_epoch())
}

/// The eviction depth (a counter that increases with each eviction) at the time when key `id` was created. The value
/// inside this node's encrypted copy of the key is preferred to the value in the key's row, because any member can
/// write that row.
pub(super) fn eviction_depth(env: &Env, members: &Membership, store: &Store, id: KeyId) -> u64 {
    if !members.evictions().is_empty()
        && let Some((_, depth)) = unseal(env, store, id)
    {
        return depth;
    }
    let entry = store.shared_row(records::KEYS, &id.0);
    let value = entry.and_then(|entry| entry.value.as_deref());
    let decoded = value.map(records::decode_with::<KeyRecord, u64>);
    decoded.and_then(Result::ok).and_then(|(_, depth)| depth).unwrap_or(0)
}

/// The newest announced cluster key. Each rotation increases the epoch by one, so an announcement whose epoch is far
/// above all known keys is forged and is ignored.
pub(crate) fn newest_key(env: &Env, store: &Store) -> Option<(KeyId, KeyRecord)> {
    let max_epoch = env.gossip.keyring().highest_epoch().saturating_add(MAX_EPOCHS_MISSED);
    let records = store.key_records().into_iter().filter(|(_, r)| r.epoch <= max_epoch);
    records.max_by_key(|(id, record)| (record.epoch, *id))
}

/// Decrypts this node's copy of a cluster key. Also returns the depth of the eviction history at the key's
/// creation.
fn unseal(env: &Env, store: &Store, id: KeyId) -> Option<(Key, u64)> {
    let row = records::sealed_key_row(id, env.id);
    let sealed = store.shared_row(records::SEALED_KEYS, &row)?.value.clone()?;
    let secret = open_sealed(&env.identity, SEAL_CONTEXT, &sealed).ok()?;
    let (key, depth): (Key, _) = codec::decode_prefix(&secret).ok()?;
    let depth = if depth.is_empty() { 0 } else { codec::decode(depth).ok()? };
    (key.id() == id).then_some((key, depth))
}

/// Installs each announced cluster key for which there is a copy encrypted to this node's public key.
pub(super) fn install_sealed(cx: &mut Context<'_>) {
    let max_epoch = cx.env.gossip.keyring().highest_epoch().saturating_add(MAX_EPOCHS_AHEAD);
    for (id, _) in cx.store.key_records() {
        // If a key was created after an eviction, install it only once this node knows that eviction. Otherwise, this
        // node could pass the key to the evicted node.
        if cx.env.gossip.keyring().get(id).is_none()
            && let Some((key, depth)) = unseal(cx.env, cx.store, id)
            && depth <= cx.members.evictions().depth()
            && key.epoch() <= max_epoch
        {
            install(cx.env.gossip.keyring_mut(), key);
        }
    }
}

/// Removes keys with forged epochs, which earlier releases accepted, from a stored keyring.
pub(crate) fn without_forged_keys(mut keyring: Keyring) -> Keyring {
    keyring.forget_above(keyring.primary().epoch().saturating_add(MAX_EPOCHS_AHEAD));
    keyring
}

/// Installs a key, dropping the oldest if the keyring is full, so that unfinished rotations can't block the
/// next.
fn install(keyring: &mut Keyring, key: Key) {
    if keyring.install(key.clone()) == Err(KeyringError::Full)
        && let Some(oldest) = keyring.iter().skip(1).last().map(Key::id)
    {
        let _ = keyring.remove(oldest);
        let _ = keyring.install(key);
    }
}
