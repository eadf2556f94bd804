//! Reads and changes the IPsec policies and security associations that carry our request ID, through `xfrm`.
//!
//! The key exchange uses this module directly, because associations belong to pairs of hosts rather than to
//! networks.

use std::{fs::File, io, net::IpAddr, sync::Arc};

use netlink_packet_core::{
    NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST, NetlinkSerializable, Parseable,
};
use netlink_packet_xfrm::{
    Address, AlgAead, Id, ReplayEsn, Selector, UserPolicyId, UserPolicyInfo, UserSaId, UserSaInfo,
    UserTemplate, XFRM_ALG_AEAD_NAME_LEN, XFRM_USER_POLICY_INFO_LEN, XFRM_USER_SA_INFO_LEN,
    XfrmAttrs, XfrmMessage,
    constants::{
        AF_INET, AF_INET6, IPPROTO_ESP, XFRM_MSG_GETPOLICY, XFRM_MSG_GETSA, XFRM_POLICY_BLOCK,
        XFRM_POLICY_IN, XFRM_POLICY_OUT, XFRM_STATE_ESN,
    },
    policy, state,
};
use netnode_plan::{
    host::{
        firewall::{Protocol, SOURCE_MASK, SOURCE_PORTS},
        ipsec::{Association, IpsecChange, Key, MIN_SPI, Made, Policy, REQUEST_ID, Seen, Senders},
    },
    records::Family,
};
use nix::errno::Errno;

use super::{
    capabilities::in_temporary_namespace,
    namespace::inside,
    socket::{MAX_BATCH, RawMessage, Socket},
};

/// AES-GCM for ESP (RFC 4106): its name in the kernel, and the bits of its integrity check.
const ALGORITHM: &[u8] = b"rfc4106(gcm(aes))";
const ICV_BITS: u32 = 128;
/// The size of the replay window in 32-bit words. It allows for packet reordering between CPUs.
const REPLAY_WINDOW_WORDS: u32 = 32;

/// A handle to the host's IPsec state.
#[derive(Clone, Debug)]
pub struct Xfrm {
    host: Arc<File>,
}

impl Xfrm {
    /// Opens this process's namespace.
    ///
    /// # Errors
    /// `/proc` is not mounted.
    pub fn new() -> io::Result<Self> {
        // Use `/proc/self` rather than `/proc/thread-self`, because the main thread always stays in the host's network
        // namespace.
        Ok(Self { host: Arc::new(File::open("/proc/self/ns/net")?) })
    }

    /// Reads our policies and associations.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub fn look(&self) -> io::Result<Seen> {
        let mut socket = inside(&self.host, Socket::xfrm)??;
        let mut all =
            |kind| socket.dump_raw(&RawMessage { kind, flags: NLM_F_REQUEST, body: Vec::new() });
        // Messages that are too short to decode are not ours.
        let associations = all(XFRM_MSG_GETSA)?;
        let associations = associations.iter().filter(|body| body.len() >= XFRM_USER_SA_INFO_LEN);
        let policies = all(XFRM_MSG_GETPOLICY)?;
        let policies = policies.iter().filter(|body| body.len() >= XFRM_USER_POLICY_INFO_LEN);
        Ok(Seen {
            associations: associations
                .filter_map(|body| association(&state::ModifyMessage::parse(body).ok()?))
                .collect(),
            policies: policies
                .filter_map(|body| policy(&policy::ModifyMessage::parse(body).ok()?))
                .collect(),
        })
    }

    /// Applies the changes in order. Removing a missing object is not an error.
    ///
    /// # Errors
    /// Returns the first error. The other changes are still applied.
    pub fn act(&self, changes: &[IpsecChange]) -> io::Result<()> {
        let mut socket = inside(&self.host, Socket::xfrm)??;
        let mut result = Ok(());
        for part in changes.chunks(MAX_BATCH) {
            let failed = socket.batch_raw(part.iter().map(request))?;
            let gone = [Errno::ESRCH, Errno::ENOENT].map(|code| Some(code as i32));
            let mut errors = failed.into_iter().map(|(_, error)| error);
            let real = errors.find(|error| !gone.contains(&error.raw_os_error()));
            result = result.and(real.map_or(Ok(()), Err));
        }
        result
    }
}

