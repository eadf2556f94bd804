//! Explains a connection to an address outside the container's networks: where its packets end, or why large packets
//! are lost.

use std::net::{IpAddr, SocketAddr};

use netnode_api::why::Step;
use netnode_plan::records::{LinkName, Protocol};

use super::{container::Checks, firewall, source::Source};
use crate::diagnose::{
    connection::{self, Checked},
    inside::TRACED_PORT,
    probe::{self, ProbeResult},
    way_out::End,
};

/// Ping sizes for the MTU test, in bytes: a small packet that fits through any tunnel, and the largest packet that the
/// internet normally carries.
const SMALL_PACKET: u32 = 1200;
const LARGE_PACKET: u32 = 1500;

/// A step to show before a failed probe's result, and advice to attach to that result if the step names no cause.
type Verdict = (Option<Step>, Option<String>);

/// Traces where a failed probe to an external address was lost.
pub(super) async fn explain(checks: &Checks<'_>, probe: &Checked) -> Verdict {
    let overlays = probe::overlay_addresses(&checks.cluster.catalog, &checks.source.locals);
    describe(checks, probe, probe.follow(&overlays).await).await
}

pub(super) async fn describe(checks: &Checks<'_>, probe: &Checked, end: End) -> Verdict {
    let (Checks { cluster, source, .. }, &Checked { to, port, protocol, .. }) = (checks, probe);
    let (host, name) = (cluster.here(), &source.name);
    let target = port.map_or(to.to_string(), |port| SocketAddr::new(to, port).to_string());
    let subject = format!("packets from {name} to {target}");
    let has_passed = matches!(end, End::Delivered | End::Left(_));
    let unknown = |text: String| format!("The cause is unknown. {text}");
    let advice = match end {
        End::Host(it) => return (Some(it.step("path", &format!("on {host}"))), None),
        End::Container(it) => return (Some(it.step("path", &format!("inside {name}"))), None),
        End::Firewall(dropper, link) => {
            let port = (port.unwrap_or(TRACED_PORT), protocol);
            return (Some(firewall::blocked_step(&dropper, (&host, &link), &subject, port)), None);
        }
        End::ReplyDropped(dropper) => {
            let subject = format!("the replies to {subject}");
            let step = firewall::failure("firewall", &dropper.name(), &host, &subject);
            let advice = "Accept established connections ahead of that rule.";
            return (Some(step.with_advice(advice)), None);
        }
        End::Tunnel(link) => {
            unknown(format!("The packets enter the tunnel {link} inside {name}, so check its VPN."))
        }
        End::Bridge(link) => unknown(format!(
            "The packets were last seen leaving {name} for bridge {link}, and {host} doesn't track them. Check `bridge \
             link`, `nft list ruleset bridge`, `tc filter` and any NOTRACK rule."
        )),
        End::Bridged(link) => format!(
            "This address belongs to another container on bridge {link}. Check that it listens on that port, and that \
             the bridge allows traffic between containers."
        ),
        End::Delivered if protocol == Protocol::Udp => format!(
            "This address belongs to {host}. Check that a process listens on it. Bind or publish the port on {to} \
             itself, because a server on all addresses may reply from the bridge's address, which clients ignore."
        ),
        End::Delivered => format!(
            "This address belongs to {host}. Check that a process listens on it, and not only on 127.0.0.1."
        ),
        End::Left(hop) => describe_beyond(&hop.link.name, probe).await,
        End::Returned => {
            unknown(format!("The replies were last seen passing {host} on their way to {name}."))
        }
        End::Unknown => unknown(format!("The packets were last seen in {name}.")),
    };
    (has_passed.then(|| Step::ok("firewall", format!("{host} allows {subject}"))), Some(advice))
}

/// Describes a container's failed probe whose packets did leave the host, by comparing its result with that of the same
/// probe sent from the host itself.
async fn describe_beyond(link: &LinkName, probe: &Checked) -> String {
    let more = match (&probe.result, connection::from_host(probe.target).await) {
        (ProbeResult::Refused, ProbeResult::Refused) => {
            return "The destination or a firewall refuses that port, also for the host itself."
                .into();
        }
        (ProbeResult::Refused, _) => {
            return "The destination or a firewall beyond the host refuses this connection, although the host itself is not refused.".into();
        }
        (_, from_host) if from_host.is_failure() => {
            "gets no answer either, so check the address, the router and the destination"
        }
        _ => "can connect, so a router may treat forwarded packets differently",
    };
    format!(
        "The cause is unknown. The packets were last seen leaving {link}. The host itself {more}."
    )
}

/// Warns if the destination answers small pings, while large pings vanish without an ICMP error.
pub(super) async fn check_mtu(source: &Source, to: IpAddr) -> Option<Step> {
    let mtu = probe::route(&source.namespace, to).await?.mtu.min(LARGE_PACKET);
    let ping = |size, attempts| probe::ping(&source.namespace, to, size, attempts);
    if mtu <= SMALL_PACKET
        || ping(SMALL_PACKET, 1).await.is_failure()
        || ping(mtu, 2).await != ProbeResult::TimedOut
    {
        return None;
    }
    let detail = format!(
        "packets of {SMALL_PACKET} bytes reach {to}, but packets of {mtu} bytes are lost without an error"
    );
    Some(Step::warn("path", detail).with_advice(
        "Connections open, but may hang on large transfers. Recreate the network with a lower \
         `com.docker.network.driver.mtu`, such as 1280, or clamp the TCP MSS on the router.",
    ))
}
