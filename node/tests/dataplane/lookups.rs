//! Lookups give specific results: ready backends, published ports, an endpoint's host, and why DNS omits an address.

use netnode_api::{
    endpoints::{ChangeBackend, ChangeEndpoint},
    services::CreateService,
};

use crate::{
    daemon::{cluster, serving, until},
    doctor::netdbctl,
    lab::Lab,
};

#[test]
fn lookups_report_the_state_and_location_of_a_backend() {
    let Some(lab) = Lab::new("lookups_report_the_state_and_location_of_a_backend", 2) else {
        return;
    };
    let daemons = cluster(&lab, 2);
    let (here, there) = (&daemons[0], &daemons[1]);
    let boxes = ["a", "b"].map(|name| lab.namespace(name));
    let service = CreateService {
        name: "api".into(),
        network: "web".into(),
        // Use a five-digit port. `find` also matches ID prefixes, and a four-digit number could match a random ID by
        // chance.
        ports: vec!["18080:80".parse().unwrap()],
        ..CreateService::default()
    };
    here.ask(here.client.create_service(&service)).unwrap();
    here.publish("web", "client", &boxes[0], &["9090:90"]).unwrap();
    there.ask(there.client.attach_endpoint(&serving("web", "api-b", &boxes[1]))).unwrap();

    let find = |text| here.ask(here.client.find(text)).unwrap().found.remove(0);
    until("the backend is counted", || find("api").state == "1/1 ready");
    assert_eq!(find("18080").state, "1/1 ready, publishes 18080:80/tcp");
    assert_eq!(find("9090/tcp").name, "client");

    let error = here.ask(here.client.remove_endpoint("api-b")).unwrap_err();
    assert_eq!(error.to_string(), "endpoint api-b is on host n1");

    let expect_reason = |name: &str, reason: &str| {
        until(reason, || {
            let answer = here.ask(here.client.dns_query("client", name, "A")).unwrap();
            answer.parts.iter().any(|part| part.why.as_deref() == Some(reason))
        });
    };
    expect_reason("api", "clients get the service's virtual IP");
    let weightless = ChangeEndpoint { weight: Some(0), ..ChangeEndpoint::default() };
    there.ask(there.client.change_endpoint("api-b", &weightless)).unwrap();
    expect_reason("tasks.api", "the backend has weight 0");
    for (health, state, reason) in [
        ("unhealthy", "ready", "the backend is unhealthy"),
        ("healthy", "draining", "the backend is draining"),
        ("healthy", "disabled", "the backend is disabled"),
    ] {
        let change =
            ChangeBackend { health: Some(health.into()), state: Some(state.into()), grace_s: None };
        there.ask(there.client.change_backend("api-b", &change)).unwrap();
        expect_reason("tasks.api", reason);
    }
    assert_eq!(find("api").state, "0/1 ready");
}

#[test]
fn endpoint_detach_does_not_confuse_names_with_ids_or_id_prefixes() {
    let Some(lab) = Lab::new("endpoint_detach_does_not_confuse_names_with_ids_or_id_prefixes", 1)
    else {
        return;
    };
    let daemons = cluster(&lab, 1);
    let (daemon, namespace) = (&daemons[0], lab.namespace("a"));
    let mut request = serving("web", "app.n0", &namespace);
    request.aliases = vec!["app".into()];
    let endpoint = daemon.ask(daemon.client.attach_endpoint(&request)).unwrap();
    let run = |arguments: &[&str]| netdbctl(&lab, 0, daemon, arguments).0;

    let id_prefix = &endpoint.network[..4];
    assert_eq!(run(&["network", "create", id_prefix]), 0);
    assert_eq!(run(&["endpoint", "detach", "app.n0", "--network", id_prefix]), 3);
    assert_eq!(run(&["endpoint", "detach", "--name", &endpoint.id]), 3);
    assert_eq!(run(&["endpoint", "detach", ""]), 3);
    assert_eq!(run(&["endpoint", "detach", "app"]), 0, "Docker's container name is accepted");
    assert_eq!(run(&["endpoint", "inspect", &endpoint.id]), 3);
}