/// Tests in a temporary namespace whether the kernel supports encrypted overlays on this address family. The
/// first call may be slow, because the kernel self-tests its algorithms.
///
/// # Errors
/// This process is not allowed to create namespaces.
pub fn has_ipsec(underlay: Family) -> io::Result<bool> {
    in_temporary_namespace(|namespace| Ok(can_encrypt(namespace, underlay)))
}

/// Tries to add a security association in a temporary namespace that the caller provides.
pub(super) fn can_encrypt(namespace: File, underlay: Family) -> bool {
    let [from, to] = match underlay {
        Family::V4 => [1, 2].map(|last| IpAddr::from([192, 0, 2, last])),
        Family::V6 => [1, 2].map(|last| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, last])),
    };
    let tried = IpsecChange::Add(Association { from, to, spi: MIN_SPI }, Key([0; 20]), 1);
    Xfrm { host: Arc::new(namespace) }.act(&[tried]).is_ok()
}

fn request(change: &IpsecChange) -> RawMessage {
    let (message, flags) = match change {
        // Send an update, which creates or replaces the policy. An add would fail if the policy still exists, as when
        // another program has removed only one of the two policies.
        IpsecChange::AddPolicy(policy) => (XfrmMessage::UpdatePolicy(policy_message(*policy)), 0),
        IpsecChange::RemovePolicy(policy) => {
            let user_policy_id = UserPolicyId {
                selector: selector(*policy),
                direction: direction(*policy),
                ..UserPolicyId::default()
            };
            let message = policy::DelGetMessage { user_policy_id, ..Default::default() };
            (XfrmMessage::DeletePolicy(message), 0)
        }
        IpsecChange::Add(association, key, nth) => (
            XfrmMessage::AddSa(association_message(association, key, *nth)),
            NLM_F_CREATE | NLM_F_EXCL,
        ),
        IpsecChange::Remove(Association { from, to, spi }) => {
            let user_sa_id = UserSaId {
                daddr: Address::from_ip(to),
                spi: *spi,
                family: family_of(Family::of(*to)),
                proto: IPPROTO_ESP,
            };
            let nlas = vec![XfrmAttrs::SrcAddr(Address::from_ip(from))];
            (XfrmMessage::DeleteSa(state::DelGetMessage { user_sa_id, nlas }), 0)
        }
    };
    let mut body = vec![0; NetlinkSerializable::buffer_len(&message)];
    message.serialize(&mut body);
    RawMessage { kind: message.message_type(), flags: flags | NLM_F_REQUEST, body }
}

/// Builds an IPsec policy. For `Senders::Others`, it blocks the packets, which were not sent by a VXLAN tunnel. For all
/// other senders, it requires ESP in transport mode.
fn policy_message(policy: Policy) -> policy::ModifyMessage {
    let user_policy_info = UserPolicyInfo {
        selector: selector(policy),
        direction: direction(policy),
        ..UserPolicyInfo::default()
    };
    if policy.senders == Senders::Others {
        // Use priority 1, so that the policies that require ESP, which have priority 0, are evaluated first.
        let user_policy_info =
            UserPolicyInfo { priority: 1, action: XFRM_POLICY_BLOCK, ..user_policy_info };
        return policy::ModifyMessage { user_policy_info, nlas: Vec::new() };
    }
    let template = UserTemplate {
        id: Id { proto: IPPROTO_ESP, ..Id::default() },
        family: family_of(policy.family),
        reqid: REQUEST_ID,
        ..UserTemplate::default()
    };
    policy::ModifyMessage { user_policy_info, nlas: vec![XfrmAttrs::Template(vec![template])] }
}

fn selector(policy: Policy) -> Selector {
    let of_tunnels = policy.senders == Senders::Tunnels;
    Selector {
        sport: if of_tunnels { SOURCE_PORTS.0 } else { 0 },
        sport_mask: if of_tunnels { SOURCE_MASK } else { 0 },
        dport: policy.port,
        dport_mask: u16::MAX,
        family: family_of(policy.family),
        proto: Protocol::Udp.number(),
        ..Selector::default()
    }
}

