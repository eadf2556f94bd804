//! Replicas that all start with the same secret and peer list.

use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    net::{SocketAddr, TcpListener},
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use netdb::{
    AuthorityError, Config, Farewell, HealthProblem, Lifetime, MemberState, NetDb, PeerError,
    ReplicaError, Table,
};

use crate::{
    cluster::{Cluster, config, name, soon, until, until_value},
    memory::in_memory,
};

pub(crate) const SECRET: &str = "0123456789abcdef0123456789abcdef";

/// Addresses that no other test uses. The ports are below the system's ephemeral port range.
pub(crate) fn addresses<const N: usize>() -> [SocketAddr; N] {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(12_000);
    let ip = in_memory(0).listen.ip();
    std::array::from_fn(|_| SocketAddr::new(ip, NEXT_PORT.fetch_add(1, Ordering::Relaxed)))
}

async fn open(config: Config, listen: SocketAddr, peers: &[SocketAddr]) -> NetDb {
    let peers: Vec<String> = peers.iter().map(ToString::to_string).collect();
    // Open the replica in a spawned task, which also checks at compile time that the future is `Send`.
    let opened = tokio::spawn(async move {
        NetDb::open_replica(Config { listen, ..config }, SECRET, &peers).await
    });
    soon("the start", opened).await.unwrap().unwrap()
}

async fn table(db: &NetDb) -> Table {
    db.ensure_attached("shop").await.unwrap().table("t", Lifetime::Cluster).unwrap()
}

/// Waits until every node sees exactly these nodes alive, and has received a newly written row from each of them.
pub(crate) async fn assert_one_cluster(nodes: &[&NetDb]) {
    let ids: BTreeSet<_> = nodes.iter().map(|db| db.id()).collect();
    let value = nodes[0].cluster_time().await.unwrap().0.to_string();
    for db in nodes {
        table(db).await.upsert(db.id().to_string(), value.as_str()).await.unwrap();
    }
    for db in nodes {
        until("one member list", async || {
            let members = db.members().await.unwrap();
            let alive = members.iter().filter(|m| m.state == MemberState::Alive && !m.conflict);
            alive.map(|m| m.member.id).collect::<BTreeSet<_>>() == ids
        })
        .await;
        for id in &ids {
            until_value(&table(db).await, &id.to_string(), Some(&value)).await;
        }
    }
}

async fn until_left(db: &NetDb, count: usize) {
    until("former members", async || {
        db.members().await.unwrap().iter().filter(|m| m.state == MemberState::Left).count() == count
    })
    .await;
}

async fn rotate_key(db: &NetDb) {
    db.rotate_keys().await.unwrap();
    until("a new key", async || {
        db.keys().await.unwrap().keys.iter().any(|k| k.primary && k.epoch > 1)
    })
    .await;
}

#[tokio::test]
async fn replicas_that_start_together_form_one_cluster() {
    let (dir, peers) = (tempfile::tempdir().unwrap(), addresses::<5>());
    let config = |i| if i < 2 { config(dir.path(), i) } else { in_memory(i) };
    let nodes = join_all((0..5).map(|i| open(config(i), peers[i], &peers))).await;
    assert_one_cluster(&nodes.iter().collect::<Vec<_>>()).await;
    // The expected cluster ID was computed independently of this code. If its derivation from the secret changed, an
    // upgrade would split existing clusters.
    assert_eq!(nodes[0].cluster().to_string(), "6e6461315236a91f46c9f487596ec604");
}

