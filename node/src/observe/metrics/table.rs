//! The definitions of all metrics. Their help texts appear in every scrape and in `docs/reference/metrics.md`.
//!
//! A metric's name ends in its unit, and a counter's name ends in `_total`. To limit cardinality, label values must
//! come from small fixed sets or be network names, of which a node has few. Never use the names of members, tables or
//! keys as label values.

use netdb::{
    MemberState, RotationStep, StorageState,
    diagnostics::{Tallies, Tally},
};
use netnode_plan::numbers::usage::Level;

use super::{Kind, LabelledValue, Metric, MetricValue, Snapshot, ValueSource};

/// Defines a counter that reads the given field of a [`Snapshot`]'s statistics.
macro_rules! counter {
    ($name:literal $($field:ident).+, $help:literal) => {
        Metric {
            name: $name,
            kind: Kind::Counter,
            labels: &[],
            help: $help,
            read: ValueSource::One(|snapshot| MetricValue::Count(snapshot.stats.$($field).+)),
        }
    };
}

const fn gauge(
    name: &'static str,
    read: fn(&Snapshot) -> MetricValue,
    help: &'static str,
) -> Metric {
    Metric { name, kind: Kind::Gauge, labels: &[], help, read: ValueSource::One(read) }
}

const fn labelled(
    (name, kind): (&'static str, Kind),
    labels: &'static [&'static str],
    read: fn(&Snapshot) -> Vec<LabelledValue>,
    help: &'static str,
) -> Metric {
    Metric { name, kind, labels, help, read: ValueSource::Each(read) }
}

macro_rules! network {
    ($name:literal $field:ident, $help:literal) => {
        Metric {
            name: $name,
            kind: Kind::Gauge,
            labels: &["network"],
            help: $help,
            read: ValueSource::Each(|snapshot| {
                let networks = snapshot.networks.iter();
                networks.map(|info| (vec![info.name.to_string()], info.$field.into())).collect()
            }),
        }
    };
}

