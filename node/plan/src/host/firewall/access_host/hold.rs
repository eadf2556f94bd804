//! Blocks new ports of Docker's gateway bridge while one of them may belong to a container with policy rules. Docker
//! creates the port after `Join`, and starts the process without another call to the plugin.
//!
//! The rules must match both the bridge and the port. A `bridge` table can't match the name of a bridge without an
//! optional kernel module, and an `inet` table can't match a port. Each table therefore passes its result to the other
//! in a bit of the packet's mark.

use alloc::{collections::BTreeSet, vec};

use super::ports::is_listed;
use crate::{
    host::firewall::{
        ENGINE_PASS, Expr, Field, Hook, Kind, Layer, Meta, SeenFirewall, Set, Tables, Target,
        Verdict,
        access_overlay::{
            add_element,
            ports::{DISCOVERY_CHAIN, pass_discovery},
        },
        render::{FIRST, RAW, SRCNAT, chain, equals, family, link, match_link, meta_in_set, rule},
    },
    records::{Family, LinkName},
};

/// The bridge through which Docker connects the containers of network plugins to external networks.
pub const DOCKER_GATEWAY_BRIDGE: &str = "docker_gwbridge";
const RELEASED_SET: &str = "released-ports";
/// The packet mark bit with which the `bridge` and `inet` tables pass results to each other. Reusing the bit of
/// `ENGINE_PASS` is safe, because that mark is used only within the forward hook.
const MARK_BIT: u32 = ENGINE_PASS;

/// The exceptions to the rule that blocks every port of Docker's gateway bridge until its container is identified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortHold {
    /// The ports that may carry traffic, because their containers have been identified or are known to have no policy
    /// rules.
    pub released: BTreeSet<LinkName>,
    /// The bridge ports whose containers have not been identified. Each stays open only if the installed rules already
    /// leave it open and unfiltered. A restart of netnode therefore neither blocks old ports nor opens new ports.
    pub undecided: BTreeSet<LinkName>,
}

impl PortHold {
    pub(super) fn render(&self, tables: &mut Tables) {
        let (mark, store) = (|| Expr::Meta(Meta::Mark, FIRST), || Expr::Put(Target::Mark, FIRST));
        let bit = || MARK_BIT.to_ne_bytes().to_vec();
        let set_bit = || vec![mark(), Expr::SetBits(FIRST, bit()), store()];
        let has_bit = || vec![mark(), Expr::Mask(FIRST, bit()), equals(bit())];
        let clear_bit = vec![mark(), Expr::Mask(FIRST, (!MARK_BIT).to_ne_bytes().into()), store()];
        let on_bridge = |end| match_link(end, DOCKER_GATEWAY_BRIDGE);
        let filter = |hook, priority, rules| chain(Kind::Filter, hook, priority, rules);

        let frames = tables.entry(Layer::Bridges).or_default();
        let released = Set::of(&[Field::Link], self.released.iter().map(link));
        frames.sets.insert(RELEASED_SET.into(), released);
        let from = vec![[meta_in_set(Meta::InLink, RELEASED_SET), set_bit()].concat()];
        let to = vec![
            rule(&[meta_in_set(Meta::OutLink, RELEASED_SET)], Verdict::Accept),
            rule(&[has_bit()], Verdict::Jump(DISCOVERY_CHAIN.into())),
        ];
        frames.add_chain("hold-from", filter(Hook::Prerouting, RAW, from));
        frames.add_chain("hold-to", filter(Hook::Output, RAW, to));

        let mut from =
            vec![rule(&[on_bridge(Meta::InLink), has_bit(), clear_bit], Verdict::Accept)];
        from.extend(pass_discovery(&family(Family::V6)));
        from.push(rule(&[on_bridge(Meta::InLink)], Verdict::Drop));
        let to = vec![[on_bridge(Meta::OutLink), set_bit()].concat()];
        let packets = tables.entry(Layer::Packets).or_default();
        packets.add_chain("hold-from", filter(Hook::Prerouting, RAW, from));
        packets.add_chain("hold-to", filter(Hook::Postrouting, SRCNAT, to));
    }

    /// Adds each unidentified bridge port to the set of unblocked ports in `wanted`, if the installed rules neither
    /// block that port nor apply policy rules to it.
    pub(in super::super) fn keep_open_ports(&self, there: &SeenFirewall, wanted: &mut Tables) {
        for port in &self.undecided {
            if is_listed(&there.ours, RELEASED_SET, port) != Some(false) && !there.guards_port(port)
            {
                add_element(wanted.entry(Layer::Bridges).or_default(), RELEASED_SET, link(port));
            }
        }
    }
}
