//! Replicated tables inside your program, without a server.
//!
// The README's example needs the `json` feature, so without that feature the README is left out of doctests.
#![cfg_attr(any(feature = "json", not(doctest)), doc = include_str!("../README.md"))]
//!
//! # The main types
//!
//! | Type | Created by | Use it to |
//! | --- | --- | --- |
//! | [`NetDb`] | [`NetDb::open_replica`] | start and stop a node, `wait_for_peers`, and check its `health` |
//! | [`Network`] | [`NetDb::attach`] | choose which tables the node replicates |
//! | [`Table`] | [`Network::table`] | read and write rows as bytes |
//! | [`Watch`] | [`Table::watch`] | receive changes as a stream |
#![cfg_attr(
    feature = "json",
    doc = " | [`TypedTable`] | [`Table::typed`] | read and write serde values |
 | [`Mirror`] | [`TypedTable::mirror`] | read without `await`, and assign shards |"
)]
//!
//! # Starting a node
//!
//! | Call | Use it for |
//! | --- | --- |
//! | [`NetDb::open_replica`] | identical replicas that share a secret and start in any order |
//! | [`NetDb::open_or_init`] | the first node of a cluster that has join tokens and can evict members |
//! | [`NetDb::open_or_join`] | its other nodes, with the [token](NetDb::token) and the address of any member |
//!
//! Each error message explains what went wrong and what to do. A `main` that returns `Box<dyn Error>` prints
//! the name of the variant instead.
//!
//! # Choosing a table lifetime
//!
//! | | [`Lifetime::Owner`] | [`Lifetime::Cluster`] |
//! | --- | --- | --- |
//! | use for | state of a running node: endpoints, presence, load | persistent data: definitions, configuration |
//! | a key holds | one row per owner | one row |
//! | written by | its owner only | any attached node; the write with the later timestamp wins |
//! | a row disappears | when its owner fails, leaves or detaches, or when it [expires](Table::with_ttl) | when any node deletes it |
//! | acknowledged | immediately; it is in memory only | once it is on this node's disk |
//! | after a restart | its owner writes it again, then calls [`Network::mark_complete`] | the row is still there |
//!
//! Tables with the same name and different lifetimes are distinct. Every [`EventKind::Deleted`] says why the
//! row left the view. Rows of failed nodes are hidden; a [`Filter`] can include them. They reappear if the node was only
//! cut off. If it starts again instead, each row stays hidden until the node writes it again.
//! Only `Owner` rows can expire, and watchers can't distinguish an expiry from a deletion.
//!
//! # Guarantees
//!
//! - When a write returns, it is in the writer's own view and on its way to the others. An acknowledged
//!   [`Lifetime::Cluster`] write survives `kill -9` and power loss, unless the node runs [in memory](Config::IN_MEMORY).
//! - [`Table::create`] and [`Table::compare_and_set`] see the rows that [`Table::get`] returns, which are those of the local
//!   view. If two nodes write the same key before either row has reached the other node, both succeed, and
//!   [`Table::get_one`] ends up with the same row on all nodes. That window is the time that a row takes to spread: at
//!   most 7 ms in 1,000 simulated clusters of three nodes with delays of 1 to 5 ms, and longer after a lost packet.
//!   A row that was written just before a node attached reached that node at most 8 ms after `attach` had returned,
//!   and the first row of a burst of 100 at most 0.22 s after it. Such a row can take until the next comparison, about
//!   3 s, if the network has more than six nodes, so that other nodes forward the row.
//! - The deletion of a `Cluster` row wins over every earlier write, even one that a member made while it was cut off.
//!   Such a write brings the row back only if its member was declared lost before it returned, if only nodes of release
//!   0.4 or earlier have the deletion, or if a limit is reached. A node keeps a deletion for absent members for 90
//!   days, and keeps 20,000 such deletions per network, or `max_tombstones` if that is less. [`NetDb::health`] reports
//!   when one of these limits is reached. For a member that was declared dead (after three days by default), a node
//!   keeps half as many deletions, and reports nothing.
//! - A [`Watch`] reports each row's changes in order and never twice. A slow watcher never blocks the node:
//!   it gets the latest state instead of every step. A write of the same value causes no event.
//! - There is no order between rows, even from one writer: a small row can overtake a large row that was written
//!   earlier. Put values that must change together into one row.
//! - [`NetDb::attach`] returns when this node has caught up with a peer, or has no running peers. It also returns while
//!   the peers keep writing.
//! - Nothing blocks: handles are cheap to clone, talk to one task over bounded channels, and hold no
//!   lock. If the disk is full or fails, writes that need it return an error, everything else goes on,
//!   and [`NetDb::info`] shows the problem until the node has recovered.
//!
//! # The state directory
//!
//! Each node has its own directory, readable by its owner only (mode 0700; files 0600): `identity` (its
//! secret keys), `netdb.redb` (keyring, members, attachments, `Cluster` rows) and `lock`. An unreadable file
//! is never deleted: the error names the file and explains how to recover. Restoring an older copy of the
//! whole directory is safe; using one copy on two machines at the same time is unsafe.
//!
//! # Performance
//!
//! The node runs on your tokio runtime. If you block all its workers for several seconds, peers treat the node as
//! failed, and hide its `Owner` rows until it responds again. Use `spawn_blocking` for long computations.
//!
//! On x86-64, small packets are encrypted four times faster with this setting in your `.cargo/config.toml`:
//!
//! ```toml
//! [build]
//! rustflags = ["--cfg", "poly1305_backend=\"soft\""]
//! ```
//!
//! # Further reading
//!
//! Besides `sharded_registry`, `examples/` has a watched registry, presence, configuration and a leader hint, each
//! with several nodes in one process, and `custom_transport`, which drives the core with a transport of
//! its own. In the source repository, `docs/internals/replication.md` describes the design.
#![warn(unnameable_types)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic))]

