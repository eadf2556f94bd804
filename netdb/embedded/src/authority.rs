//! Evicts nodes, and manages the authority key that signs evictions. The key has two encodings, a file in the
//! state directory and a passphrase-protected export:
//!
//! ```text
//! netdb authority 1
//! key <Ed25519 seed, 64 hexadecimal digits>
//!
//! nda1-<base32 of: salt 16 | ChaCha20-Poly1305 of the seed 32 | tag 16>
//! ```
//!
//! The export is encrypted with a key that Argon2id (64 MiB, 3 passes, 1 lane) derives from the passphrase
//! and a single-use salt. This module must never overwrite a key or print it unencrypted.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    fs,
    io::{ErrorKind, Write as _},
    path::Path,
};

use argon2::{Algorithm, Argon2, Params, Version};
use chacha20poly1305::{
    ChaCha20Poly1305, Nonce,
    aead::{Aead, KeyInit},
};
use data_encoding::{BASE32_NOPAD_NOCASE, HEXLOWER_PERMISSIVE};
use netdb_core::node::{EvictError, EvictionsInfo, Node};
use netdb_gossip_core::{
    authority::{Authority, AuthorityId},
    identity::{ClusterId, NodeId},
    time::Now,
};
use zeroize::Zeroizing;

use crate::{
    config::is_in_memory,
    db::{ChangeError, NetDb},
    entropy,
    reply::Stopped,
    state_dir::{StateDir, StateDirError, check_file, create_private},
};

const HEADER: &str = "netdb authority 1";
const PREFIX: &str = "nda1-";
const SALT_LEN: usize = 16;
/// Argon2 memory (KiB) and pass count. Key derivation takes half a second on a small host.
const ARGON2_COST: (u32, u32) = (64 * 1024, 3);
/// Maximum length of an imported key, in bytes. Valid keys are much shorter.
const MAX_LEN: usize = 4096;

/// Why the authority key could not be used. Nothing changed.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// This node does not have the key.
    #[error(
        "this host does not have the authority key, which is required to evict hosts; use the host that \
         created the cluster, or export the key there and import it here"
    )]
    NotHere,
    /// The cluster has an authority already.
    #[error("this cluster already trusts authority {0}")]
    Exists(AuthorityId),
    /// The imported key belongs to another cluster.
    #[error("this key belongs to another cluster")]
    OtherCluster,
    /// The text is not an exported authority key.
    #[error("the input is not an exported authority key, which starts with \"{PREFIX}\"")]
    Malformed,
    /// The passphrase is wrong, or the text was changed.
    #[error(
        "failed to decrypt the authority key: the passphrase is wrong, or the key was not copied correctly"
    )]
    NotOpened,
    /// The passphrase is empty.
    #[error(
        "a passphrase is required, because anyone with an unprotected authority key could evict every host"
    )]
    NoPassphrase,
    /// The file with the key can't be read or written.
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    /// The node rejected the operation.
    #[error(transparent)]
    Refused(#[from] ChangeError<EvictError>),
    /// The node was stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The status of the cluster's authority key, which is required to evict nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorityInfo {
    /// The public key, if this node knows it.
    pub id: Option<AuthorityId>,
    /// Whether this node holds the secret key.
    pub is_here: bool,
    /// The cluster was created without an authority, and has none yet.
    pub is_missing: bool,
}

impl NetDb {
    /// Permanently evicts nodes from the cluster. This node must hold the authority key.
    ///
    /// Evicted nodes can't rejoin with their current keys. The join token and the cluster key are rotated.
    /// `force` allows an eviction that leaves fewer than half of the members.
    pub async fn evict(&self, nodes: BTreeSet<NodeId>, force: bool) -> Result<(), AuthorityError> {
        let authority = self.authority_key().await?.ok_or(AuthorityError::NotHere)?;
        let evict = move |node: &mut Node, now| node.evict(now, &authority, &nodes, force);
        Ok(self.change(evict).await?)
    }

