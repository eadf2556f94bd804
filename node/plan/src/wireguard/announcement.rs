//! What a host announces about its WireGuard link. Any member can write any row, so the value is signed.
//!
//! The WireGuard key signs as well, in its Edwards form (RFC 7748, section 4.1): a member that announced the key of another
//! one would take over that peer in every kernel.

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
    address::{Addresses, DRAWS, is_public},
    device::Key,
    stage::Stage,
};

/// The most addresses of a host's own links.
pub const MAX_LOCAL: usize = 4;
/// The bounds of the link's MTU, in bytes: room for VXLAN around the least of IPv4, and what a path of the internet leaves.
pub const MIN_MTU: u32 = 626;
/// See [`MIN_MTU`].
pub const MAX_MTU: u32 = 1420;
/// The most bytes of a host name with its port.
pub const MAX_NAME: usize = 259;
/// The most observed endpoints: one for each IP version.
const MAX_OBSERVED: usize = 2;
/// The most relays that a host prefers.
pub(super) const MAX_RELAYS: usize = 3;
/// The most relays for hosts that have none of those.
pub(super) const MAX_MORE_RELAYS: usize = 8;
/// The most bytes of a row, with room for fields of later releases.
const MAX_ROW: usize = 2048;
/// The flag for [`Announcement::spreads`].
const SPREADS: u8 = 1;
const SIGNATURE: usize = 64;
const LABEL: &[u8] = b"netnode wireguard v1";

/// The row of one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::struct_excessive_bools, reason = "independent facts in a wire format")]
pub struct Announcement {
    identity: PublicIdentity,
    /// The WireGuard key, in its Edwards form.
    key: [u8; 32],
    /// Grows with each change. Of two announcements the higher one counts.
    pub serial: u64,
    /// When the host first had a link, in Unix seconds. Older hosts are preferred as relays, so a new one changes no way.
    pub since: u64,
    /// Which of its [addresses](Addresses::of) it has.
    pub draw: u8,
    /// How far it is inside of WireGuard.
    pub stage: Stage,
    /// The UDP port of its link.
    pub port: u16,
    /// The port of its gossip, and for joining.
    pub gossip_port: u16,
    /// The MTU that its uplink leaves for the link, in bytes.
    pub mtu: u32,
    /// Addresses of its own links, the likeliest first.
    pub local: Vec<IpAddr>,
    /// The endpoints that others see its packets come from, if a router translates them.
    pub observed: Vec<SocketAddr>,
    /// A host name or address at which it is reached, with or without a port.
    pub name: Option<String>,
    /// Whether hosts on the internet are likely to reach it without its help.
    pub is_public: bool,
    /// Whether it forwards for others.
    pub forwards: bool,
    /// Whether a packet filter of its own drops what it forwards. It can still pass messages on.
    pub is_filtered: bool,
    /// The best relays that it has a direct way to.
    pub relays: Vec<NodeId>,
    /// Further ones, which it shares with hosts that have none of those.
    pub more_relays: Vec<NodeId>,
    /// Whether it spreads its relayed paths over all equally good relays. This is a flag in a byte after the record.
    #[serde(skip)]
    pub(super) spreads: bool,
}

/// Why bytes are no announcement of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// Incomplete or wrong bytes, or more than an announcement has room for.
    #[error("malformed WireGuard announcement")]
    Malformed,
    /// It is not signed by the node and by its WireGuard key, or is for another cluster.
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
    /// Derives the WireGuard key from the node's own, so there is no further secret to store or lose.
    pub fn new(cluster: ClusterId, identity: &Identity) -> Self {
        let wireguard = SigningKey::from_bytes(&identity.derive_secret(LABEL));
        Self { cluster, identity: identity.clone(), wireguard }
    }

    /// WireGuard's private key.
    pub fn private(&self) -> [u8; 32] {
        self.wireguard.to_scalar_bytes()
    }

    /// The announcement of a host that knows nothing of its surroundings yet.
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
        }
    }

    /// The value of a row: the announcement, and both signatures.
    pub fn sign(&self, announcement: &Announcement) -> Vec<u8> {
        let mut body = codec::encode(announcement);
        body.extend(announcement.spreads.then_some(SPREADS));
        let message = signed(self.cluster, &body);
        let signatures = [self.identity.sign(&message), self.wireguard.sign(&message).to_bytes()];
        [body, signatures.concat()].concat()
    }
}

fn signed(cluster: ClusterId, body: &[u8]) -> Vec<u8> {
    [LABEL, &cluster.0, body].concat()
}

