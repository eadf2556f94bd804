//! The record in which a host announces its WireGuard key, endpoints and relays. Any member can write any
//! row, so the value is signed.
//!
//! The WireGuard key also signs, in its Edwards form (RFC 7748, section 4.1). Otherwise a member could
//! announce another member's key, and hijack that peer in every kernel.

use alloc::{
    string::{String, ToString},
    vec::Vec,
};
use core::net::{IpAddr, SocketAddr};

use ed25519_dalek::{Signer, SigningKey, VerifyingKey};
use netdb_gossip_core::{
    authority::is_signed,
    codec,
    identity::{ClusterId, Identity, NodeId, PublicIdentity},
};
use serde::{Deserialize, Serialize};

use super::{
    address::{ADDRESS_CANDIDATES, Addresses, is_public},
    device::Key,
    encryption::Preference,
    stage::Stage,
};

/// Maximum number of local interface addresses in an announcement.
pub const MAX_LOCAL: usize = 4;
/// The minimum link MTU in bytes, which fits the minimum IPv4 datagram size plus VXLAN.
pub const MIN_MTU: u32 = 626;
/// The maximum link MTU in bytes, which fits an internet path after WireGuard's overhead.
pub const MAX_MTU: u32 = 1420;
/// Maximum length of a host name with its port, in bytes.
pub const MAX_NAME: usize = 259;
/// Maximum number of observed endpoints: one for each IP version.
const MAX_OBSERVED_ENDPOINTS: usize = 2;
/// Maximum number of relays that a host prefers.
pub(super) const MAX_RELAYS: usize = 3;
/// Maximum number of additional relays, for reaching hosts that share none of the preferred relays.
pub(super) const MAX_EXTRA_RELAYS: usize = 8;
/// Maximum size of a row in bytes, with room for fields of later releases.
const MAX_ROW_LEN: usize = 2048;
/// The flag for [`Announcement::spreads`].
const SPREADS_FLAG: u8 = 1;
/// The position of the two flag bits for [`Announcement::preference`].
const PREFERENCE_SHIFT: u8 = 1;
const SIGNATURE_LEN: usize = 64;
const DOMAIN_SEPARATOR: &[u8] = b"netnode wireguard v1";

/// The information that other hosts need to reach a host over WireGuard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts in a wire format")]
pub struct Announcement {
    identity: PublicIdentity,
    /// The WireGuard key, in its Edwards form.
    key: [u8; 32],
    /// Increases with each change. The announcement with the highest serial wins.
    pub serial: u64,
    /// When the host first had a WireGuard interface, in Unix seconds. Older hosts are preferred as relays, so that
    /// adding a host doesn't change which relay other hosts use.
    pub since: u64,
    /// Selects which candidate [pair of addresses](Addresses::of) the host uses.
    pub draw: u8,
    /// The host's progress in migrating to WireGuard.
    pub stage: Stage,
    /// The UDP port on which WireGuard listens.
    pub port: u16,
    /// The port for gossip and for joining.
    pub gossip_port: u16,
    /// The link MTU that the host's uplink allows, in bytes.
    pub mtu: u32,
    /// The host's interface addresses, with the most likely to be reachable first.
    pub local: Vec<IpAddr>,
    /// The host's endpoints after NAT, as observed by other hosts.
    pub observed: Vec<SocketAddr>,
    /// A host name or address at which the host is reachable, with an optional port.
    pub name: Option<String>,
    /// Whether the host is likely to be reachable from the internet without hole punching.
    pub is_public: bool,
    /// Whether the host acts as a relay.
    pub forwards: bool,
    /// Whether the host's firewall drops forwarded packets. Such a host can't relay traffic, but can still pass on the
    /// messages that negotiate direct paths.
    pub is_filtered: bool,
    /// The best relays to which the host has a direct path.
    pub relays: Vec<NodeId>,
    /// Additional relays, which this host uses to reach the hosts that are connected to none of `relays`.
    pub more_relays: Vec<NodeId>,
    /// Whether the host distributes its relayed peers over all equally good relays, instead of always using the best
    /// one. This is encoded in a flags byte after the record.
    #[serde(skip)]
    pub(super) spreads: bool,
    /// The host's vote on encryption, while the cluster is undecided. This is encoded in the flags byte too.
    #[serde(skip)]
    pub preference: Option<Preference>,
}

/// The reason why an announcement was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// The bytes are truncated or corrupt, or a field exceeds its limit.
    #[error("malformed WireGuard announcement")]
    Malformed,
    /// The signature of the node or of its WireGuard key is invalid, or is for another cluster.
    #[error("the WireGuard announcement has an invalid signature")]
    Forged,
}

