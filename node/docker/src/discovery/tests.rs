//! Tests of the view, the departures and the filters.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use super::*;

const RULE: &str = "traefik.http.routers.shop.rule";

/// A running container with the address 10.0.0.`number`. Host `a` is local, and a higher number is newer.
fn container(number: u8, host: &str, name: &str, labels: &[(&str, &str)]) -> Container {
    let description = Description {
        name: name.into(),
        status: "running".into(),
        created: format!("2026-01-01T00:00:{number:02}Z"),
        labels: labels.iter().map(|&(key, value)| (key.into(), value.into())).collect(),
        ..Description::default()
    };
    let attachment = Attachment { addresses: vec![address(number)], ..Attachment::default() };
    Container {
        id: number.to_string(),
        host: host.into(),
        is_local: host == "a",
        is_suspected: false,
        description: Arc::new(description),
        placement: Arc::new(Placement::remote([("proxy".into(), attachment)].into())),
    }
}

fn web(number: u8, host: &str, rule: &str) -> Container {
    container(number, host, "web", &[(RULE, rule)])
}

fn address(number: u8) -> IpAddr {
    [10, 0, 0, number].into()
}

fn with(mut container: Container, change: fn(&mut Description)) -> Container {
    change(Arc::make_mut(&mut container.description));
    container
}

fn shown<const N: usize>(all: [Container; N]) -> String {
    View::new(all.into()).containers.into_keys().collect()
}

#[test]
fn projects_that_belong_to_their_hosts_never_share_a_traefik_service() {
    const PROJECT: &str = "com.docker.compose.project";
    let site = |number, host: &str, label| {
        let labels = [(PROJECT, "docker"), ("com.docker.compose.service", "web"), label];
        let mut it = container(number, host, "docker-web-1", &labels);
        Arc::make_mut(&mut it.description).host_project = Some(format!("docker-{host}"));
        it
    };
    let named = ("traefik.http.services.web.loadbalancer.server.port", "80");
    assert_eq!(shown([site(1, "b", named), site(2, "c", named)]), "1");
    let rule = ("traefik.http.routers.wiki.rule", "Host(`wiki`)");
    assert_eq!(shown([site(1, "b", rule), site(2, "a", rule)]), "1");
    let projects = |all| {
        let view = View::new(all);
        assert_eq!(view.mixed_services().len(), 0);
        view.containers
            .values()
            .map(|it| it.description.labels[PROJECT].clone())
            .collect::<Vec<_>>()
    };
    let wiki = site(1, "b", ("traefik.http.routers.wiki.rule", "Host(`wiki`)"));
    let photos = site(2, "c", ("traefik.http.routers.photos.rule", "Host(`photos`)"));
    assert_eq!(projects(vec![wiki.clone()]), ["docker"]);
    assert_eq!(projects(vec![wiki, photos]), ["docker-b", "docker-c"]);
}

#[test]
fn only_the_preferred_container_is_listed_if_traefik_labels_conflict_across_hosts() {
    let starting = |it| with(it, |it| it.health = "starting".into());
    let exposed = container(1, "b", "web", &[(RULE, "x"), ("traefik.enable", "true")]);
    assert_eq!(shown([web(1, "a", "old"), web(2, "b", "new")]), "1");
    assert_eq!(shown([starting(web(1, "a", "new")), web(2, "b", "old")]), "2");
    assert_eq!(shown([web(1, "b", "old"), web(2, "c", "new")]), "2");
    assert_eq!(shown([exposed, web(2, "a", "y")]), "1");
    assert_eq!(shown([web(1, "b", "one"), web(2, "b", "other")]), "12");
    let view =
        View::new(vec![web(1, "a", "old"), web(2, "b", "new"), starting(web(3, "b", "new"))]);
    let [Conflict { object, winner, loser }] = &view.conflicts[..] else { panic!("{view:?}") };
    assert_eq!([&**object, &winner.id, &loser.id], ["traefik.http.routers.shop", "1", "2"]);
}

#[test]
fn containers_conflict_only_if_they_define_the_same_traefik_object_differently() {
    let port = |number, host, port| {
        container(
            number,
            host,
            "web",
            &[("traefik.http.services.s.LoadBalancer.Server.Port", port)],
        )
    };
    assert_eq!(shown([port(1, "a", "80"), port(2, "b", "81")]), "12");
    let other_case = container(2, "b", "web", &[("Traefik.HTTP.Routers.shop.Rule", "x")]);
    assert_eq!(shown([web(1, "a", "x"), other_case]), "12");
    assert_eq!(shown([web(1, "a", "true"), web(2, "b", "True")]), "12");
    let disabled = container(1, "a", "web", &[(RULE, "x"), ("traefik.enable", "false")]);
    assert_eq!(shown([disabled, web(2, "b", "y")]), "12");
    // Identical router labels still conflict if the containers have different names, because Traefik points each router
    // at a default service named after its container.
    assert_eq!(shown([web(1, "a", "x"), container(2, "b", "other", &[(RULE, "x")])]), "1");
}

#[test]
fn a_stopping_or_suspect_container_is_listed_only_if_no_other_replica_is_ready() {
    let suspected = Container { is_suspected: true, ..web(2, "b", "x") };
    let stopping = with(web(3, "a", "x"), |it| it.is_stopping = true);
    let own_router = container(1, "a", "web", &[("traefik.http.routers.a.rule", "x")]);
    assert_eq!(shown([web(1, "a", "x"), suspected.clone(), stopping.clone()]), "1");
    assert_eq!(shown([own_router, suspected, stopping]), "123");
}