impl Announcement {
    /// Decodes the value of a row and checks its signatures. Fields of later releases are ignored.
    ///
    /// # Errors
    /// See [`Invalid`].
    pub fn open(cluster: ClusterId, row: &[u8]) -> Result<Self, Invalid> {
        let parts = row.split_last_chunk::<SIGNATURE>().filter(|_| row.len() <= MAX_ROW);
        let (rest, of_key) = parts.ok_or(Invalid::Malformed)?;
        let (body, of_node) = rest.split_last_chunk::<SIGNATURE>().ok_or(Invalid::Malformed)?;
        let (mut found, flags): (Self, _) =
            codec::decode_prefix(body).or(Err(Invalid::Malformed))?;
        found.spreads = flags.first().is_some_and(|flags| flags & SPREADS != 0);
        if !found.is_within_limits() {
            return Err(Invalid::Malformed);
        }
        let message = signed(cluster, body);
        let is_own = is_signed(&found.identity.sign, &message, of_node);
        (is_own && is_signed(&found.key, &message, of_key)).then_some(found).ok_or(Invalid::Forged)
    }

    fn is_within_limits(&self) -> bool {
        self.draw < DRAWS
            && self.port != 0
            && (MIN_MTU..=MAX_MTU).contains(&self.mtu)
            && self.local.len() <= MAX_LOCAL
            && self.observed.len() <= MAX_OBSERVED
            && self.name.as_deref().is_none_or(Self::is_name)
            && self.relays.len() <= MAX_RELAYS
            && self.more_relays.len() <= MAX_MORE_RELAYS
    }

    /// Whether a text can be a host name or address, with or without a port.
    pub fn is_name(text: &str) -> bool {
        let fits = |c: char| c.is_ascii_alphanumeric() || "-_.:[]".contains(c);
        (1..=MAX_NAME).contains(&text.len()) && text.chars().all(fits)
    }

    /// The node that made it.
    pub fn node(&self) -> NodeId {
        self.identity.node_id()
    }

    /// Its addresses inside of WireGuard.
    pub fn addresses(&self) -> Addresses {
        Addresses::of(self.node(), self.draw)
    }

    /// Its public key, as WireGuard has it.
    pub fn key(&self) -> Key {
        // A key that has signed can be decoded.
        let key = VerifyingKey::from_bytes(&self.key).map(|key| key.to_montgomery().to_bytes());
        Key(key.unwrap_or_default())
    }

    /// Takes the next addresses for which `is_free` holds; returns whether there are any.
    pub fn redraw(&mut self, is_free: impl Fn(Addresses) -> bool) -> bool {
        let (node, mut later) = (self.node(), (1..DRAWS).map(|step| (self.draw + step) % DRAWS));
        let free = later.find(|draw| is_free(Addresses::of(node, *draw)));
        self.draw = free.unwrap_or(self.draw);
        free.is_some()
    }

    /// Whether it is behind NAT, and nobody can dial it.
    pub fn is_behind_nat(&self) -> bool {
        !self.is_public && !self.observed.is_empty()
    }

    /// The host name or address at which a new host is likeliest to reach it.
    pub fn outside(&self) -> Option<String> {
        let public = self.local.iter().copied().filter(|at| at.is_ipv4() && is_public(*at));
        let observed = self.observed.iter().map(SocketAddr::ip).filter(|_| self.is_public);
        let address = public.chain(observed).chain(self.local.iter().copied()).next();
        self.name.clone().or_else(|| Some(address?.to_string()))
    }

    /// Whether both are behind one router, as far as is known.
    pub fn shares_router(&self, other: &Self) -> bool {
        self.observed.iter().any(|own| other.observed.iter().any(|at| at.ip() == own.ip()))
    }

    /// Whether it has a direct way to this relay.
    pub(super) fn lists(&self, relay: NodeId) -> bool {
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
    fn no_member_can_announce_for_another_or_take_its_key() {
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
    fn the_flag_follows_the_record_that_earlier_releases_read() {
        let (keys, plain) = (keys(1), keys(1).announcement(5, 7941));
        let spreading = Announcement { spreads: true, ..plain.clone() };
        let (record, row) = (codec::encode(&plain), keys.sign(&spreading));
        assert_eq!(keys.sign(&plain).len(), record.len() + 2 * SIGNATURE);
        assert!(row.starts_with(&record));
        assert_eq!(Announcement::open(CLUSTER, &row), Ok(spreading));
    }

    #[test]
    fn what_is_over_a_limit_is_refused_though_it_is_signed() {
        let (keys, own) = (keys(1), keys(1).announcement(5, 7941));
        for wrong in [
            Announcement { draw: DRAWS, ..own.clone() },
            Announcement { local: [[10, 0, 0, 1].into(); MAX_LOCAL + 1].into(), ..own.clone() },
            Announcement { relays: [own.node(); MAX_RELAYS + 1].into(), ..own.clone() },
            Announcement { name: Some("a\u{1b}[2J".into()), ..own.clone() },
        ] {
            assert_eq!(Announcement::open(CLUSTER, &keys.sign(&wrong)), Err(Invalid::Malformed));
        }
    }

    proptest! {
        #[test]
        fn no_changed_byte_goes_unnoticed(place in 0..400_usize, flip in 1..=255_u8) {
            let mut row = keys(1).sign(&keys(1).announcement(5, 7941));
            let place = place % row.len();
            row[place] ^= flip;
            prop_assert!(Announcement::open(CLUSTER, &row).is_err());
        }
    }
}
