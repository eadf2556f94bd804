//! Tests that replay CNI calls recorded from real container runtimes.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use super::*;
use crate::attach::{
    Attached, Resolver,
    samples::{endpoint, network},
};

/// Recorded from Podman 4.3 and containerd 1.6.
const RECORDED: &str = include_str!("recorded.jsonl");

#[derive(Deserialize)]
struct Recorded {
    of: String,
    env: BTreeMap<String, String>,
    stdin: Value,
}

fn recorded(of: &str) -> Recorded {
    let mut all = RECORDED.lines().map(|line| serde_json::from_str::<Recorded>(line).unwrap());
    all.find(|call| call.of == of).unwrap()
}

fn read(Recorded { env, stdin, .. }: &Recorded) -> Result<Call, Failure> {
    let config = Config::read(stdin.to_string().as_bytes())?;
    Call::read(&|name| env.get(name).cloned(), config)
}

fn kind_of(change: impl Fn(&mut Recorded)) -> Option<Kind> {
    let mut call = recorded("podman");
    change(&mut call);
    let done = read(&call).and_then(|call| call.attachment());
    done.err().map(|failure| failure.kind)
}

#[test]
fn a_podman_add_call_yields_the_containers_names_ports_and_addresses() {
    let attachment = read(&recorded("podman")).unwrap().attachment().unwrap();
    assert_eq!(attachment.names[..2], ["p1", "p1-137851a576af"]);
    assert_eq!((attachment.network.as_str(), attachment.create), ("nn1", None));
    let request = attachment.request;
    assert_eq!(request.aliases, ["web", "137851a576af"]);
    assert!(request.published == ["8080:80/tcp"] && request.ports_held);
    assert!(request.netns.starts_with("/run/netns/netns-9eb6") && request.mac.is_none());
    assert_eq!(request.interface.as_deref(), Some("eth0"));
    let request =
        read(&recorded("podman --ip --mac-address")).unwrap().attachment().unwrap().request;
    assert_eq!(request.addresses, ["10.123.0.77"]);
    assert_eq!(request.mac.as_deref(), Some("02:42:de:ad:be:ef"));
}