#[test]
fn connections_to_a_departed_container_go_to_a_replica_until_its_address_is_back() {
    let (both, one) =
        (View::new(vec![web(1, "a", "x"), web(2, "b", "x")]), View::new(vec![web(1, "a", "x")]));
    let (mut departures, start) = (Departures::default(), Instant::now());
    let at = |seconds| start + Duration::from_secs(seconds);
    let forward = |to: u8, kept: &[u8]| Forward {
        network: "proxy".into(),
        address: address(2),
        to: [address(to)].into(),
        kept: kept.iter().copied().map(address).collect(),
    };
    assert_eq!(departures.update(&both, &one, at(0)), [forward(1, &[1])]);
    assert_eq!(departures.next_change(at(1)), Some(at(5)));
    assert_eq!(departures.update(&one, &one, at(5)), []);
    assert_eq!(departures.update(&one, &both, at(60)), [forward(2, &[])]);
    assert_eq!(departures.update(&both, &both, at(65)), []);
    assert_eq!(departures.next_change(at(65)), None);
}

#[test]
fn a_departed_containers_traffic_is_forwarded_only_to_containers_with_matching_labels() {
    let public = container(
        1,
        "a",
        "web",
        &[("traefik.enable", "true"), ("com.docker.compose.config-hash", "1")],
    );
    for (label, is_replica) in [
        (("com.docker.compose.config-hash", "2"), true),
        (("traefik.enable", "false"), false),
        (("zone", "private"), false),
        ((RULE, "staging"), false),
    ] {
        let other = container(2, "b", "web", &[("traefik.enable", "true"), label]);
        let (before, now) =
            (View::new(vec![public.clone(), other.clone()]), View::new(vec![other]));
        let forwards = Departures::default().update(&before, &now, Instant::now());
        assert_eq!(forwards[0].to.contains(&address(2)), is_replica, "{label:?}");
    }
}

#[test]
fn connections_to_a_container_without_replicas_are_refused_only_after_it_is_gone() {
    let healthy = View::new(vec![web(1, "b", "x")]);
    let unhealthy = View::new(vec![with(web(1, "b", "x"), |it| it.health = "unhealthy".into())]);
    let (mut departures, now) = (Departures::default(), Instant::now());
    assert_eq!(departures.update(&healthy, &unhealthy, now), []);
    assert_eq!(
        json::changes(&healthy, &unhealthy),
        [("health_status: unhealthy".into(), &unhealthy.containers["1"])]
    );
    let forwards = departures.update(&unhealthy, &View::default(), now);
    assert!(matches!(&forwards[..], [Forward { to, .. }] if to.is_empty()), "{forwards:?}");
}

#[test]
fn filters_match_as_in_docker_and_unknown_filters_are_rejected() {
    let it = container(1, "b", "web", &[("zone", "a=b")]);
    for (text, expected) in [
        ("", true),
        (r#"{"label":{"zone=a=b":true,"netnode.host=b":true}}"#, true),
        (r#"{"label":["zone","other"]}"#, false),
        (r#"{"name":["^/web$"],"network":["proxy"],"health":["none"]}"#, true),
        (r#"{"name":["^eb"]}"#, false),
        (r#"{"status":["exited","running"],"id":["1"]}"#, true),
    ] {
        assert_eq!(
            Filters::parse(text, Filters::CONTAINERS).unwrap().lists(&it, false),
            expected,
            "{text}"
        );
    }
    for text in [r#"{"volume":["data"]}"#, r#"{"name":["("]}"#, r#"{"name":["a{999}{999}"]}"#, "["]
    {
        assert!(Filters::parse(text, Filters::CONTAINERS).is_err(), "{text}");
    }
}

#[test]
fn a_one_off_container_replaces_no_replica() {
    let one_off = container(1, "a", "web", &[(RULE, "x"), ("com.docker.compose.oneoff", "True")]);
    let suspected = Container { is_suspected: true, ..web(3, "b", "x") };
    assert_eq!(shown([one_off, suspected]), "13");
}

#[test]
fn a_service_is_mixed_only_if_its_servers_on_different_hosts_have_different_routers() {
    let port = ("traefik.http.services.own.loadbalancer.server.port", "80");
    let other = ("traefik.http.routers.other.rule", "y");
    let mixed = |first: &[_], host, second: &[_]| -> String {
        let view =
            View::new(vec![container(1, "a", "web", first), container(2, host, "web", second)]);
        view.mixed_services().into_keys().collect()
    };
    let shop = (RULE, "x");
    assert_eq!(mixed(&[shop], "b", &[other]), "traefik.http.services.web");
    assert_eq!(mixed(&[shop], "b", &[shop, other]), "traefik.http.services.web");
    assert_eq!(mixed(&[shop, port], "b", &[other, port]), "traefik.http.services.own");
    assert_eq!(mixed(&[shop], "a", &[other]), "");
    assert_eq!(mixed(&[shop], "b", &[(other.0, "x")]), "");
    assert_eq!(mixed(&[shop], "b", &[other, port]), "");
    let dashboard = ("traefik.http.routers.other.service", "api@internal");
    assert_eq!(mixed(&[shop], "b", &[other, dashboard]), "");
}