/// Every metric, in the order in which it is shown.
pub(super) const METRICS: &[Metric] = &[
    // Metrics about the node itself.
    labelled(
        ("info", Kind::Gauge),
        &["version", "cluster", "node", "name"],
        info,
        "Always 1; the labels identify this host",
    ),
    gauge("uptime_seconds", |s| s.uptime.into(), "Time since netnode started"),
    gauge(
        "generation",
        |s| s.info.node.member.generation.0.into(),
        "Generation number of this host, which increases each time netnode starts",
    ),
    gauge(
        "local_health",
        |s| u64::from(s.info.node.local_health).into(),
        "How overloaded this host appears to its own failure detector, from 0 (healthy) to 8",
    ),
    gauge(
        "clock_offset_seconds",
        |s| MetricValue::Micros(s.info.node.clock_offset),
        "Offset of this host's clock from cluster time; positive if this host is behind",
    ),
    gauge(
        "isolated",
        |s| s.info.node.isolated.into(),
        "1 if the cluster has other hosts and this host can't reach any of them",
    ),
    // Metrics about cluster members.
    labelled(("members", Kind::Gauge), &["state"], members, "Hosts by state, including this host"),
    gauge(
        "members_in_conflict",
        |s| s.members.iter().filter(|member| member.conflict).count().into(),
        "Hosts that have the same name or address as another running host",
    ),
    gauge(
        "slowest_round_trip_seconds",
        max_round_trip,
        "Highest smoothed round-trip time to another host, or 0 before the first measurement",
    ),
    counter!("probes_total" gossip.membership.probes, "Liveness probes sent to other hosts"),
    counter!("probes_failed_total" gossip.membership.probes_failed, "Liveness probes that received no response"),
    counter!("accusations_total" gossip.membership.accusations, "Times that this host was the first to suspect that another host had failed"),
    counter!("refutations_total" gossip.membership.refutations, "Times that this host was suspected of having failed and announced that it was alive"),
    counter!("renewals_total" gossip.membership.renewals, "Times that this host rejoined after the other hosts had declared it down"),
    counter!("membership_differences_total" gossip.membership.differences, "Times that a peer's host list differed from this host's for longer than an update takes to spread"),
    counter!("membership_malformed_total" gossip.membership.malformed, "Malformed membership messages received"),
    counter!("membership_misdirected_total" gossip.membership.misdirected, "Membership messages that were addressed to an earlier instance of this host"),
    counter!("members_refused_total" gossip.membership.members_refused, "Announcements of new hosts dropped because the `max_members` limit was reached"),
    // Metrics about gossip packets.
    counter!("packets_sent_total" gossip.packets_sent, "Packets encrypted and passed to the transport"),
    counter!("packets_sent_bytes_total" gossip.bytes_sent, "Bytes in packets encrypted and passed to the transport"),
    counter!("packets_received_total" gossip.packets_received, "Packets decrypted and accepted"),
    counter!("packets_received_bytes_total" gossip.bytes_received, "Bytes in packets decrypted and accepted"),
    labelled(
        ("packets_dropped_total", Kind::Counter),
        &["reason"],
        drops,
        "Packets received and dropped, by reason",
    ),
    counter!("packets_outdated_total" gossip.outdated, "Packets received with a protocol version that the cluster no longer uses"),
    counter!("packets_excluded_total" gossip.excluded, "Packets received from evicted hosts"),
    counter!("packets_from_down_total" gossip.from_down, "Packets received from hosts that this host considers down; the sender is notified"),
    counter!("frames_ignored_total" gossip.frames_ignored, "Unknown or malformed frames in otherwise valid packets"),
    // Metrics about the gossip links to other nodes.
    counter!("frames_sent_total" gossip.link.frames_sent, "Frames sent that require an acknowledgement, excluding retransmissions"),
    counter!("frames_acknowledged_total" gossip.link.frames_acked, "Frames that were acknowledged"),
    counter!("frames_repeated_total" gossip.link.frames_repeated, "Frames retransmitted"),
    counter!("frames_lost_total" gossip.link.frames_lost, "Frames dropped without being acknowledged"),
    counter!("link_messages_dropped_total" gossip.link.messages_dropped, "Membership messages dropped because the queue for a peer was full"),
    counter!("round_trips_measured_total" gossip.link.rtt_samples, "Round-trip time measurements"),
    counter!("clock_offsets_measured_total" gossip.link.offset_samples, "Clock offset measurements"),
    // Metrics about the replicated tables.
    network!("network_entries" entries, "Rows stored, including the rows of failed hosts"),
    network!("network_bytes" bytes, "Bytes in the keys and values of stored rows"),
    network!("network_tombstones" tombstones, "Tombstones, which are records of deleted rows"),
    network!("network_aside_entries" aside, "Writes deferred because their timestamps are too far in the future"),
    network!("network_peers" peers, "Other running hosts that are attached to the network"),
    network!("network_synced" synced, "1 if this host's tables are in sync with its peers"),
    counter!("entries_fresh_total" node.entries_fresh, "Row updates received that were new to this host"),
    counter!("entries_known_total" node.entries_known, "Row updates received that this host already had"),
    Metric {
        name: "propagation_seconds",
        kind: Kind::Histogram,
        labels: &[],
        help: "Delay from a write on another host to its arrival on this host, in cluster time. The initial \
             synchronisation of a network is excluded",
        read: ValueSource::Times(|snapshot| snapshot.stats.node.arrivals),
    },
    counter!("entries_relayed_total" node.entries_relayed, "Row updates forwarded on behalf of other hosts"),
    counter!("takeovers_total" node.takeovers, "Frames rerouted because a peer did not acknowledge them"),
    counter!("compares_total" node.compares, "Comparisons of a network's tables with a peer that this host started"),
    counter!("compares_different_total" node.differences, "Comparisons that found a difference"),
    counter!("pulled_chunks_served_total" node.chunks_served, "Chunks of rows sent to peers that requested them"),
    counter!("rows_gone_total" node.rows_gone, "Rows removed because a peer reported that they had been deleted"),
    labelled(
        ("table_messages_sent_total", Kind::Counter),
        &["kind"],
        |s| by_kind(&s.stats.node.sent, |tally| tally.messages),
        "Table and key messages sent over UDP or TCP, by kind",
    ),
    labelled(
        ("table_messages_sent_bytes_total", Kind::Counter),
        &["kind"],
        |s| by_kind(&s.stats.node.sent, |tally| tally.bytes),
        "Bytes in table and key messages sent, by kind",
    ),
    labelled(
        ("table_messages_received_total", Kind::Counter),
        &["kind"],
        |s| by_kind(&s.stats.node.received, |tally| tally.messages),
        "Table and key messages received, by kind",
    ),
    labelled(
        ("table_messages_received_bytes_total", Kind::Counter),
        &["kind"],
        |s| by_kind(&s.stats.node.received, |tally| tally.bytes),
        "Bytes in table and key messages received, by kind",
    ),
    counter!("table_messages_unsent_total" node.unsent, "Messages not sent because the peer was unknown or down, or its queue was full"),
    counter!("table_messages_malformed_total" node.malformed, "Messages from other hosts that were malformed or exceeded a limit"),
    counter!("requests_dropped_total" node.requests_dropped, "Requests dropped because they exceeded a limit or came from an unknown host, plus unexpected responses"),
    counter!("unproven_ignored_total" node.unproven_ignored, "Packets with an unknown key that did not trigger a keyring exchange, because recent exchanges had not helped"),
    counter!("rows_refused_total" node.rows_refused, "Rows from other hosts rejected because the network had reached its size limit"),
    counter!("admissions_restored_total" node.admissions_restored, "Admission records restored after another host deleted them"),
    // Metrics about table watches and internal queues.
    gauge("watches", |s| s.stats.watches.into(), "Open watches"),
    gauge(
        "watches_behind",
        |s| s.stats.queues.watches.into(),
        "Watches whose client has unread events",
    ),
    gauge(
        "watch_lag_seconds",
        |s| s.stats.queues.watch_lag.into(),
        "Time for which the slowest watch has had unread events",
    ),
    gauge("calls_waiting", |s| s.stats.queues.calls.into(), "Calls queued for the database task"),
    gauge(
        "callers_waiting_for_disk",
        |s| s.stats.queues.callers.into(),
        "Calls waiting for their change to be saved to disk",
    ),
    gauge(
        "records_waiting_for_disk",
        |s| s.stats.queues.records.into(),
        "Changed records waiting for the next disk transaction",
    ),
    gauge(
        "link_queue_bytes",
        |s| s.stats.queues.link_bytes.into(),
        "Bytes of frames queued for peers or in flight to them",
    ),
    // Metrics about disk storage.
    counter!("commits_total" storage.commits, "Disk commits requested"),
    Metric {
        name: "transaction_seconds",
        kind: Kind::Histogram,
        labels: &[],
        help: "Duration of disk transactions",
        read: ValueSource::Times(|snapshot| snapshot.stats.storage.times),
    },
    counter!("transactions_failed_total" storage.failures, "Failed disk transactions; each is retried"),
    gauge(
        "disk_failing",
        |s| matches!(s.info.storage, StorageState::Failing { .. }).into(),
        "1 if changes currently can't be saved to disk",
    ),
    // Metrics about the cluster's encryption keys.
    gauge("keys", |s| s.keys.keys.len().into(), "Cluster keys in this host's keyring"),
    gauge(
        "key_epoch",
        |s| s.keys.keys.iter().find(|key| key.primary).map_or(0, |key| key.epoch).into(),
        "Epoch of the key that this host encrypts with, which increases with each rotation",
    ),
    labelled(
        ("key_rotation", Kind::Gauge),
        &["step"],
        rotation,
        "1 for the current step of a key rotation; the step is `idle` if no rotation is in progress",
    ),
    gauge(
        "key_rotation_waiting_nodes",
        |s| pending_node_count(&s.keys.rotation).into(),
        "Running hosts that have not yet completed the current step of a key rotation",
    ),
    // Metrics about the transport sockets.
    counter!("socket_packets_sent_total" transport.packets_sent, "Packets sent on the UDP socket"),
    counter!("socket_packets_sent_bytes_total" transport.packet_bytes_sent, "Bytes sent on the UDP socket"),
    counter!("socket_packets_received_total" transport.packets_received, "Packets received on the UDP socket, including unauthenticated packets"),
    counter!("socket_packets_received_bytes_total" transport.packet_bytes_received, "Bytes received on the UDP socket"),
    counter!("socket_packets_not_taken_total" transport.packets_not_taken, "Received packets dropped because netnode could not process them fast enough"),
    counter!("socket_packets_not_sent_total" transport.packets_not_sent, "Outgoing packets dropped because the socket buffer was full"),
    counter!("socket_packets_oversized_total" transport.packets_oversized, "Packets dropped because they exceeded the maximum datagram size"),
    counter!("socket_errors_total" transport.packet_errors, "Send and receive errors on the UDP socket"),
    counter!("connections_turned_away_total" transport.connections_turned_away, "Connections closed before the handshake because the connection limit was reached"),
    counter!("handshakes_refused_total" transport.handshakes_refused, "Incoming handshakes that failed because of a wrong key, a timeout, or a peer that is not in the cluster"),
    counter!("streams_accepted_total" transport.streams_accepted, "Streams that peers opened"),
    counter!("streams_opened_total" transport.streams_opened, "Streams that this host opened"),
    counter!("streams_not_opened_total" transport.streams_not_opened, "Failed attempts to open a stream"),
    counter!("streams_cut_total" transport.streams_cut, "Streams closed because the peer was too slow, timed out, or violated the protocol"),
    counter!("stream_messages_received_total" transport.messages_received, "Complete messages received on streams"),
    counter!("stream_messages_received_bytes_total" transport.message_bytes_received, "Bytes in messages received on streams"),
    counter!("stream_messages_sent_total" transport.messages_sent, "Messages that this host started to send on streams"),
    counter!("stream_messages_sent_bytes_total" transport.message_bytes_sent, "Bytes in messages sent on streams"),
    counter!("stream_messages_delivered_total" transport.messages_delivered, "Stream messages that the peer acknowledged"),
    counter!("joins_answered_total" transport.joins_answered, "Join requests answered"),
    counter!("joins_refused_total" transport.joins_refused, "Join requests refused"),
    // Metrics about DNS and the data plane.
    labelled(
        ("dns_events_total", Kind::Counter),
        &["event"],
        |s| by_label(s.plane.dns.named()),
        "DNS queries from this host's containers and to upstream resolvers, by outcome",
    ),
    labelled(
        ("path_faults", Kind::Gauge),
        &["cause"],
        |s| by_label(s.plane.path_faults.map(|(cause, count)| (cause.name(), count))),
        "Hosts to or from which container traffic is being lost; run `netdbctl doctor` for the cause",
    ),
    labelled(
        ("endpoints", Kind::Gauge),
        &["state"],
        |s| by_label(s.plane.endpoints),
        "Endpoints on this host by state; run `netdbctl endpoint ls` for details",
    ),
    gauge(
        "services_unserved",
        |s| s.plane.unserved.into(),
        "Services on this host's networks that have no ready backend; run `netdbctl service ls` to list them",
    ),
    labelled(
        ("address_ranges", Kind::Gauge),
        &["kind", "fill"],
        ranges,
        "Subnets, subnet pools and the VNI pool by usage, as seen by this host: `filling` from 75 %, `scarce` from 90 %",
    ),
];

