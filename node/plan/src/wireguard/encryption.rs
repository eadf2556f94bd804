//! Decides whether a cluster encrypts its container traffic.
//!
//! The user's command always wins. Without one, a cluster from an earlier release starts to encrypt when it switches
//! to [`ENCRYPTING_PROTOCOL`]. No host records that decision in a row, because a late write could undo a concurrent
//! `wireguard off`.

use alloc::vec::Vec;

use netdb_gossip_core::identity::NodeId;

use super::stage::Stage;

/// The first protocol version in which clusters encrypt by default.
pub const ENCRYPTING_PROTOCOL: u8 = 7;

/// The vote of a host without WireGuard on whether the upgrade should encrypt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preference {
    /// The host wants encryption.
    Encrypt = 1,
    /// The host advertises the address of a VPN, and needs no encryption if all hosts do.
    Vpn = 2,
    /// The host's settings accept clear text.
    ClearText = 3,
}

/// The inputs from one member, which may be this host.
#[derive(Clone, Copy, Debug)]
pub struct Voter {
    /// The member's ID.
    pub node: NodeId,
    /// Whether the member is up.
    pub is_live: bool,
    /// The stage that the member announces.
    pub stage: Stage,
    /// The preference that the member announces.
    pub preference: Option<Preference>,
}

/// Why a cluster doesn't encrypt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unencrypted {
    /// The user has turned WireGuard off.
    Command,
    /// The settings of these hosts accept clear text.
    Setting(Vec<NodeId>),
    /// All hosts advertise the address of a VPN.
    Vpn,
    /// The cluster has not switched to [`ENCRYPTING_PROTOCOL`].
    Upgrade,
    /// The preferences of some hosts may not have arrived.
    Undecided,
}

/// Returns why the cluster doesn't encrypt, or `None` if it does. `switch` is the user's last command, and `is_synced`
/// is whether this host has the rows that its peers have.
pub fn why_unencrypted(
    switch: Option<bool>,
    (protocol, is_synced): (u8, bool),
    members: &[Voter],
) -> Option<Unencrypted> {
    if let Some(is_on) = switch {
        return (!is_on).then_some(Unencrypted::Command);
    }
    if members.iter().any(|it| it.stage > Stage::Off) {
        return None;
    }
    let with = |wanted| members.iter().filter(move |it| it.preference == wanted);
    let declining: Vec<_> = with(Some(Preference::ClearText)).map(|it| it.node).collect();
    let is_wanted = with(Some(Preference::Encrypt)).next().is_some();
    // An absent member without a preference still has an old release, and `upgrade finish` has skipped it.
    let is_complete = is_synced && with(None).all(|it| !it.is_live);
    Some(match () {
        () if !declining.is_empty() => Unencrypted::Setting(declining),
        () if protocol < ENCRYPTING_PROTOCOL => Unencrypted::Upgrade,
        () if !is_complete => Unencrypted::Undecided,
        () if !is_wanted => Unencrypted::Vpn,
        () => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::{
        Preference::{ClearText, Encrypt, Vpn},
        *,
    };

    const SWITCHED: (u8, bool) = (ENCRYPTING_PROTOCOL, true);

    fn hosts(preferences: &[Option<Preference>]) -> Vec<Voter> {
        let voter = |(id, preference): (u8, &Option<Preference>)| Voter {
            node: NodeId([id; 16]),
            is_live: true,
            stage: Stage::Off,
            preference: *preference,
        };
        (0..).zip(preferences).map(voter).collect()
    }

    #[test]
    fn the_protocol_switch_encrypts_a_cluster_unless_it_has_opted_out() {
        let decide = |preferences: &[_]| why_unencrypted(None, SWITCHED, &hosts(preferences));
        assert_eq!(decide(&[Some(Encrypt), Some(Vpn)]), None);
        assert_eq!(decide(&[Some(Vpn), Some(Vpn)]), Some(Unencrypted::Vpn));
        let declined = Unencrypted::Setting([NodeId([1; 16])].into());
        assert_eq!(decide(&[Some(Encrypt), Some(ClearText)]), Some(declined));
        let all = hosts(&[Some(Encrypt)]);
        assert_eq!(why_unencrypted(Some(false), SWITCHED, &all), Some(Unencrypted::Command));
        assert_eq!(why_unencrypted(None, (6, true), &all), Some(Unencrypted::Upgrade));
        assert_eq!(why_unencrypted(Some(true), (6, false), &hosts(&[Some(ClearText)])), None);
    }

    #[test]
    fn a_preference_that_may_be_late_delays_the_decision() {
        let mut all = hosts(&[Some(Encrypt), None]);
        assert_eq!(why_unencrypted(None, SWITCHED, &all), Some(Unencrypted::Undecided));
        all[1].is_live = false;
        assert_eq!(why_unencrypted(None, SWITCHED, &all), None);
        assert_eq!(why_unencrypted(None, (7, false), &all), Some(Unencrypted::Undecided));
    }

    #[test]
    fn a_setting_does_not_end_encryption_that_any_host_has_begun() {
        let mut all = hosts(&[Some(ClearText), Some(Encrypt)]);
        all[1].stage = Stage::Ready;
        assert_eq!(why_unencrypted(None, SWITCHED, &all), None);
    }
}
