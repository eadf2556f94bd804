//! Replicated tables inside your program, without a server.
//!
// The README's example needs the `json` feature, so without that feature the README is left out of doctests.
#![cfg_attr(any(feature = "json", not(doctest)), doc = include_str!("../README.md"))]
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
//! row left the view. Rows of failed nodes are hidden until the node returns; a [`Filter`] can include them.
//!
//! # Guarantees
//!
//! - When a write returns, it is in the writer's own view and on its way to the others. An acknowledged
//!   [`Lifetime::Cluster`] write survives `kill -9` and power loss, unless the node runs [in memory](Config::IN_MEMORY).
//! - [`Table::create`] and [`Table::compare_and_set`] check the local view only. If two nodes write the same
//!   key concurrently, both succeed, and all nodes end up with the same value.
//! - A [`Watch`] reports each row's changes in order and never twice. A slow watcher never blocks the node:
//!   it gets the latest state instead of every step.
//! - [`Network::wait_synced`] returns when this node holds all rows that its peers hold, or has no
//!   peers.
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
//! # Faster encryption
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
//! `examples/` has a service registry, presence, configuration distribution and a leader hint, each
//! with several nodes in one process, and `custom_transport`, which drives the core with a transport of
//! its own. In the source repository, `docs/internals/replication.md` describes the design.
#![warn(unnameable_types)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic))]

mod address;
mod authority;
mod clock;
mod command;
mod config;
mod db;
pub mod diagnostics;
mod diff;
mod disk;
mod driver;
mod entropy;
mod events;
mod handover;
mod identity_file;
mod info;
mod init;
mod insides;
mod join;
mod joiners;
#[cfg(feature = "json")]
mod mirror;
mod network;
mod open;
mod open_or_join;
mod rejoin;
mod replica;
mod requests;
mod state_dir;
mod storage;
mod table;
#[cfg(feature = "json")]
mod typed;
mod watch;

pub use netdb_core::{
    config::{Config as Settings, InvalidConfig},
    entry::{Dot, Entry, KeyBytes, Lifetime, MAX_KEY, MAX_VALUE, RowKey, Writer},
    node::{
        AttachError as AttachRefused, CLUSTER_NETWORK, EvictError, EvictionsInfo, Farewell,
        JoinRejected, KeyInfo, KeysInfo, MAX_NETWORKS, MAX_REQUEST, MAX_REQUESTS, MAX_REQUESTS_TO,
        MemberInfo, MemberState, NetworkInfo, NoPredecessor, NodeEvent, NodeInfo, Operation,
        REQUEST_TIMEOUT, Receipt, RequestError, RequestFailure, Roster, RosterEntry, RotateError,
        RotationStep, StartError, TOKEN_LASTS, TokenInfo, UPGRADE_SETTLE, UpgradeError,
        VersionsInfo, WatchId, WriteError as WriteRefused,
    },
    view::{DeleteReason, Event, EventKind, Filter, OwnerState, Row},
};
pub use netdb_gossip::{BindError, JoinError as JoinAttemptError};
pub use netdb_gossip_core::{
    address::may_name,
    authority::{AuthorityId, ParseAuthorityIdError},
    config::{Config as GossipSettings, ConfigError as InvalidGossipSettings},
    identity::{
        ClusterId, Generation, Identity, Name, NameError, NodeId, ParseIdError, PublicIdentity,
    },
    keyring::{KeyId, ParseKeyIdError},
    link::MAX_FURTHER,
    packet::LAST_VERSION,
    time::{Time, Wall},
    token::{PREFIX as TOKEN_PREFIX, ParseTokenError, TokenId},
};

#[doc(no_inline)]
pub use crate::diagnostics::*;
#[cfg(feature = "json")]
pub use crate::mirror::Mirror;
#[cfg(feature = "json")]
pub use crate::typed::{DecodeError, TypedEvent, TypedRow, TypedTable, TypedWatch};
pub use crate::{
    authority::{AuthorityError, AuthorityInfo},
    config::{Config, ConfigError, DEFAULT_PORT},
    db::{
        AdvertiseError, ChangeError, KnownNetworks, MAX_PAGE, NetDb, NetworkRow, Never, StopError,
        Stopped,
    },
    diff::DiffError,
    disk::{StorageState, StorageStats},
    driver::MAX_WATCHES,
    events::{Events, EventsError},
    info::{Info, Queues, Stats},
    init::InitError,
    insides::{Insides, Queue},
    join::{Attempts, JoinError, Joined, Joiner},
    joiners::{JoinerQuestion, JoinerQuestions},
    network::{AttachError, Network, SyncError},
    open::OpenError,
    open_or_join::{OpenOrInitError, OpenOrJoinError},
    rejoin::{RejoinError, Rejoiner},
    replica::ReplicaError,
    requests::{AskError, MAX_TOPICS, MAX_UNTAKEN, Request, Requests, ServeError},
    state_dir::StateDirError,
    storage::StorageError,
    table::{RowError, Table, TtlError, WriteError},
    watch::{Watch, WatchError},
};
