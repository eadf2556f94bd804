//! Nodes without a state directory.

use std::{io::ErrorKind, net::TcpListener};

use netdb::{
    AuthorityError, Config, Farewell, Lifetime, MemberState, NetDb, OpenError, OpenOrJoinError,
};

use crate::cluster::{attach_all, config, until, until_value};

pub(crate) fn in_memory(index: usize) -> Config {
    Config { state_dir: Config::IN_MEMORY.into(), ..config("".as_ref(), index) }
}

#[tokio::test]
async fn a_restarted_in_memory_node_joins_as_a_new_member_and_its_old_id_can_be_evicted() {
    let first = NetDb::open_or_init(in_memory(0)).await.unwrap();
    let (token, peers) = (first.token().await.unwrap().unwrap().text, [first.local_addr()]);
    let old = NetDb::open_or_join(in_memory(1), &token, &peers).await.unwrap();
    let networks = attach_all(&[first.clone(), old.clone()], "shop").await;
    networks[1].table("t", Lifetime::Cluster).unwrap().upsert("k", "1").await.unwrap();
    until_value(&networks[0].table("t", Lifetime::Cluster).unwrap(), "k", Some("1")).await;
    old.stop(Farewell::ShuttingDown).await.unwrap();

    let new = NetDb::open_or_join(in_memory(1), &token, &peers).await.unwrap();
    let table = new.attach("shop").await.unwrap().table("t", Lifetime::Cluster).unwrap();
    until_value(&table, "k", Some("1")).await;
    until("the old ID has failed, without a conflict", async || {
        let members = first.members().await.unwrap();
        members.iter().all(|m| !m.conflict)
            && members.iter().any(|m| (m.member.id, m.state) == (old.id(), MemberState::Failed))
    })
    .await;

    let key = first.export_authority("passphrase").await.unwrap();
    first.forget_authority().await.unwrap();
    assert!(matches!(first.evict([old.id()].into(), false).await, Err(AuthorityError::NotHere)));
    first.import_authority(&key, "passphrase").await.unwrap();
    first.evict([old.id()].into(), true).await.unwrap();
}

#[tokio::test]
async fn a_node_whose_port_is_in_use_does_not_join() {
    let first = NetDb::open_or_init(in_memory(0)).await.unwrap();
    let (token, listen) = (first.token().await.unwrap().unwrap().text, first.local_addr());
    let peer = TcpListener::bind((listen.ip(), 0)).unwrap();
    peer.set_nonblocking(true).unwrap();
    let config = Config { listen, ..in_memory(1) };
    let error =
        NetDb::open_or_join(config, &token, &[peer.local_addr().unwrap()]).await.unwrap_err();
    assert!(matches!(error, OpenOrJoinError::Open(OpenError::Bind(_))), "{error}");
    assert_eq!(peer.accept().unwrap_err().kind(), ErrorKind::WouldBlock, "no peer was contacted");
}

#[tokio::test]
async fn init_and_open_are_refused_for_an_in_memory_node() {
    let init = NetDb::init(&in_memory(0)).await.unwrap_err().to_string();
    let open = NetDb::open(in_memory(0)).await.unwrap_err().to_string();
    assert!(init.contains("is not a directory") && init == open, "{init}; {open}");
}
