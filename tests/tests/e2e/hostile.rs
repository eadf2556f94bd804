//! Floods a running node with random, truncated, altered and replayed packets, and with packets of another cluster. The
//! node must drop and count them, and keep working.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, UdpSocket},
};

use netdb_tests::{
    address::Addresses, agreement::wait_agreed_on, cluster::Cluster, effort::few_or_many,
    rows::Table, wait::until,
};

use crate::{SHORT_KEY_LIFE, recorder::Recorder};

/// The number of flood packets in a short and in a long run: about a second or a minute of continuous sending.
const FLOOD: [usize; 2] = [40_000, 4_000_000];
/// The number of real packets to record before the flood, as material for tampering and replay.
const RECORDED: usize = 20;
/// The number of rows that are written during the flood.
const ROWS: usize = 40;
/// The maximum number of lines that a node may log during the flood, in a short and in a long run. Allows one line per
/// second for each drop reason, with a generous margin for time.
const MAX_LOG_LINES: [usize; 2] = [600, 3_000];

/// The counter of oversized packets. The transport drops these packets before the checks that catch the other
/// forgeries.
const OVERSIZED: &str = "transport_packets_oversized";

/// Turns a recorded packet into a forgery. `FORGERIES` pairs each with the counter that it increments.
type Forge = fn(&[u8], &mut Noise) -> Vec<u8>;
const FORGERIES: &[(&str, Forge)] = &[
    ("packets_dropped_replayed", |packet, _| packet.to_vec()),
    ("packets_dropped_truncated", |packet, noise| packet[..noise.below(60)].to_vec()),
    ("packets_dropped_not_opened", |packet, noise| {
        with(packet, 40 + noise.below(packet.len() - 40), noise)
    }),
    ("packets_dropped_unknown_key", |packet, noise| with(packet, 6 + noise.below(8), noise)),
    ("packets_dropped_other_cluster", |packet, noise| with(packet, 2 + noise.below(4), noise)),
    ("packets_dropped_future_version", |packet, noise| {
        [&[2 + noise.byte() % 250], &packet[1..]].concat()
    }),
    ("packets_dropped_malformed", |packet, noise| {
        [&packet[..1], &[2 + noise.byte() % 250], &packet[2..]].concat()
    }),
    (OVERSIZED, |packet, noise| packet.repeat(9_001 / packet.len() + 1 + noise.below(3))),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_flooded_node_keeps_replicating_and_serving_requests() {
    let mut cluster = Cluster::start(1, SHORT_KEY_LIFE).await.unwrap();
    // All traffic to the second node passes through a recording proxy.
    let way = Addresses::apart().free().unwrap();
    let mut second = cluster.prepare().unwrap();
    let recorder = Recorder::start(way, second.address()).await.unwrap();
    second.add_flags(&["--advertise", &way.to_string()]);
    second.join(cluster.token(), &[cluster.nodes[0].address()]).await.unwrap();
    second.start().await.unwrap();
    cluster.nodes.push(second);
    cluster.wait_whole().await.unwrap();
    cluster.attach("web", &[0, 1]).await.unwrap();
    let table = Table::owner("web", "t");
    until("enough packets were recorded", async || {
        table.put(cluster.nodes[0].client(), "k", "again").await?;
        let packets = recorder.packets().len();
        anyhow::ensure!(packets >= RECORDED, "{packets}");
        Ok(())
    })
    .await
    .unwrap();

    let (target, packets) = (cluster.nodes[1].address(), recorder.packets());
    let flood = tokio::task::spawn_blocking(move || flood(target, &packets));
    let mut expected = BTreeMap::from([("k".to_owned(), "again".to_owned())]);
    for row in 0..ROWS {
        let (key, value) = (format!("row {row}"), "during the flood".to_owned());
        table.put(cluster.nodes[0].client(), &key, &value).await.unwrap();
        expected.insert(key, value);
        cluster.nodes[1].client().status().await.unwrap();
    }
    flood.await.unwrap();
    table.wait_for(cluster.nodes[1].client(), &expected).await.unwrap();
    wait_agreed_on(&[&cluster.nodes[0], &cluster.nodes[1]], "web", ROWS + 1).await.unwrap();
    cluster.wait_whole().await.unwrap();
    for (counter, _) in FORGERIES {
        let dropped = cluster.nodes[1].counter(counter).await.unwrap();
        assert!(dropped > 0, "{counter} counted none");
    }
    let status = cluster.nodes[1].client().status().await.unwrap();
    assert_eq!(status.warnings, Vec::<String>::new());
    let lines = cluster.nodes[1].log().lines().count();
    let [few, many] = MAX_LOG_LINES;
    assert!(lines < few_or_many(few, many), "{lines} lines were logged");
}

/// Sends as fast as one sender can: every forgery of every recorded packet, and noise.
fn flood(target: SocketAddr, packets: &[Vec<u8>]) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut noise = Noise(0x5eed);
    let [few, many] = FLOOD;
    for sent in 0..few_or_many(few, many) {
        let packet = &packets[sent % packets.len()];
        let forged = match FORGERIES.get(sent / packets.len() % (FORGERIES.len() + 1)) {
            Some((_, forge)) => forge(packet, &mut noise),
            None => (0..noise.below(2_000)).map(|_| noise.byte()).collect(),
        };
        // The send buffer may be temporarily full.
        let _ = socket.send_to(&forged, target);
    }
}

/// Returns a copy of the packet with the byte at `place` changed.
fn with(packet: &[u8], place: usize, noise: &mut Noise) -> Vec<u8> {
    let mut packet = packet.to_vec();
    packet[place] ^= 1 + noise.byte() % 255;
    packet
}

/// A xorshift generator of pseudo-random bytes that are the same in every run.
struct Noise(u64);

impl Noise {
    fn byte(&mut self) -> u8 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.to_be_bytes()[0]
    }

    fn below(&mut self, limit: usize) -> usize {
        usize::from(u16::from_be_bytes([self.byte(), self.byte()])) % limit
    }
}