    /// The evicted nodes, and the members that have not confirmed the evictions yet.
    pub async fn evictions(&self) -> Result<EvictionsInfo, Stopped> {
        self.call(|driver| driver.node.evictions()).await
    }

    /// Returns the status of the cluster's authority key.
    pub async fn authority(&self) -> Result<AuthorityInfo, AuthorityError> {
        let held = self.authority_key().await?.map(|key| key.id());
        let trusted = self.evictions().await?.authority;
        let is_missing = !self.cluster().names_authority() && trusted.is_none();
        let id = trusted.or(held);
        Ok(AuthorityInfo { id, is_here: held.is_some() && held == id, is_missing })
    }

    /// Generates an authority key for a cluster that was created without one. Every other node has to
    /// [trust](Self::trust_authority) it.
    pub async fn create_authority(&self) -> Result<AuthorityId, AuthorityError> {
        let known = self.authority().await?;
        if !known.is_missing {
            return Err(known.id.map_or(AuthorityError::NotHere, AuthorityError::Exists));
        }
        let authority = Authority::generate(&mut entropy::system());
        self.set_authority(authority.id(), Node::obey).await?;
        self.store_authority(authority).await
    }

    /// Trusts an authority that was generated on another node, in a cluster that was created without an
    /// authority. A previously trusted authority is replaced unless it has already evicted a node.
    pub async fn trust_authority(&self, id: AuthorityId) -> Result<(), AuthorityError> {
        self.set_authority(id, Node::obey_instead).await
    }

    async fn set_authority(
        &self,
        id: AuthorityId,
        obey: fn(&mut Node, Now, AuthorityId) -> AuthorityId,
    ) -> Result<(), AuthorityError> {
        if self.cluster().names_authority() {
            return if id.cluster() == self.cluster() {
                Ok(())
            } else {
                Err(AuthorityError::OtherCluster)
            };
        }
        let trusted =
            self.change(move |node, now| Ok::<_, EvictError>(obey(node, now, id))).await?;
        if trusted == id { Ok(()) } else { Err(AuthorityError::Exists(trusted)) }
    }

    /// Exports the authority key, encrypted with `passphrase`, for [`NetDb::import_authority`] on another
    /// node. This node keeps its copy.
    pub async fn export_authority(&self, passphrase: &str) -> Result<String, AuthorityError> {
        if passphrase.is_empty() {
            return Err(AuthorityError::NoPassphrase);
        }
        let authority = self.authority_key().await?.ok_or(AuthorityError::NotHere)?;
        let passphrase = Zeroizing::new(passphrase.to_owned());
        // Encryption can't fail with these parameters, so a failure has no error variant of its own and is reported as
        // `NotOpened`.
        run_blocking(move || encrypt_key(&authority, &passphrase).ok_or(AuthorityError::NotOpened))
            .await
    }

    /// Stores a key that was exported elsewhere, so that this node can evict others.
    pub async fn import_authority(
        &self,
        text: &str,
        passphrase: &str,
    ) -> Result<AuthorityId, AuthorityError> {
        let text = Zeroizing::new(text.trim().to_owned());
        let passphrase = Zeroizing::new(passphrase.to_owned());
        let authority = run_blocking(move || decrypt_key(&text, &passphrase)).await?;
        self.set_authority(authority.id(), Node::obey).await?;
        self.store_authority(authority).await
    }