/// The secret keys of a host.
#[derive(Debug)]
pub struct Keys {
    cluster: ClusterId,
    identity: Identity,
    wireguard: SigningKey,
}

impl Keys {
    /// Derives the WireGuard key from the node's identity, so there is no additional secret to store or lose.
    pub fn new(cluster: ClusterId, identity: &Identity) -> Self {
        let wireguard = SigningKey::from_bytes(&identity.derive_secret(DOMAIN_SEPARATOR));
        Self { cluster, identity: identity.clone(), wireguard }
    }

    /// WireGuard's private key.
    pub fn private(&self) -> [u8; 32] {
        self.wireguard.to_scalar_bytes()
    }

    /// Creates an initial announcement, without endpoints or relays.
    pub fn announcement(&self, since: u64, port: u16) -> Announcement {
        Announcement {
            identity: self.identity.public(),
            key: self.wireguard.verifying_key().to_bytes(),
            serial: 0,
            since,
            draw: 0,
            stage: Stage::Off,
            port,
            gossip_port: 0,
            mtu: MAX_MTU,
            local: Vec::new(),
            observed: Vec::new(),
            name: None,
            is_public: false,
            forwards: true,
            is_filtered: false,
            relays: Vec::new(),
            more_relays: Vec::new(),
            spreads: false,
            preference: None,
        }
    }

    /// Encodes an announcement and appends both signatures.
    pub fn sign(&self, announcement: &Announcement) -> Vec<u8> {
        let mut body = codec::encode(announcement);
        let preference = announcement.preference.map_or(0, |it| (it as u8) << PREFERENCE_SHIFT);
        let flags = preference | if announcement.spreads { SPREADS_FLAG } else { 0 };
        body.extend((flags != 0).then_some(flags));
        let message = signing_input(self.cluster, &body);
        let signatures = [self.identity.sign(&message), self.wireguard.sign(&message).to_bytes()];
        [body, signatures.concat()].concat()
    }
}

fn signing_input(cluster: ClusterId, body: &[u8]) -> Vec<u8> {
    [DOMAIN_SEPARATOR, &cluster.0, body].concat()
}

impl Announcement {
    /// Decodes the value of a row and checks its signatures. Fields of later releases are ignored.
    ///
    /// # Errors
    /// See [`Invalid`].
    pub fn open(cluster: ClusterId, row: &[u8]) -> Result<Self, Invalid> {
        let parts = row.split_last_chunk::<SIGNATURE_LEN>().filter(|_| row.len() <= MAX_ROW_LEN);
        let (rest, of_key) = parts.ok_or(Invalid::Malformed)?;
        let (body, of_node) = rest.split_last_chunk::<SIGNATURE_LEN>().ok_or(Invalid::Malformed)?;
        let (mut found, flags): (Self, _) =
            codec::decode_prefix(body).or(Err(Invalid::Malformed))?;
        let flags = flags.first().copied().unwrap_or_default();
        found.spreads = flags & SPREADS_FLAG != 0;
        found.preference = [Preference::Encrypt, Preference::Vpn, Preference::ClearText]
            .into_iter()
            .find(|it| *it as u8 == (flags >> PREFERENCE_SHIFT) & 0b11);
        if !found.is_within_limits() {
            return Err(Invalid::Malformed);
        }
        let message = signing_input(cluster, body);
        let is_own = is_signed(&found.identity.sign, &message, of_node);
        (is_own && is_signed(&found.key, &message, of_key)).then_some(found).ok_or(Invalid::Forged)
    }

    fn is_within_limits(&self) -> bool {
        self.draw < ADDRESS_CANDIDATES
            && self.port != 0
            && (MIN_MTU..=MAX_MTU).contains(&self.mtu)
            && self.local.len() <= MAX_LOCAL
            && self.observed.len() <= MAX_OBSERVED_ENDPOINTS
            && self.name.as_deref().is_none_or(Self::is_name)
            && self.relays.len() <= MAX_RELAYS
            && self.more_relays.len() <= MAX_EXTRA_RELAYS
    }

    /// Whether a text can be a host name or address, with or without a port.
    pub fn is_name(text: &str) -> bool {
        let fits = |c: char| c.is_ascii_alphanumeric() || "-_.:[]".contains(c);
        (1..=MAX_NAME).contains(&text.len()) && text.chars().all(fits)
    }

    /// The node that signed the announcement.
    pub fn node(&self) -> NodeId {
        self.identity.node_id()
    }

    /// The host's addresses inside WireGuard.
    pub fn addresses(&self) -> Addresses {
        Addresses::of(self.node(), self.draw)
    }