fn ranges(snapshot: &Snapshot) -> Vec<LabelledValue> {
    let name = |level| match level {
        Level::Enough => "enough",
        Level::Filling => "filling",
        Level::Scarce => "scarce",
    };
    let all = snapshot.plane.ranges.iter();
    all.map(|(kind, level, count)| (vec![(*kind).into(), name(*level).into()], (*count).into()))
        .collect()
}

fn info(snapshot: &Snapshot) -> Vec<LabelledValue> {
    let node = &snapshot.info.node;
    let (cluster, id) = (node.cluster.to_string(), node.member.id.to_string());
    let version = env!("CARGO_PKG_VERSION").to_owned();
    vec![(vec![version, cluster, id, node.name.to_string()], MetricValue::Count(1))]
}

/// Counts members by state. Every state is included, so that its gauge returns to 0 when empty.
fn members(snapshot: &Snapshot) -> Vec<LabelledValue> {
    let states = [
        ("alive", MemberState::Alive),
        ("suspect", MemberState::Suspect),
        ("restarting", MemberState::Restarting),
        ("failed", MemberState::Failed),
        ("left", MemberState::Left),
    ];
    let count = |state| snapshot.members.iter().filter(|info| info.state == state).count();
    by_label(states.map(|(name, state)| (name, count(state))))
}