    /// Deletes this node's copy of the authority key, typically after exporting it to another node.
    pub async fn forget_authority(&self) -> Result<(), AuthorityError> {
        let held = self.hold_authority(None).await?;
        if is_in_memory(&self.shared.state_dir) {
            return held.map(drop).ok_or(AuthorityError::NotHere);
        }
        let (dir, cluster) = (self.shared.state_dir.clone(), self.cluster());
        run_blocking(move || {
            let Some(dir) = StateDir::find(&dir)? else { return Err(AuthorityError::NotHere) };
            let path = dir.authority(cluster);
            match fs::remove_file(&path) {
                Ok(()) => Ok(dir.sync()?),
                Err(error) if error.kind() == ErrorKind::NotFound => Err(AuthorityError::NotHere),
                Err(error) => Err(StateDirError::io("delete", &path, &error).into()),
            }
        })
        .await
    }

    /// Replaces the key in memory, and returns the previous key.
    async fn hold_authority(&self, key: Option<Authority>) -> Result<Option<Authority>, Stopped> {
        self.call(move |driver| {
            let now = driver.now();
            driver.node.hold_authority(now, key.clone());
            std::mem::replace(&mut driver.authority, key)
        })
        .await
    }

    async fn authority_key(&self) -> Result<Option<Authority>, AuthorityError> {
        if is_in_memory(&self.shared.state_dir) {
            return Ok(self.call(|driver| driver.authority.clone()).await?);
        }
        let (dir, cluster) = (self.shared.state_dir.clone(), self.cluster());
        run_blocking(move || match StateDir::find(&dir)? {
            Some(dir) => Ok(load(&dir, cluster)?),
            None => Ok(None),
        })
        .await
    }