#[tokio::test]
async fn replica_groups_with_different_cluster_keys_merge_once_one_replica_reaches_both() {
    let [a, b, c, d, bridge] = addresses();
    let mut nodes = Vec::new();
    for (i, (listen, peer)) in [(a, a), (b, a), (c, c), (d, c)].into_iter().enumerate() {
        nodes.push(open(in_memory(i), listen, &[peer]).await);
    }
    table(&nodes[1]).await.upsert("left", "1").await.unwrap();
    table(&nodes[3]).await.upsert("right", "2").await.unwrap();
    rotate_key(&nodes[0]).await;
    nodes.push(open(in_memory(4), bridge, &[a, c]).await);
    assert_one_cluster(&nodes.iter().collect::<Vec<_>>()).await;
    until_value(&table(&nodes[3]).await, "left", Some("1")).await;
    until_value(&table(&nodes[1]).await, "right", Some("2")).await;
}

#[tokio::test]
async fn two_replicas_that_never_ran_together_keep_the_rows_of_both() {
    let (dir, peers) = (tempfile::tempdir().unwrap(), addresses::<2>());
    let start = |i| open(config(dir.path(), i), peers[i], &peers);
    let first = start(0).await;
    first.start_alone().await.unwrap();
    table(&first).await.upsert("first", "1").await.unwrap();
    table(&first).await.upsert("both", "earlier").await.unwrap();
    first.stop(Farewell::ShuttingDown).await.unwrap();
    let second = start(1).await;
    second.start_alone().await.unwrap();
    table(&second).await.upsert("both", "later").await.unwrap();
    until("a report", async || second.unreached_peers().await.unwrap().len() == 1).await;

    let again = start(0).await;
    assert_eq!(again.id(), first.id());
    until_value(&table(&second).await, "first", Some("1")).await;
    until_value(&table(&again).await, "both", Some("later")).await;
    until("no report", async || second.unreached_peers().await.unwrap().is_empty()).await;
}

#[tokio::test]
async fn replicas_reconnect_after_all_addresses_and_the_cluster_key_have_changed() {
    let (dir, old, new) = (tempfile::tempdir().unwrap(), addresses::<2>(), addresses::<2>());
    let config = |i| config(dir.path(), i);
    let (a, b) = (open(config(0), old[0], &old).await, open(config(1), old[1], &old).await);
    assert_one_cluster(&[&a, &b]).await;
    b.stop(Farewell::ShuttingDown).await.unwrap();
    rotate_key(&a).await;
    a.stop(Farewell::ShuttingDown).await.unwrap();
    let (a, b) =
        (open(config(0), new[0], &new[1..]).await, open(config(1), new[1], &new[1..]).await);
    assert_one_cluster(&[&a, &b]).await;
}

#[tokio::test]
async fn the_only_seed_replica_rejoins_and_refetches_the_rows_after_losing_its_state() {
    let (dir, [seed, other]) = (tempfile::tempdir().unwrap(), addresses());
    let a = open(config(dir.path(), 0), seed, &[seed]).await;
    let b = open(config(dir.path(), 1), other, &[seed]).await;
    assert_one_cluster(&[&a, &b]).await;
    table(&b).await.upsert("k", "1").await.unwrap();
    a.stop(Farewell::Restarting).await.unwrap();
    fs::remove_dir_all(config(dir.path(), 0).state_dir).unwrap();
    let a = open(config(dir.path(), 0), seed, &[seed]).await;
    assert_one_cluster(&[&a, &b]).await;
    until_value(&table(&a).await, "k", Some("1")).await;
}

#[tokio::test]
async fn in_memory_replicas_rejoin_with_the_shared_secret_after_the_token_is_rotated() {
    let peers = addresses::<2>();
    let start = |i| open(in_memory(i), peers[i], &peers);
    let mut nodes = [start(0).await, start(1).await];
    table(&nodes[0]).await.upsert("k", "1").await.unwrap();
    nodes[0].rotate_token(Some(Duration::ZERO)).await.unwrap();
    for i in [0, 1] {
        assert_one_cluster(&nodes.each_ref()).await;
        until_value(&table(&nodes[1 - i]).await, "k", Some("1")).await;
        nodes[i].stop(Farewell::ShuttingDown).await.unwrap();
        nodes[i] = start(i).await;
    }
    until_value(&table(&nodes[1]).await, "k", Some("1")).await;
    until("both old IDs have left", async || nodes[1].former_members().await.unwrap().len() == 2)
        .await;
    let evicted = nodes[0].evict([nodes[1].id()].into(), true).await;
    assert!(matches!(evicted, Err(AuthorityError::NotHere)));
}