    /// The host's public key in the Montgomery form that WireGuard uses.
    pub fn key(&self) -> Key {
        // Decoding can't fail for a key that has produced a valid signature.
        let key = VerifyingKey::from_bytes(&self.key).map(|key| key.to_montgomery().to_bytes());
        Key(key.unwrap_or_default())
    }

    /// After an address collision, switches this host to the next of its candidate WireGuard addresses that `is_free`
    /// accepts. Returns `false` if no candidate is accepted.
    pub fn redraw(&mut self, is_free: impl Fn(Addresses) -> bool) -> bool {
        let (node, mut later) = (
            self.node(),
            (1..ADDRESS_CANDIDATES).map(|step| (self.draw + step) % ADDRESS_CANDIDATES),
        );
        let free = later.find(|draw| is_free(Addresses::of(node, *draw)));
        self.draw = free.unwrap_or(self.draw);
        free.is_some()
    }

    /// Whether the host is behind NAT and accepts no unsolicited handshakes.
    pub fn is_behind_nat(&self) -> bool {
        !self.is_public && !self.observed.is_empty()
    }

    /// The name or address at which a joining host is most likely to reach this host.
    pub fn outside(&self) -> Option<String> {
        self.name.clone().or_else(|| Some(self.outside_address()?.to_string()))
    }

    /// The host's main address outside the tunnel.
    pub fn outside_address(&self) -> Option<IpAddr> {
        let public = self.local.iter().copied().filter(|at| at.is_ipv4() && is_public(*at));
        let observed = self.observed.iter().map(SocketAddr::ip).filter(|_| self.is_public);
        public.chain(observed).chain(self.local.iter().copied()).next()
    }

    /// Whether both hosts have been observed at the same external IP address.
    pub fn shares_router(&self, other: &Self) -> bool {
        self.observed.iter().any(|own| other.observed.iter().any(|at| at.ip() == own.ip()))
    }

    /// Whether the host announces a direct path to this relay.
    pub(super) fn lists_relay(&self, relay: NodeId) -> bool {
        self.relays.contains(&relay) || self.more_relays.contains(&relay)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn keys(seed: u8) -> Keys {
        Keys::new(CLUSTER, &Identity::from_bytes(&[seed; Identity::LEN]))
    }

    #[test]
    fn announcement_with_another_members_identity_or_wireguard_key_is_rejected() {
        let (honest, liar) = (keys(1), keys(2));
        let own = honest.announcement(5, 7941);
        assert_eq!(Announcement::open(CLUSTER, &honest.sign(&own)), Ok(own.clone()));
        let theirs = liar.announcement(5, 7941);
        let swapped = Announcement { key: theirs.key, ..own.clone() };
        let stolen = Announcement { key: own.key, ..theirs };
        for lie in [swapped, stolen] {
            assert_eq!(Announcement::open(CLUSTER, &liar.sign(&lie)), Err(Invalid::Forged));
        }
        let elsewhere = Announcement::open(ClusterId([8; 16]), &honest.sign(&own));
        assert_eq!(elsewhere, Err(Invalid::Forged));
    }

    #[test]
    fn announcement_with_flags_can_still_be_decoded_by_older_releases() {
        let (keys, plain) = (keys(1), keys(1).announcement(5, 7941));
        let preference = Some(Preference::Vpn);
        let spreading = Announcement { spreads: true, preference, ..plain.clone() };
        let (record, row) = (codec::encode(&plain), keys.sign(&spreading));
        assert_eq!(keys.sign(&plain).len(), record.len() + 2 * SIGNATURE_LEN);
        assert!(row.starts_with(&record));
        assert_eq!(Announcement::open(CLUSTER, &row), Ok(spreading));
    }

    #[test]
    fn signed_announcement_with_invalid_fields_is_rejected() {
        let (keys, own) = (keys(1), keys(1).announcement(5, 7941));
        for wrong in [
            Announcement { draw: ADDRESS_CANDIDATES, ..own.clone() },
            Announcement { local: [[10, 0, 0, 1].into(); MAX_LOCAL + 1].into(), ..own.clone() },
            Announcement { relays: [own.node(); MAX_RELAYS + 1].into(), ..own.clone() },
            Announcement { name: Some("a\u{1b}[2J".into()), ..own.clone() },
        ] {
            assert_eq!(Announcement::open(CLUSTER, &keys.sign(&wrong)), Err(Invalid::Malformed));
        }
    }

    proptest! {
        #[test]
        fn any_modified_byte_invalidates_the_announcement(index in 0..400_usize, flip in 1..=255_u8) {
            let mut row = keys(1).sign(&keys(1).announcement(5, 7941));
            let index = index % row.len();
            row[index] ^= flip;
            prop_assert!(Announcement::open(CLUSTER, &row).is_err());
        }
    }
}