    async fn store_authority(&self, authority: Authority) -> Result<AuthorityId, AuthorityError> {
        let (dir, cluster) = (self.shared.state_dir.clone(), self.cluster());
        let id = authority.id();
        let stored = run_blocking(move || {
            if is_in_memory(&dir) {
                return Ok(authority);
            }
            let dir = StateDir::create(&dir)?;
            match load(&dir, cluster)? {
                Some(kept) if kept.id() == authority.id() => {}
                _ => save(&dir, cluster, &authority)?,
            }
            Ok(authority)
        });
        self.hold_authority(Some(stored.await?)).await?;
        Ok(id)
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, AuthorityError> + Send + 'static,
) -> Result<T, AuthorityError> {
    tokio::task::spawn_blocking(work).await.unwrap_or(Err(AuthorityError::Stopped(Stopped)))
}

/// Reads the authority key file. Returns `None` if it doesn't exist.
pub(crate) fn load(dir: &StateDir, cluster: ClusterId) -> Result<Option<Authority>, StateDirError> {
    let path = dir.authority(cluster);
    if !path.try_exists().map_err(|error| StateDirError::io("access", &path, &error))? {
        return Ok(None);
    }
    check_file(&path)?;
    let read = fs::read(&path).map_err(|error| StateDirError::io("read", &path, &error))?;
    let bytes = Zeroizing::new(read);
    let text = std::str::from_utf8(&bytes).ok().and_then(parse);
    let damaged = || StateDirError::io("use", &path, &ErrorKind::InvalidData.into());
    text.map(Some).ok_or_else(damaged)
}

/// Writes the key file. Fails if the file exists.
pub(crate) fn save(
    dir: &StateDir,
    cluster: ClusterId,
    authority: &Authority,
) -> Result<(), StateDirError> {
    let path = dir.authority(cluster);
    let text = render(authority);
    let write = |path: &Path| {
        let mut file = create_private(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    write(&path).map_err(|error| StateDirError::io("write", &path, &error))?;
    dir.sync()
}

fn render(authority: &Authority) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::with_capacity(128));
    text.push_str(HEADER);
    text.push_str("\nkey ");
    for byte in authority.to_bytes().iter() {
        // The string has enough capacity, so writing neither fails nor leaves copies in memory.
        let _ = write!(text, "{byte:02x}");
    }
    text.push('\n');
    text
}

fn parse(text: &str) -> Option<Authority> {
    let digits = text.strip_prefix(HEADER)?.trim().strip_prefix("key ")?;
    let seed = Zeroizing::new(HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?);
    Some(Authority::from_bytes(seed.as_slice().try_into().ok()?))
}

/// Derives the cipher for an exported key from `passphrase`, using Argon2id.
fn cipher(passphrase: &str, salt: &[u8]) -> Option<ChaCha20Poly1305> {
    let params = Params::new(ARGON2_COST.0, ARGON2_COST.1, 1, Some(32)).ok()?;
    let mut key = Zeroizing::new([0; 32]);
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    argon2.hash_password_into(passphrase.as_bytes(), salt, &mut *key).ok()?;
    Some(ChaCha20Poly1305::new((&*key).into()))
}

fn encrypt_key(authority: &Authority, passphrase: &str) -> Option<String> {
    let mut salt = [0; SALT_LEN];
    rand::Rng::fill_bytes(&mut entropy::system(), &mut salt);
    let seed = authority.to_bytes();
    let sealed = cipher(passphrase, &salt)?.encrypt(&Nonce::default(), seed.as_slice()).ok()?;
    let encoded = BASE32_NOPAD_NOCASE.encode(&[salt.as_slice(), &sealed].concat());
    Some(format!("{PREFIX}{}", encoded.to_lowercase()))
}

fn decrypt_key(text: &str, passphrase: &str) -> Result<Authority, AuthorityError> {
    if text.len() > MAX_LEN {
        return Err(AuthorityError::Malformed);
    }
    // Also accept the unencrypted key file, which remains on disk after a node leaves.
    if let Some(authority) = parse(text) {
        return Ok(authority);
    }
    let digits = text.strip_prefix(PREFIX).ok_or(AuthorityError::Malformed)?;
    let bytes =
        BASE32_NOPAD_NOCASE.decode(digits.as_bytes()).map_err(|_| AuthorityError::NotOpened)?;
    let (salt, sealed) = bytes.split_at_checked(SALT_LEN).ok_or(AuthorityError::NotOpened)?;
    let seed = cipher(passphrase, salt).and_then(|cipher| {
        let seed = cipher.decrypt(&Nonce::default(), sealed).ok().map(Zeroizing::new)?;
        seed.as_slice().try_into().ok().map(|seed: &[u8; 32]| Authority::from_bytes(seed))
    });
    seed.ok_or(AuthorityError::NotOpened)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_key_round_trips_through_file_and_passphrase_encryption() {
        let parent = tempfile::tempdir().unwrap();
        let dir = StateDir::create(&parent.path().join("state")).unwrap();
        let authority = Authority::generate(&mut entropy::system());
        let cluster = authority.id().cluster();
        assert!(load(&dir, cluster).unwrap().is_none());
        save(&dir, cluster, &authority).unwrap();
        assert_eq!(load(&dir, cluster).unwrap().unwrap().id(), authority.id());
        let other = Authority::generate(&mut entropy::system());
        assert!(save(&dir, cluster, &other).is_err(), "never overwritten");

        let text = encrypt_key(&authority, "correct horse").unwrap();
        assert_eq!(decrypt_key(&text, "correct horse").unwrap().id(), authority.id());
        assert_eq!(
            decrypt_key(&text.to_uppercase().replace("NDA1", "nda1"), "correct horse")
                .unwrap()
                .id(),
            authority.id()
        );
        for (text, passphrase) in
            [(text.as_str(), "wrong"), (&text[..text.len() - 1], "correct horse")]
        {
            assert!(matches!(decrypt_key(text, passphrase), Err(AuthorityError::NotOpened)));
        }
        assert!(matches!(decrypt_key("SWMTKN-1", ""), Err(AuthorityError::Malformed)));
        let file = fs::read_to_string(dir.authority(cluster)).unwrap();
        assert_eq!(decrypt_key(file.trim(), "").unwrap().id(), authority.id());
        fs::write(dir.authority(cluster), "netdb authority 1\nkey 00").unwrap();
        assert!(load(&dir, cluster).is_err());
    }
}