#[tokio::test]
async fn an_in_memory_replica_delivers_its_last_write_to_a_peer_before_stopping() {
    let peers = addresses::<2>();
    let stable = open(in_memory(0), peers[0], &peers).await;
    stable.start_alone().await.unwrap();
    let rows = table(&stable).await;
    let brief = open(in_memory(1), peers[1], &peers).await;
    table(&brief).await.upsert("k", "1").await.unwrap();
    brief.stop(Farewell::ShuttingDown).await.unwrap();
    until_value(&rows, "k", Some("1")).await;
}

#[tokio::test]
async fn an_in_memory_replica_whose_port_is_in_use_fails_without_joining() {
    let [listen] = addresses();
    let running = open(in_memory(0), listen, &[]).await;
    let config = Config { listen, ..in_memory(1) };
    let error = NetDb::open_replica(config, SECRET, &[listen.to_string()]).await.unwrap_err();
    assert!(error.to_string().contains("already in use"), "{error}");
    assert_eq!(running.admitted().await.unwrap().len(), 1);
}

#[tokio::test]
async fn an_in_memory_replica_that_keeps_crashing_leaves_no_failed_members_or_conflicts() {
    let peers = addresses::<2>();
    let stable = open(in_memory(0), peers[0], &peers).await;
    for _ in 0..3 {
        let crashing = open(in_memory(1), peers[1], &peers).await;
        until("the new member", async || stable.name_of(crashing.id()).await.unwrap().is_some())
            .await;
        drop(crashing);
        until("a free port", async || {
            TcpListener::bind(peers[1]).is_ok() && std::net::UdpSocket::bind(peers[1]).is_ok()
        })
        .await;
    }
    let last = open(in_memory(1), peers[1], &peers).await;
    assert_one_cluster(&[&stable, &last]).await;
    until_left(&stable, 3).await;
}

#[tokio::test]
async fn a_replica_resolves_peer_names_and_starts_despite_silent_or_unresolvable_peers() {
    let local = |text| Config::local(Config::IN_MEMORY, name(text));
    let silent = TcpListener::bind(in_memory(0).listen).unwrap();
    // `no..invalid` fails to resolve without any DNS query, because the resolver rejects its empty label.
    let mut peers = vec![silent.local_addr().unwrap().to_string(), "no..invalid".to_owned()];
    let a = soon("a start alone", NetDb::open_replica(local("a"), SECRET, &peers)).await.unwrap();
    a.start_alone().await.unwrap();
    peers.push(format!(" localhost:{}", a.local_addr().port()));
    let b = NetDb::open_replica(local("b"), &format!("{SECRET}\n"), &peers).await.unwrap();
    assert_one_cluster(&[&a, &b]).await;
    until("a report", async || b.unreached_peers().await.unwrap().contains_key("no..invalid"))
        .await;
}

