//! A host's published rows match its actual state, even after failures.

use std::fs;

use netnode_api::{
    endpoints::EndpointState,
    payload::Payload,
    rows::{Lifetime, Operation, Row, RowQuery, Write},
};

use crate::{
    daemon::{Daemon, addresses, until},
    names::site,
    ping::answers,
    resolver_files::attach_with,
};

/// Returns the rows of a table that the node `owner` has written, as the daemon `by` sees them.
pub(crate) fn rows(by: &Daemon, table: &str, owner: &str) -> Vec<Row> {
    let query = RowQuery {
        network: Some(network(by)),
        table: Some(table.to_owned()),
        owner: Some(owner.to_owned()),
        ..RowQuery::default()
    };
    by.ask(async { by.client.rows(&query).await?.collect().await }).unwrap()
}

fn network(by: &Daemon) -> String {
    by.ask(by.client.network("web")).unwrap().network.id
}

pub(crate) fn write(
    by: &Daemon,
    table: &str,
    operation: Operation,
    key: &Payload,
    value: Option<Payload>,
) {
    let write = Write {
        network: network(by),
        table: table.to_owned(),
        lifetime: Lifetime::Owner,
        operation,
        key: key.clone(),
        value,
    };
    by.ask(by.client.write(&write)).unwrap();
}

#[test]
fn detach_that_fails_to_write_to_disk_changes_nothing() {
    let test = "detach_that_fails_to_write_to_disk_changes_nothing";
    let Some((lab, daemons)) = site(test, 2) else { return };
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("resolv.conf");
    let endpoint = attach_with(&daemons[0], "web", "here", &here, &file).unwrap();
    let resolver = fs::read_to_string(&file).unwrap();
    daemons[1].attach("web", "there", &there);
    let own = daemons[0].ask(daemons[0].client.status()).unwrap().node;
    let before = rows(&daemons[0], "endpoints", &own);
    // Make saving fail by creating a directory at the path of the state file's temporary copy.
    let unfinished = daemons[0].state("endpoints.json.new");
    fs::create_dir(&unfinished).unwrap();
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "here")).unwrap_err();
    let after = rows(&daemons[0], "endpoints", &own);
    assert_eq!((before.len(), &after[0].dot), (1, &before[0].dot), "it was never withdrawn");
    assert!(answers(&there, addresses(&endpoint)[0], 56));
    assert_eq!(fs::read_to_string(&file).unwrap(), resolver);
    let shown = daemons[0].ask(daemons[0].client.endpoints()).unwrap();
    assert_eq!(shown[0].state, EndpointState::Ready);
    fs::remove_dir(&unfinished).unwrap();
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "here")).unwrap();
    until("it is gone everywhere", || rows(&daemons[1], "endpoints", &own).is_empty());
}

#[test]
fn a_host_republishes_its_missing_endpoint_rows_and_deletes_its_stale_rows() {
    let test = "a_host_republishes_its_missing_endpoint_rows_and_deletes_its_stale_rows";
    let Some((lab, daemons)) = site(test, 2) else { return };
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    let endpoint = daemons[0].attach("web", "here", &here);
    daemons[1].attach("web", "there", &there);
    let own = daemons[0].ask(daemons[0].client.status()).unwrap().node;
    until("the other knows it", || rows(&daemons[1], "endpoints", &own).len() == 1);
    let row = rows(&daemons[0], "endpoints", &own).remove(0);
    // Simulate a lost row, and a stale row without an endpoint.
    let stranger = Payload(vec![7; 16]);
    write(&daemons[0], "endpoints", Operation::Upsert, &stranger, Some(row.value.clone()));
    write(&daemons[0], "endpoints", Operation::Delete, &row.key, None);
    write(&daemons[0], "peers", Operation::Delete, &Payload(b"self".to_vec()), None);
    until("the other knows it again, and nothing else", || {
        let known = rows(&daemons[1], "endpoints", &own);
        known.len() == 1 && known[0].key == row.key && rows(&daemons[1], "peers", &own).len() == 1
    });
    until("they talk", || answers(&there, addresses(&endpoint)[0], 56));
}
