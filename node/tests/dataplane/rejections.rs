//! Tests that everything else keeps working when the kernel rejects the nftables rules of network policies.

use std::{
    io::{ErrorKind, Write},
    process::{Command, Stdio},
};

use netdb_tests::skips::left_to_vm;
use netnode_api::{
    endpoints::{AttachEndpoint, ChangeEndpoint, EndpointState},
    policies::{ChangeRules, EndpointPolicy},
};
use netnode_kernel::supports;
use netnode_plan::host::firewall::Capability;

use crate::{
    daemon::{Daemon, cluster, until},
    lab::{Lab, by_hand, inside},
    talk::{Call, ask, serve, serve_as},
};

const OUTSIDE: &str = "192.0.2.2:80";

#[test]
fn a_policy_command_fails_and_stores_nothing_if_the_kernel_rejects_its_nftables_rules() {
    let test = "a_policy_command_fails_and_stores_nothing_if_the_kernel_rejects_its_nftables_rules";
    let Some(lab) = Lab::new(test, 2) else { return };
    let (host, outside) = (&lab.hosts[0].namespace, &lab.hosts[1].namespace);
    serve(outside, OUTSIDE);
    let (daemon, job) = (cluster(&lab, 1).remove(0), lab.namespace("job"));
    daemon.attach("web", "job", &job);
    // Policies need the table `bridge netnode`, so another process takes ownership of it to make the kernel reject
    // them. netnode's trial of the rules in a temporary namespace still succeeds.
    let spawn =
        || Command::new("nft").arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
    let mut owner = inside(host, spawn).unwrap();
    writeln!(owner.stdin.as_ref().unwrap(), "add table bridge netnode {{ flags owner; }}").unwrap();
    until("the table is taken", || by_hand(host, "nft list tables").contains("bridge netnode"));

    let rules =
        ChangeRules { subject: "job".into(), egress: vec!["none".into()], ..Default::default() };
    let error = daemon.ask(daemon.client.add_rules("web", &rules)).unwrap_err().to_string();
    assert!(error.contains("rejected the nftables rules for network policies"), "{error}");
    assert_eq!(daemon.ask(daemon.client.policies(None)).unwrap().policies, []);
    let policy = EndpointPolicy { egress: Some("none".into()), ..Default::default() };
    let netns = lab.namespace("new").display().to_string();
    let new = AttachEndpoint {
        network: "web".into(),
        name: "new".into(),
        netns,
        policy,
        ..Default::default()
    };
    daemon.ask(daemon.client.attach_endpoint(&new)).unwrap_err();
    assert_eq!(daemon.ask(daemon.client.endpoints()).unwrap().len(), 1);
    assert!(ask(&job, OUTSIDE).is_some());

    owner.wait().unwrap();
    daemon.ask(daemon.client.add_rules("web", &rules)).unwrap();
    assert!(ask(&job, OUTSIDE).is_none());
}

/// The lane `dataplane` also runs this test in a user namespace, where some kernels reject the rules for `::1`.
#[test]
fn a_published_port_at_ipv6_localhost_either_answers_or_refuses_with_a_note() {
    let test = "a_published_port_at_ipv6_localhost_either_answers_or_refuses_with_a_note";
    let Some(lab) = Lab::new(test, 1) else { return };
    let host = &lab.hosts[0].namespace;
    let (daemon, www) = (cluster(&lab, 1).remove(0), lab.namespace("www"));
    serve_as(&www, "[::]:80", "www");
    daemon.until_ready(&daemon.publish("web", "www", &www, &["8080:80"]).unwrap());
    Call::to(host, "127.0.0.1:8080".parse().unwrap()).unwrap();

    let findings = daemon.ask(daemon.client.doctor()).unwrap().findings;
    let note = findings.iter().find(|it| it.what.contains("[::1]"));
    let error = Call::to(host, "[::1]:8080".parse().unwrap()).err().map(|it| it.kind());
    assert_eq!(error, note.map(|_| ErrorKind::ConnectionRefused));
    assert!(note.is_none_or(|it| !it.is_fault));
    assert!(daemon.ask(daemon.client.endpoints()).unwrap()[0].degraded.is_empty());
}

/// The lane `vm` runs this test on Linux 5.10 without the module `nft_counter`.
#[test]
fn rejected_policies_are_refused_or_reported_and_affect_no_other_container() {
    let test = "rejected_policies_are_refused_or_reported_and_affect_no_other_container";
    let Some(lab) = Lab::new(test, 2) else { return };
    if supports(Capability::Policies) {
        return left_to_vm(test, "this kernel accepts the rules");
    }
    let (host, outside) = (&lab.hosts[0].namespace, &lab.hosts[1].namespace);
    serve(outside, OUTSIDE);
    let mut daemon = cluster(&lab, 1).remove(0);
    let job = daemon.attach_slowly("web", "job", &lab.namespace("job"));

    let rules =
        ChangeRules { subject: "job".into(), egress: vec!["none".into()], ..Default::default() };
    let error = daemon.ask(daemon.client.add_rules("web", &rules)).unwrap_err().to_string();
    assert!(error.contains("rejects the nftables rules for network policies"), "{error}");
    assert_eq!(daemon.ask(daemon.client.policies(None)).unwrap().policies, []);
    let policy = EndpointPolicy { egress: Some("none".into()), ..Default::default() };
    let netns = lab.namespace("new").display().to_string();
    let new = AttachEndpoint {
        network: "web".into(),
        name: "new".into(),
        netns,
        policy: policy.clone(),
        ..Default::default()
    };
    daemon.ask(daemon.client.attach_endpoint(&new)).unwrap_err();

    // netnode stores a running container's policy even if the kernel rejects it, as it does with rules that other hosts
    // add. The endpoint is then reported as degraded.
    let relabel = |policy| ChangeEndpoint { policy: Some(policy), ..Default::default() };
    daemon.ask(daemon.client.change_endpoint(&job.id, &relabel(policy))).unwrap();
    let degraded = |daemon: &Daemon| {
        let all = daemon.ask(daemon.client.endpoints()).unwrap();
        all.into_iter()
            .flat_map(|it| it.degraded.into_iter().map(move |why| (it.name.clone(), why)))
            .collect::<Vec<_>>()
    };
    until(
        "the endpoint is degraded",
        || matches!(&degraded(&daemon)[..], [(name, why)] if name == "job" && why.contains("network policies")),
    );
    let findings = daemon.ask(daemon.client.doctor()).unwrap().findings;
    assert!(
        findings.iter().any(|it| it.is_fault && it.what.contains("kernel rejected")),
        "{findings:?}"
    );

    // After a reboot, the host has no rules.
    daemon.kill();
    by_hand(host, "nft flush ruleset");
    daemon.start();
    let plain = lab.namespace("plain");
    serve(&plain, "[::]:80");
    let endpoint = daemon.publish("web", "plain", &plain, &["8080:80"]).unwrap();
    assert!(!matches!(endpoint.state, EndpointState::Error(_)), "{endpoint:?}");
    daemon.until_ready(&endpoint);
    until("the other container works", || {
        ask(&plain, OUTSIDE).is_some() && ask(outside, "192.0.2.1:8080").is_some()
    });

    daemon
        .ask(daemon.client.change_endpoint(&job.id, &relabel(EndpointPolicy::default())))
        .unwrap();
    until("no endpoint is degraded", || degraded(&daemon).is_empty());
}
