//! Explains a connection to an address outside the container's networks: where its packets end, or why large packets
//! are lost.

use std::{net::IpAddr, sync::Arc};

use netnode_api::why::Step;
use netnode_kernel::next_hop;
use netnode_plan::records::{LinkName, Protocol};
use tokio::task::spawn_blocking;

use super::{cluster::Cluster, firewall, source::Source};
use crate::diagnose::{
    probe::{self, ProbeResult},
    way_out::{self, End, FailedProbe, Obstacle},
};

/// The sizes of a packet that fits every tunnel, and of the largest packet on the internet.
const SMALL_PACKET: u32 = 1200;
const LARGE_PACKET: u32 = 1500;

/// Follows a failed probe. Returns the steps that precede the probe's own step, and advice for that step if they
/// name no cause. `from_host` repeats the probe on the host.
pub(super) async fn explain(
    (cluster, source): (&Cluster, &Source),
    (to, port, protocol): (IpAddr, Option<u16>, Protocol),
    (probed, from_host): (&ProbeResult, impl Future<Output = ProbeResult>),
) -> (Option<Step>, Option<String>) {
    let (host, name) = (cluster.host(cluster.own), &source.name);
    let failed = FailedProbe {
        to,
        port,
        protocol,
        is_refused: *probed == ProbeResult::Refused,
        since: source.since,
    };
    let subject = format!(
        "packets from {name} to {}",
        port.map_or(to.to_string(), |_| failed.traced().to_string())
    );
    let overlays = probe::overlay_addresses(&cluster.catalog, &source.locals);
    let end = way_out::follow(&source.namespace, overlays, failed).await;
    let step = match &end {
        End::Obstacle(Obstacle { cause, what, advice }) => Some(
            Step::fail("path", cause, format!("on {host}, {what}"))
                .with_advice(format!("{advice}.")),
        ),
        End::Firewall(dropper, link) => Some(firewall::blocked_step(
            dropper,
            (&host, link),
            &subject,
            (failed.traced().port(), protocol),
        )),
        End::Container(None) => {
            let step =
                Step::fail("path", "inside-container", format!("{subject} never reach {host}"));
            Some(step.with_advice(format!(
                "Check the firewall inside {name}, such as a VPN's kill switch."
            )))
        }
        End::Delivered | End::Left(_) => {
            Some(Step::ok("firewall", format!("{host} allows {subject}")))
        }
        End::Container(Some(_)) | End::Returned | End::Unknown => None,
    };
    let advice = match end {
        End::Obstacle(_) | End::Firewall(..) | End::Container(None) => return (step, None),
        End::Container(Some(link)) => format!(
            "The cause is unknown. The packets enter the tunnel {link} inside {name}, so check its VPN."
        ),
        End::Delivered => format!(
            "This address belongs to {host}. Check that a process listens on it, and not only on 127.0.0.1."
        ),
        End::Left(link) => describe_beyond(&link, (probed, &from_host.await)),
        End::Returned => format!(
            "The cause is unknown. The replies were last seen arriving at {host}, so check its firewall and the one inside {name}."
        ),
        End::Unknown => format!("The cause is unknown. The packets were last seen in {name}."),
    };
    (step, Some(advice))
}

/// Compares a probe that has passed the host with the same probe from the host itself.
fn describe_beyond(link: &LinkName, results: (&ProbeResult, &ProbeResult)) -> String {
    let more = match results {
        (ProbeResult::Refused, ProbeResult::Refused) => {
            return "The destination or a firewall refuses that port, also for the host itself."
                .into();
        }
        (ProbeResult::Refused, _) => {
            return "The cause is unknown. The host itself is not refused, so check its NAT rules and the container's firewall.".into();
        }
        (_, from_host) if from_host.is_failure() => {
            "can't connect either, so check its gateway and the destination"
        }
        _ => "can connect, so check its NAT rules and the firewalls that the replies pass",
    };
    format!(
        "The cause is unknown. The packets were last seen leaving {link}. The host itself {more}."
    )
}

/// Warns if the destination answers small pings, while large pings vanish without an ICMP error.
pub(super) async fn check_mtu(source: &Source, to: IpAddr) -> Option<Step> {
    let namespace = Arc::clone(&source.namespace);
    let mtu =
        spawn_blocking(move || next_hop(Some(&namespace), to)).await.ok()??.mtu.min(LARGE_PACKET);
    let ping = |size, attempts| probe::ping_with(&source.namespace, to, size, attempts);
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