#[tokio::test]
async fn open_replica_reports_invalid_arguments() {
    let dir = tempfile::tempdir().unwrap();
    let open = async |secret, peers: &[&str]| {
        NetDb::open_replica(config(dir.path(), 0), secret, peers).await
    };
    assert!(matches!(open(&SECRET[1..], &[]).await, Err(ReplicaError::ShortSecret)));
    assert!(matches!(open(SECRET, &["127.0.0.1"; 65]).await, Err(ReplicaError::TooManyPeers)));
    for peer in ["a,b", "a b", "http://a", "a:", ":1", "a:0", "a:65536", "[::1", "[::1]:0"] {
        assert!(matches!(open(SECRET, &[peer]).await, Err(ReplicaError::InvalidPeer(_))), "{peer}");
    }
    let (db, other) = (open(SECRET, &[""]).await.unwrap(), "fedcba9876543210fedcba9876543210");
    assert!(open(SECRET, &[]).await.unwrap_err().to_string().contains("is in use"));
    let peers = [db.local_addr().to_string()];
    let stranger = NetDb::open_replica(in_memory(1), other, &peers).await.unwrap();
    until("a report", async || {
        stranger.unreached_peers().await.unwrap().values().any(|why| why.contains("same secret"))
    })
    .await;
    assert_eq!(db.admitted().await.unwrap().len(), 1);
    db.stop(Farewell::ShuttingDown).await.unwrap();
    assert!(matches!(open(other, &[]).await, Err(ReplicaError::OtherCluster(_))));
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[tokio::test]
async fn a_replica_keeps_its_id_and_private_files_when_the_modes_on_its_volume_change() {
    for (initial, subdirectory) in [(0o755, "netdb"), (0o700, "")] {
        let (volume, [listen]) = (tempfile::tempdir().unwrap(), addresses());
        let state = volume.path().join(subdirectory);
        let files = ["identity", "netdb.redb"].map(|file| state.join(file));
        let run = async || {
            let db = open(Config::local(volume.path(), name("a")), listen, &[]).await;
            db.stop(Farewell::Restarting).await.unwrap();
            assert_eq!([mode(&state), mode(&files[0]), mode(&files[1])], [0o700, 0o600, 0o600]);
            db.id()
        };
        set_mode(volume.path(), initial);
        let id = run().await;
        assert_eq!(mode(volume.path()), initial);
        // Kubernetes sets these modes for `fsGroup`.
        set_mode(&state, 0o2770);
        for file in &files {
            set_mode(file, 0o660);
        }
        assert_eq!(run().await, id);
        set_mode(volume.path(), 0o700);
        assert_eq!(run().await, id);
    }
}

#[tokio::test]
async fn a_replica_does_not_change_the_mode_of_a_link_target_or_a_regular_file() {
    let (volume, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let file = target.path().join("file");
    fs::write(&file, "").unwrap();
    symlink(target.path(), volume.path().join("netdb")).unwrap();
    set_mode(volume.path(), 0o755);
    for (state_dir, kept) in [(volume.path(), target.path()), (&file, &file)] {
        set_mode(kept, 0o755);
        NetDb::open_replica(Config::local(state_dir, name("a")), SECRET, &[""]).await.unwrap_err();
        assert_eq!(mode(kept), 0o755);
    }
}

#[tokio::test]
async fn a_replica_does_not_report_a_peer_address_that_leads_back_to_itself() {
    let [listen, mapped] = addresses();
    let db = open(in_memory(0), listen, &[mapped]).await;
    until("a report", async || db.unreached_peers().await.unwrap().len() == 1).await;
    forward_tcp(mapped, listen).await;
    until("no report", async || db.unreached_peers().await.unwrap().is_empty()).await;
}

/// Imitates a port mapping without UDP, until the test ends.
async fn forward_tcp(from: SocketAddr, to: SocketAddr) {
    let listener = tokio::net::TcpListener::bind(from).await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut server = tokio::net::TcpStream::connect(to).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
}

#[tokio::test]
async fn a_replica_that_reached_no_peer_is_alone_until_it_holds_the_rows_of_a_peer() {
    for waits in [true, false] {
        let [first, second, mapped] = addresses();
        let old = open(in_memory(0), first, &[]).await;
        table(&old).await.upsert("limit", "chosen").await.unwrap();
        assert_eq!(old.health().await.unwrap(), []);
        let new = open(in_memory(1), second, &[mapped]).await;
        let shop = new.attach_unsynced("shop").await.unwrap();
        soon("the sync", shop.wait_synced()).await.unwrap();
        assert!(new.networks().await.unwrap().iter().all(|info| info.alone));
        let unreached = HealthProblem::Peer(mapped.to_string(), PeerError::NotRunning(mapped));
        until_health(&new, &[HealthProblem::Alone, unreached]).await;

        forward_tcp(mapped, first).await;
        let has_peer = async || !shop.info().await.unwrap().unwrap().alone;
        if waits {
            soon("a peer", new.wait_for_peers(1)).await.unwrap();
            assert!(has_peer().await);
        }
        until("a peer", has_peer).await;
        table(&new).await.create("limit", "default").await.unwrap_err();
        until_health(&new, &[]).await;
    }
}

async fn until_health(db: &NetDb, expected: &[HealthProblem]) {
    until("the expected health", async || db.health().await.unwrap() == expected).await;
}

#[tokio::test]
async fn health_reports_a_peer_that_answers_only_tcp_until_udp_works() {
    let (listen, mapped) = (addresses::<2>(), addresses::<2>());
    let mut nodes = Vec::new();
    for i in 0..2 {
        forward_tcp(mapped[i], listen[i]).await;
        let config = Config { advertise: Some(mapped[i]), ..in_memory(i) };
        nodes.push(open(config, listen[i], &mapped).await);
    }
    for (db, addr) in [(&nodes[0], mapped[1]), (&nodes[1], mapped[0])] {
        let cause = PeerError::NoUdp { addr, advertised: addr };
        let problem = HealthProblem::Peer(addr.to_string(), cause);
        until("a report", async || db.health().await.unwrap().contains(&problem)).await;
    }
    for db in &nodes {
        db.advertise(db.local_addr()).await.unwrap();
    }
    until_health(&nodes[0], &[]).await;
}

#[tokio::test]
async fn a_node_that_is_not_a_replica_waits_for_peers_during_writes_and_reports_their_loss() {
    let mut cluster = Cluster::start(1).await;
    let db = cluster.nodes[0].clone();
    soon("no peers", db.wait_for_peers(0)).await.unwrap();
    until_health(&db, &[]).await;
    assert!(db.networks().await.unwrap().iter().all(|info| !info.alone));
    cluster.add().await;
    let (peer, _attached) = (&cluster.nodes[1], table(&db).await);
    let rows = table(peer).await;
    let writes = async {
        for count in 0..u64::MAX {
            rows.upsert("count", count.to_string()).await.unwrap();
        }
    };
    tokio::select! {
        waited = soon("a peer", db.wait_for_peers(1)) => waited.unwrap(),
        _ = db.wait_for_peers(2) => panic!("there is only one peer"),
        () = writes => {}
    }
    peer.stop(Farewell::ShuttingDown).await.unwrap();
    until_health(&db, &[HealthProblem::Alone, HealthProblem::MemberDown(peer.name().clone())])
        .await;
    db.stop(Farewell::ShuttingDown).await.unwrap();
    db.wait_for_peers(1).await.unwrap_err();
}

#[tokio::test]
async fn health_reports_two_replicas_with_the_same_name() {
    let peers = addresses::<2>();
    for db in &join_all(peers.map(|listen| open(in_memory(0), listen, &peers))).await {
        until_health(db, &[HealthProblem::Conflict]).await;
    }
}

#[tokio::test]
async fn a_replica_explains_why_it_cannot_use_a_volume() {
    let volume = tempfile::tempdir().unwrap();
    let open = || NetDb::open_replica(Config::local(volume.path(), name("a")), SECRET, &[""]);
    set_mode(volume.path(), 0o555);
    // Root can write to any directory, and only root can change an owner.
    if nix::unistd::geteuid().is_root() {
        open().await.unwrap().stop(Farewell::Restarting).await.unwrap();
        std::os::unix::fs::chown(volume.path().join("netdb"), Some(1000), None).unwrap();
        assert!(matches!(open().await, Err(ReplicaError::OtherOwner { owner: 1000, .. })));
    } else {
        assert!(matches!(open().await, Err(ReplicaError::NotWritable { .. })));
    }
}