/// Returns the values of a metric that has one label.
fn by_label<'a, V: Into<MetricValue>>(
    values: impl IntoIterator<Item = (&'a str, V)>,
) -> Vec<LabelledValue> {
    values.into_iter().map(|(label, value)| (vec![label.to_owned()], value.into())).collect()
}

fn max_round_trip(snapshot: &Snapshot) -> MetricValue {
    let measured = snapshot.members.iter().filter_map(|member| member.rtt);
    measured.max().unwrap_or_default().into()
}

fn drops(snapshot: &Snapshot) -> Vec<LabelledValue> {
    by_label(snapshot.stats.gossip.drops.iter().map(|(reason, count)| (reason.name(), count)))
}

fn by_kind(tallies: &Tallies, of: impl Fn(Tally) -> u64) -> Vec<LabelledValue> {
    by_label(tallies.iter().map(|(kind, tally)| (kind.name(), of(tally))))
}

fn rotation(snapshot: &Snapshot) -> Vec<LabelledValue> {
    let now = match snapshot.keys.rotation {
        RotationStep::Idle => "idle",
        RotationStep::Installing { .. } => "installing",
        RotationStep::Using { .. } => "using",
        RotationStep::Removing { .. } => "removing",
    };
    by_label(["idle", "installing", "using", "removing"].map(|step| (step, step == now)))
}

fn pending_node_count(rotation: &RotationStep) -> usize {
    match rotation {
        RotationStep::Idle => 0,
        RotationStep::Installing { waiting_for, .. }
        | RotationStep::Using { waiting_for, .. }
        | RotationStep::Removing { waiting_for, .. } => waiting_for.len(),
    }
}