fn direction(policy: Policy) -> u8 {
    if policy.out { XFRM_POLICY_OUT } else { XFRM_POLICY_IN }
}

/// Encodes a security association with 64-bit sequence numbers (ESN), because a fast link exhausts 32 bits
/// within an hour.
fn association_message(association: &Association, key: &Key, nth: u32) -> state::ModifyMessage {
    let Association { from, to, spi } = association;
    let user_sa_info = UserSaInfo {
        id: Id { daddr: Address::from_ip(to), spi: *spi, proto: IPPROTO_ESP },
        saddr: Address::from_ip(from),
        seq: nth,
        reqid: REQUEST_ID,
        family: family_of(Family::of(*to)),
        flags: XFRM_STATE_ESN,
        ..UserSaInfo::default()
    };
    let mut alg_name = [0; XFRM_ALG_AEAD_NAME_LEN];
    for (to, byte) in alg_name.iter_mut().zip(ALGORITHM) {
        *to = *byte;
    }
    let alg_key = key.0.to_vec();
    let alg_key_len = u32::try_from(alg_key.len() * 8).unwrap_or(u32::MAX);
    let algorithm = AlgAead { alg_name, alg_key_len, alg_icv_len: ICV_BITS, alg_key };
    let window = ReplayEsn {
        bmp_len: REPLAY_WINDOW_WORDS,
        replay_window: REPLAY_WINDOW_WORDS * 32,
        bmp: vec![0; REPLAY_WINDOW_WORDS as usize],
        ..ReplayEsn::default()
    };
    let nlas = vec![XfrmAttrs::EncryptionAlgAead(algorithm), XfrmAttrs::ReplayStateEsn(window)];
    state::ModifyMessage { user_sa_info, nlas }
}

/// Decodes a security association if netnode created it. Skips the placeholder without an SPI that the kernel
/// lists while a packet waits for keys.
fn association(found: &state::ModifyMessage) -> Option<(Association, Made)> {
    let info = &found.user_sa_info;
    let address = |address: &Address| match info.family {
        AF_INET => Some(IpAddr::V4(address.to_ipv4())),
        AF_INET6 => Some(IpAddr::V6(address.to_ipv6())),
        _ => None,
    };
    let (from, to) = (address(&info.saddr)?, address(&info.id.daddr)?);
    let ours = info.reqid == REQUEST_ID && info.id.proto == IPPROTO_ESP && info.id.spi >= MIN_SPI;
    let association = Association { from, to, spi: info.id.spi };
    let (at_s, used) = (info.lifetime_cur.add_time, info.lifetime_cur.packets > 0);
    let made = Made { at_s, nth: info.seq, used };
    ours.then_some((association, made))
}

/// Decodes a policy, if it is ours and unmodified.
fn policy(found: &policy::ModifyMessage) -> Option<Policy> {
    let info = &found.user_policy_info;
    let family = Family::BOTH.into_iter().find(|of| family_of(*of) == info.selector.family)?;
    let out = info.direction == XFRM_POLICY_OUT;
    let senders = match (info.action, info.selector.sport_mask) {
        (XFRM_POLICY_BLOCK, _) => Senders::Others,
        (_, 0) => Senders::All,
        _ => Senders::Tunnels,
    };
    let policy = Policy { senders, out, family, port: info.selector.dport };
    let same = |template: &UserTemplate| template.reqid == REQUEST_ID && template.optional == 0;
    let demands = found
        .nlas
        .iter()
        .any(|attribute| matches!(attribute, XfrmAttrs::Template(all) if all.iter().any(same)));
    // The priority distinguishes our blocking policies from those of other programs.
    let is_ours = if senders == Senders::Others { out && info.priority == 1 } else { demands };
    (is_ours && policy.port > 0 && selector(policy) == info.selector).then_some(policy)
}

/// The `AF_INET` or `AF_INET6` constant of a family.
fn family_of(family: Family) -> u16 {
    family.number().into()
}
