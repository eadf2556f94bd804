//! Long aliases and many of them: on every host, over restarts, changes and moves.

use netnode_api::{
    endpoints::{AttachEndpoint, ChangeEndpoint, MAX_ALIAS_LEN, MAX_ALIASES},
    rows::Operation,
    services::CreateService,
};
use netnode_plan::records::{self, ENDPOINT_ALIASES, ENDPOINTS, EndpointRecord};

use crate::{
    daemon::{addresses, until},
    names::{short, site},
    own_rows::{rows, write},
};

/// An alias as long as DNS allows.
fn longest(n: usize) -> String {
    let alias = format!("{n:063}.{0}.{0}.{1}", "a".repeat(63), "b".repeat(61));
    assert_eq!(alias.len(), MAX_ALIAS_LEN);
    alias
}

#[test]
fn maximum_alias_count_and_length_resolve_on_all_hosts() {
    let test = "maximum_alias_count_and_length_resolve_on_all_hosts";
    let Some((lab, mut daemons)) = site(test, 2) else { return };
    let [here, there, moved] = ["here", "there", "moved"].map(|name| lab.namespace(name));
    daemons[1].attach("web", "client", &there);
    let mut aliases: Vec<String> = (40..MAX_ALIASES).map(longest).collect();
    aliases.extend((0..40).map(|n| format!("a{n}")));
    let (network, name, netns) = ("web".into(), "api".into(), here.display().to_string());
    let wanted = AttachEndpoint { network, name, netns, ..AttachEndpoint::default() };
    let too_many = AttachEndpoint { aliases: vec!["a".into(); MAX_ALIASES + 1], ..wanted.clone() };
    let told = daemons[0].ask(daemons[0].client.attach_endpoint(&too_many)).unwrap_err();
    assert!(told.to_string().contains("aliases for one endpoint: 1025 (maximum 1024)"), "{told}");
    let all = AttachEndpoint { aliases: aliases.clone(), ..wanted.clone() };
    let endpoint = daemons[0].ask(daemons[0].client.attach_endpoint(&all)).unwrap();
    assert_eq!(endpoint.aliases, aliases);
    let address = [addresses(&endpoint)[0].to_string()];
    let some = [longest(40), longest(600), longest(MAX_ALIASES - 1), "A39".into()];
    let resolve = |sandbox| some.iter().all(|alias| short(sandbox, alias) == address);
    until("they resolve on both hosts", || resolve(&here) && resolve(&there));

    // Check the endpoint's own row, which is where earlier releases read aliases.
    let own = daemons[0].ask(daemons[0].client.status()).unwrap().node;
    let row: EndpointRecord =
        records::decode(&rows(&daemons[1], ENDPOINTS, &own)[0].value.0).unwrap();
    assert_eq!((row.aliases.len(), row.aliases[0].as_str()), (32, "a0"));

    daemons[0].kill();
    let is_listed = |by: &crate::daemon::Daemon| {
        let all = by.ask(by.client.all_endpoints()).unwrap().endpoints;
        all.iter().any(|it| it.endpoint.aliases == aliases)
    };
    assert!(is_listed(&daemons[1]), "by its rows");
    daemons[0].start();
    until("they resolve after a restart", || resolve(&here) && resolve(&there));
    assert!(is_listed(&daemons[1]), "by its host");
    assert_eq!(daemons[1].ask(daemons[1].client.find(&longest(900))).unwrap().found.len(), 1);

    let netns = moved.display().to_string();
    let wanted = AttachEndpoint { netns, move_here: true, ..wanted };
    assert_eq!(
        daemons[1].ask(daemons[1].client.attach_endpoint(&wanted)).unwrap().aliases,
        aliases
    );
    until("its old host has no rows", || rows(&daemons[0], ENDPOINT_ALIASES, &own).is_empty());
    assert!(resolve(&there));
    let fewer = ChangeEndpoint { aliases: Some(vec![longest(1)]), ..ChangeEndpoint::default() };
    daemons[1].ask(daemons[1].client.change_endpoint("api", &fewer)).unwrap();
    until("only the new one is left", || {
        short(&there, &longest(1)) == address && short(&there, "a39.netnode.internal").is_empty()
    });
    let new = daemons[1].ask(daemons[1].client.status()).unwrap().node;
    assert_eq!(rows(&daemons[1], ENDPOINT_ALIASES, &new).len(), 1);
}

#[test]
fn corrupted_dns_alias_records_are_repaired_and_services_accept_long_aliases() {
    let test = "corrupted_dns_alias_records_are_repaired_and_services_accept_long_aliases";
    let Some((lab, daemons)) = site(test, 1) else { return };
    let (daemon, here) = (&daemons[0], lab.namespace("here"));
    daemon.attach("web", "api", &here);
    let long = ChangeEndpoint { aliases: Some(vec![longest(1)]), ..ChangeEndpoint::default() };
    daemon.ask(daemon.client.change_endpoint("api", &long)).unwrap();
    let own = daemon.ask(daemon.client.status()).unwrap().node;
    let row = rows(daemon, ENDPOINT_ALIASES, &own).remove(0);
    let stranger = netnode_api::Payload(vec![7; 17]);
    write(daemon, ENDPOINT_ALIASES, Operation::Upsert, &stranger, Some(row.value.clone()));
    write(daemon, ENDPOINT_ALIASES, Operation::Delete, &row.key, None);

    let (name, network) = ("shop".into(), "web".into());
    let aliases = vec![longest(2), "store".into()];
    let mut wanted = CreateService { name, network, aliases, ..CreateService::default() };
    let told = daemon.ask(daemon.client.create_service(&wanted)).unwrap_err();
    assert!(told.to_string().contains("at most 256 characters"), "{told}");
    wanted.aliases.pop();
    let service = daemon.ask(daemon.client.create_service(&wanted)).unwrap();
    until("the service has it", || short(&here, &longest(2)) == service.vips[..1]);
    assert_eq!(daemon.ask(daemon.client.find(&longest(2))).unwrap().found[0].name, "shop");

    until("the rows are as they were", || {
        rows(daemon, ENDPOINT_ALIASES, &own).iter().map(|row| &row.key).eq([&row.key])
    });
}
