//! Cluster-wide queries from one host: endpoints, address owners and events.

use netdb_tests::blocking::use_fast_detection;
use netnode_api::hosts::{HostEvent, Kind};

use crate::{
    daemon::{Daemon, addresses, cluster, until},
    lab::Lab,
};

/// Collects the events of all hosts until `is_last` matches.
fn follow(daemon: &Daemon, is_last: impl Fn(&HostEvent) -> bool) -> Vec<HostEvent> {
    let read = async {
        let (mut stream, mut events) = (daemon.client.events(60).await?, Vec::new());
        while let Some(event) = stream.next().await? {
            let is_last = is_last(&event);
            events.push(event);
            if is_last {
                break;
            }
        }
        Ok(events)
    };
    daemon.ask(read).unwrap()
}

#[test]
fn any_host_lists_cluster_wide_endpoints_and_events() {
    use_fast_detection();
    let test = "any_host_lists_cluster_wide_endpoints_and_events";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut daemons = cluster(&lab, 3);
    let boxes = ["a", "b"].map(|name| lab.namespace(name));
    daemons[0].attach("web", "here", &boxes[0]);
    let there = daemons[1].attach("web", "there", &boxes[1]);
    daemons[2].stop();

    let all = daemons[0].ask(daemons[0].client.all_endpoints()).unwrap();
    let seen = all.endpoints.iter().map(|it| (it.host.name.as_deref(), &*it.endpoint.name));
    assert_eq!(seen.collect::<Vec<_>>(), [(Some("n0"), "here"), (Some("n1"), "there")]);
    assert_eq!(all.silent.len(), 1, "{:?}", all.silent);

    let address = addresses(&there)[0].to_string();
    let found = daemons[0].ask(daemons[0].client.find(&address)).unwrap().found;
    let found: Vec<_> = found.iter().map(|it| (it.kind, &*it.name)).collect();
    assert_eq!(found, [(Kind::Network, "web"), (Kind::Endpoint, "there")]);

    daemons[1].ask(daemons[1].client.detach_endpoint("web", "there")).unwrap();
    let events = follow(&daemons[0], |event| event.what == "detached");
    let by = |event: &HostEvent| event.by.as_ref().is_some_and(|by| by.starts_with("root ("));
    let changes = events.iter().filter(|event| by(event));
    let changes: Vec<_> = changes
        .map(|event| (event.host.name.as_deref().unwrap(), event.kind, &*event.name))
        .collect();
    let wanted = [
        ("n0", Kind::Network, "web"),
        ("n0", Kind::Endpoint, "here"),
        ("n1", Kind::Endpoint, "there"),
        ("n1", Kind::Endpoint, "there"),
    ];
    assert_eq!(changes, wanted, "{events:?}");
    let missing = daemons[1].ask(daemons[1].client.detach_endpoint("web", "there"));
    assert!(missing.is_err());
    let events = follow(&daemons[0], |event| event.what.starts_with("refused: "));
    assert!(events.last().unwrap().what.contains("endpoint there was not found"), "{events:?}");
    until("it is told that a host went down", || {
        let events = follow(&daemons[0], |event| event.what == "detached");
        events.iter().any(|event| event.kind == Kind::Host && event.name == "n2")
    });

    let late = daemons[1].attach("web", "late", &boxes[1]);
    until("its row has arrived", || daemons[0].tunnels().iter().any(|it| it.contains(&late.mac)));
    daemons[1].kill();
    let found = || daemons[0].ask(daemons[0].client.find("late")).unwrap().found;
    until(
        "an endpoint is found though its host is down",
        || matches!(&*found(), [one] if one.state == "error: the endpoint's host is not responding"),
    );
    let past = daemons[0].ask(async {
        let mut stream = daemons[0].client.past_events(60).await?;
        let mut count = 0;
        while stream.next().await?.is_some() {
            count += 1;
        }
        Ok(count)
    });
    assert!(past.unwrap() > 0, "what has happened has an end");
}