fn config(fields: &str) -> Config {
    let text = format!(r#"{{"cniVersion": "1.0.0", "name": "shop", "create": true, {fields}}}"#);
    Config::read(text.as_bytes()).unwrap()
}

#[test]
fn config_field_names_are_case_insensitive() {
    let config = config(r#""Internal": true, "OPTIONS": {"MTU": 1400, "encrypted": true}"#);
    let wanted = config.create_request().unwrap();
    assert!(wanted.internal && config.review.is_respelled && config.review.ignored.is_empty());
    assert_eq!(json!(wanted.options), json!({ "mtu": "1400", "encrypted": "true" }));
}

#[test]
fn ignored_config_fields_produce_warnings() {
    for (fields, advice) in [
        (r#""encrypted": true"#, r#""encrypted" has no effect: move it into "options""#),
        (r#""options": {"internal": true}"#, r#"move "internal" out of "options""#),
        (r#""driver_opts": {"encrypted": ""}"#, r#"rename it to "options""#),
        (r#""encrypt": true"#, r#"{"encrypted": true}"#),
        (r#""egress_rate": 1000"#, r#"rename it to "egressRate""#),
        (r#""ipam": {"subnet": "10.1.0.0/24"}"#, r#""ipam.subnet""#),
        (r#""Internal": true, "internal": false"#, "to a different value"),
        (r#""Internal": "yes""#, "wrong type"),
    ] {
        let ignored = config(fields).review.ignored;
        assert!(matches!(&ignored[..], [only] if only.contains(advice)), "{fields}: {ignored:?}");
    }
    for of in ["podman", "containerd"] {
        let mut call = recorded(of);
        // Check that the fields which runtimes add cause no warning. First remove `vni`, a misplaced field that the
        // recorded configuration happens to contain.
        call.stdin["vni"].take();
        assert_eq!(read(&call).unwrap().config.review.ignored, [""; 0]);
    }
}

#[tokio::test]
async fn config_warnings_go_to_the_container_runtimes_log_if_the_daemon_is_unreachable() {
    let mut attachment = read(&recorded("podman")).unwrap().attachment().unwrap();
    attachment.create = None;
    let folder = tempfile::tempdir().unwrap();
    let client = Client::new(folder.path().join("missing.sock"));
    report_ignored_fields(&config(r#""encrypted": true"#), &mut attachment, &client).await.unwrap();
    assert!(attachment.warnings.iter().any(|it| it.contains("has no effect")));
}

#[test]
fn a_config_value_of_the_wrong_type_fails_cni_add_but_not_cni_del() {
    let [add, del] = ["containerd", "containerd removes a pod"].map(|of| {
        let mut call = recorded(of);
        call.stdin["internal"] = json!("yes");
        read(&call).unwrap()
    });
    assert!(add.attachment().unwrap_err().message.contains(r#"the field "internal""#));
    assert_eq!(del.key(), add.key());
}

#[test]
fn cni_del_without_a_netns_derives_the_same_endpoint_key_as_cni_add() {
    let call = read(&recorded("containerd")).unwrap();
    let gone = read(&recorded("containerd removes a pod")).unwrap();
    assert_eq!((gone.command, gone.netns.as_str()), (Command::Del, ""));
    assert_eq!(gone.key(), call.key());
    let attachment = call.attachment().unwrap();
    assert_eq!(attachment.names[0], "pod1");
    assert_eq!(attachment.request.aliases, ["pod1.ns1"]);
    assert_eq!(attachment.request.published, ["9191:80/tcp"]);
    assert!(attachment.request.ports_held);
    let plain = read(&recorded("ctr")).unwrap().attachment().unwrap();
    assert_eq!(plain.names[0], "default-t1");
}

#[test]
fn a_nomad_allocation_is_named_after_its_group_and_job() {
    let in_job = |job: &str| {
        let mut call = recorded("ctr");
        let args = format!("NOMAD_GROUP_NAME=web;NOMAD_JOB_ID={job};NOMAD_NAMESPACE=default");
        call.env.insert("CNI_ARGS".into(), args);
        call.env.insert("CNI_CONTAINERID".into(), "5f0c2a1e-77d1-4b0a-9c3e-0123456789ab".into());
        read(&call).unwrap().attachment().unwrap()
    };
    assert_eq!(in_job("shop").names[0], "web-5f0c2a1e");
    assert_eq!(in_job("shop").request.aliases, ["web", "web.shop", "web.shop.default"]);
    assert_eq!(in_job("shop/periodic-1").request.aliases, ["web"]);
}

#[test]
fn a_long_pod_name_is_shortened_for_the_endpoint_and_kept_in_full_as_a_dns_alias() {
    let named = |name: &str| {
        let mut call = recorded("containerd");
        call.env.insert("CNI_ARGS".into(), format!("K8S_POD_NAME={name};K8S_POD_NAMESPACE=ns1"));
        read(&call).unwrap().attachment().unwrap()
    };
    let long = format!("{0}.{0}", "a".repeat(40));
    let pod = named(&long);
    assert!(pod.names[0].len() == 63 && pod.warnings.is_empty());
    assert_eq!(pod.request.aliases, [long.clone(), format!("{long}.ns1")]);
    let pod = named(&"a".repeat(64));
    assert_eq!((pod.request.aliases.len(), pod.warnings.len()), (0, 2));
}

#[test]
fn pod_bandwidth_limits_override_network_limits() {
    let mut call = recorded("containerd");
    (call.stdin["ingressRate"], call.stdin["egressRate"]) = (5_000.into(), 6_000.into());
    for (egress, expected) in [(0, Some(6_000)), (9_000, Some(9_000)), (1_u64 << 50, None)] {
        call.stdin["runtimeConfig"]["bandwidth"] =
            json!({ "EgressRate": egress, "EgressBurst": u32::MAX });
        let pod = read(&call).unwrap().attachment().unwrap();
        let limits = pod.request.bandwidth;
        assert_eq!((limits.ingress_bps, limits.egress_bps), (Some(5_000), expected));
        assert_eq!(pod.warnings.len(), usize::from(expected.is_none()));
    }
}

#[test]
fn runtime_config_overrides_cni_args_and_accepts_null_lists() {
    let mut call = recorded("podman --ip --mac-address");
    call.stdin["runtimeConfig"] = json!({
        "IPS": ["10.1.0.7/24", "fd00::7"], "mac": "02:00:00:00:00:01", "aliases": ["api"],
        "portMappings": null, "dns": { "Servers": null },
    });
    call.env.insert("CNI_ARGS".into(), "IgnoreUnknown=1;MAC=02:00:00:00:00:02".into());
    let request = read(&call).unwrap().attachment().unwrap().request;
    assert_eq!(request.addresses, ["10.1.0.7", "fd00::7"]);
    assert_eq!(request.mac.as_deref(), Some("02:00:00:00:00:01"));
    assert_eq!(request.aliases, ["api"]);
}

#[test]
fn cni_gc_rejects_a_missing_attachment_list_but_treats_null_as_empty() {
    let keys = |config: Value| Config::read(config.to_string().as_bytes())?.valid_keys();
    assert!(keys(json!({})).is_err());
    for field in ["cni.dev/valid-attachments", "cni.dev/attachments"] {
        assert!(keys(json!({ field: null })).unwrap().is_empty());
        assert_eq!(
            keys(json!({ field: [{ "containerID": "c", "ifname": "e" }] })).unwrap().len(),
            1
        );
    }
}

#[test]
fn create_option_builds_a_network_create_request() {
    let mut call = recorded("ctr");
    call.stdin["network"] = "shop".into();
    call.stdin["create"] = true.into();
    call.stdin["subnet"] = "10.9.0.0/16".into();
    call.stdin["options"] = json!({ "encrypted": "" });
    let created = read(&call).unwrap().attachment().unwrap().create.unwrap();
    assert_eq!((created.name.as_str(), created.driver.as_str()), ("shop", ""));
    assert_eq!(created.subnets, ["10.9.0.0/16"]);
    assert!(created.or_existing && created.compare && created.options.contains_key("encrypted"));
}

#[test]
fn invalid_requests_map_to_cni_error_codes() {
    let set = |name: &'static str, value: &'static str| {
        move |call: &mut Recorded| drop(call.env.insert(name.into(), value.into()))
    };
    assert_eq!(kind_of(|_| {}), None);
    assert_eq!(kind_of(set("CNI_COMMAND", "SING")), Some(Kind::Environment));
    assert_eq!(kind_of(set("CNI_CONTAINERID", "")), Some(Kind::Environment));
    assert_eq!(kind_of(set("CNI_IFNAME", "sixteen-letters-")), Some(Kind::Environment));
    assert_eq!(kind_of(set("CNI_NETNS", "")), Some(Kind::Environment));
    assert_eq!(kind_of(set("CNI_COMMAND", "STATUS")), Some(Kind::Version));
    assert_eq!(kind_of(|call| call.stdin["cniVersion"] = "0.2.0".into()), Some(Kind::Version));
    assert_eq!(kind_of(|call| call.stdin["name"] = "a:b".into()), Some(Kind::Config));
    assert_eq!(kind_of(|call| call.stdin["create"] = "yes".into()), Some(Kind::Decoding));
    let ipam = json!({ "type": "host-local" });
    assert_eq!(kind_of(|call| call.stdin["ipam"] = ipam.clone()), Some(Kind::Unsupported));
}

#[test]
fn error_responses_use_the_requested_cni_version() {
    let none = |_: &str| None;
    let error = handle(&none, Ok(br#"{"cniVersion":"0.4.0","name":"a"}"#.to_vec())).unwrap_err();
    assert_eq!((&error["cniVersion"], &error["code"]), (&json!("0.4.0"), &json!(4)));
    let error = handle(&none, Ok(b"{".to_vec())).unwrap_err();
    assert_eq!((&error["cniVersion"], &error["code"]), (&json!("1.1.0"), &json!(6)));
    let version = |name: &str| (name == "CNI_COMMAND").then(|| "VERSION".to_owned());
    let told = handle(&version, Ok(br#"{"cniVersion":"1.0.0"}"#.to_vec())).unwrap().unwrap();
    assert_eq!(told, json!({ "cniVersion": "1.0.0", "supportedVersions": VERSIONS }));
}

/// Builds the result of ADD for this CNI version, after applying `change` to the test data.
fn result(version: &str, change: impl Fn(&mut Value, &mut Attached)) -> Value {
    let mut call = recorded("podman");
    let resolver = Resolver { address: "127.0.0.11".into(), domain: "netnode.internal".into() };
    let (endpoint, network) = (endpoint("nn1", "p1"), network("nn1"));
    let mut attached = Attached { endpoint, network, resolver: Some(resolver) };
    call.stdin["cniVersion"] = version.into();
    change(&mut call.stdin, &mut attached);
    result::add_result(read(&call).unwrap(), &attached)
}

#[test]
fn results_use_the_requested_cni_version() {
    let dns = json!({ "nameservers": ["127.0.0.11"], "search": ["netnode.internal"] });
    let netns = "/run/netns/netns-9eb6e67f-be3b-20e2-079e-68d230af3758";
    let interface = json!({ "name": "eth0", "mac": "02:42:0a:00:00:02", "sandbox": netns });
    let expected = json!({
        "cniVersion": "0.3.1", "interfaces": [interface], "dns": dns,
        "ips": [{ "address": "10.0.0.2/20", "interface": 0, "version": "4" }],
    });
    assert_eq!(result("0.3.1", |_, _| {}), expected);
    let newest = result("1.1.0", |_, attached| attached.network.driver = "bridge".into());
    assert_eq!(newest["interfaces"][0]["mtu"], 1450);
    let ip = json!({ "address": "10.0.0.2/20", "interface": 0, "gateway": "10.0.0.1" });
    assert_eq!(newest["ips"][0], ip);
}

#[test]
fn the_result_on_a_routed_network_has_the_host_interface_and_the_gateway() {
    let routed = result("1.0.0", |_, it| it.endpoint.host_interface = Some("nn-r1".into()));
    assert_eq!(routed["interfaces"][1], json!({ "name": "nn-r1" }));
    assert_eq!(
        routed["ips"],
        json!([{ "address": "10.0.0.2/20", "interface": 0, "gateway": "10.0.0.1" }])
    );
}

#[test]
fn result_extends_the_previous_plugins_result() {
    let chained = result("1.0.0", |config, _| {
        config["prevResult"] = json!({
            "cniVersion": "1.0.0", "interfaces": [{ "name": "lo" }],
            "ips": [{ "address": "127.0.0.1/8", "interface": 0 }], "routes": [{ "dst": "10.0.0.0/8" }],
        });
        config["runtimeConfig"]["dns"] =
            json!({ "Servers": ["10.96.0.10"], "Options": ["ndots:5"] });
    });
    assert_eq!(chained["interfaces"][1]["name"], "eth0");
    assert_eq!(chained["ips"][1]["interface"], 1);
    assert_eq!(chained["routes"][0]["dst"], "10.0.0.0/8");
    assert_eq!(chained["dns"]["nameservers"], json!(["10.96.0.10"]));
}

#[test]
fn gc_requires_valid_attachments_and_check_requires_prev_result() {
    let config = |json: Value| Config::read(json.to_string().as_bytes()).unwrap();
    let plain = config(json!({ "name": "a" }));
    assert!(plain.valid_keys().is_err() && plain.previous_addresses().is_err());
    let valid = json!([{ "containerID": "c1", "ifname": "eth0" }]);
    let listed = config(json!({ "name": "a", "cni.dev/valid-attachments": valid }));
    assert_eq!(listed.valid_keys().unwrap(), ["cni:a:c1:eth0".to_owned()].into());
    assert!(listed.key_prefix() == "cni:a:" && listed.key("c1", "eth0").starts_with("cni:a:"));
}

#[test]
fn host_option_attaches_the_host_only_to_unrouted_overlays() {
    let config = |host: bool| {
        Config::read(json!({ "name": "a", "host": host }).to_string().as_bytes()).unwrap()
    };
    let bridge = Network { driver: "bridge".into(), ..network("a") };
    let key = config(true).host_key(&network("a")).unwrap();
    assert!(!key.starts_with(&config(true).key_prefix()), "GC has to leave it");
    assert_eq!(config(false).host_key(&network("a")), None);
    assert_eq!(config(true).host_key(&bridge), None);
    let routed = Network { options: [("routed".into(), "true".into())].into(), ..network("a") };
    assert_eq!(config(true).host_key(&routed), None);
}

#[test]
fn cni_check_returns_the_try_again_error_code_only_for_pending_endpoints() {
    let kind = |state, before: &str| {
        let endpoint = Endpoint { state, works: false, ..endpoint("nn1", "p1") };
        check_endpoint(&endpoint, &[before.to_owned()]).map(|failure| failure.kind)
    };
    let own = "10.0.0.2/20";
    assert_eq!(kind(EndpointState::Ready, own), None);
    assert_eq!(kind(EndpointState::Ready, "10.0.0.3/20"), Some(Kind::Refused));
    assert_eq!(kind(EndpointState::Pending("soon".into()), own), Some(Kind::TryAgain));
    assert_eq!(kind(EndpointState::Error("never".into()), own), Some(Kind::Refused));
}