mod address;
mod authority;
mod catch_up;
mod clock;
mod config;
mod db;
mod delay;
pub mod diagnostics;
#[cfg(feature = "unstable")]
mod diff;
mod disk;
mod driver;
mod entropy;
mod events;
mod handover;
mod health;
mod identity_file;
mod info;
mod init;
#[cfg(feature = "unstable")]
mod insides;
mod ip_version;
#[cfg_attr(not(feature = "unstable"), expect(unreachable_pub, reason = "that feature exports it"))]
mod join;
mod joiners;
#[cfg_attr(not(feature = "unstable"), expect(unreachable_pub, reason = "that feature exports it"))]
mod lookup;
#[cfg(feature = "json")]
mod mirror;
mod network;
mod open;
mod open_or_join;
mod predecessor;
#[cfg(feature = "unstable")]
mod rejoin;
mod replica;
mod reply;
mod requests;
mod row_error;
mod state_dir;
mod storage;
mod table;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(feature = "json")]
mod typed;
#[cfg(feature = "unstable")]
mod unstable;
mod watch;

pub use netdb_core::{
    config::{Config as Settings, InvalidConfig},
    entry::{Dot, Entry, Lifetime, MAX_KEY, MAX_VALUE, RowKey},
    node::{
        AttachError as AttachRefused, CLUSTER_NETWORK, EvictError, EvictionsInfo, Farewell,
        JoinRejected, KeyInfo, KeysInfo, MAX_NETWORKS, MAX_REQUEST, MAX_REQUESTS, MAX_REQUESTS_TO,
        MemberInfo, MemberState, NetworkInfo, NodeEvent, NodeInfo, Operation, REQUEST_TIMEOUT,
        Receipt, RequestError, RequestFailure, RotateError, RotationStep, StartError, TokenInfo,
        UpgradeError, VersionsInfo,
    },
    view::{DeleteReason, Event, EventKind, Filter, OwnerState, Row},
};
pub use netdb_gossip::{BindError, JoinError as JoinAttemptError};
pub use netdb_gossip_core::{
    authority::{AuthorityId, ParseAuthorityIdError},
    config::{Config as GossipSettings, ConfigError as InvalidGossipSettings},
    identity::{ClusterId, Generation, Name, NameError, NodeId, ParseIdError},
    keyring::{KeyId, ParseKeyIdError},
    time::{Time, Wall},
    token::{ParseTokenError, TokenId},
};

#[cfg(feature = "json")]
pub use crate::mirror::Mirror;
#[cfg(feature = "json")]
pub use crate::typed::{DecodeError, TypedEvent, TypedRow, TypedTable, TypedWatch};
pub use crate::{
    authority::{AuthorityError, AuthorityInfo},
    config::{Config, ConfigError, DEFAULT_PORT},
    db::{
        AdvertiseError, ChangeError, KnownNetworks, MAX_PAGE, NetDb, NetworkRow, Never, StopError,
    },
    disk::{StorageState, StorageStats},
    driver::{AskError, MAX_TOPICS, MAX_WATCHES, PeerError, ServeError, SyncError},
    events::{Events, EventsError},
    health::HealthProblem,
    info::{Info, Queues, Stats},
    init::InitError,
    join::{Attempts, JoinError, Joined},
    network::{AttachError, Network},
    open::OpenError,
    open_or_join::{OpenOrInitError, OpenOrJoinError},
    replica::ReplicaError,
    reply::Stopped,
    requests::{MAX_UNTAKEN, Request, Requests},
    row_error::RowError,
    state_dir::StateDirError,
    storage::StorageError,
    table::{Table, TtlError},
    watch::{Watch, WatchError},
};

#[cfg(feature = "unstable")]
#[doc(hidden)]
pub use {
    crate::{
        diff::DiffError,
        insides::{Insides, Queue},
        join::Joiner,
        joiners::queue::{JoinerQuestion, JoinerQuestions},
        lookup::lookup_host,
        rejoin::{RejoinError, Rejoiner},
    },
    netdb_core::entry::{KeyBytes, Writer},
    netdb_core::node::{NoPredecessor, Roster, RosterEntry, TOKEN_LASTS, UPGRADE_SETTLE, WatchId},
    netdb_gossip_core::{
        address::may_name,
        identity::{Identity, PublicIdentity},
        link::MAX_FURTHER,
        packet::LAST_VERSION,
        token::PREFIX as TOKEN_PREFIX,
    },
};
