//! Tests that the introductory examples work as described.

#[path = "../examples/application.rs"]
mod application;
#[path = "../examples/rumour.rs"]
mod rumour;
#[path = "../examples/scenario.rs"]
mod scenario;

#[test]
fn the_scenario_example_passes_and_draws_a_timeline() {
    let (report, page) = scenario::run(1);
    assert_eq!(report.broken, None);
    assert!(page.contains("<svg"));
    scenario::main().unwrap();
}

#[test]
fn the_application_example_completes_all_jobs() {
    for seed in 1..=3 {
        let (_, done) = application::run(seed).unwrap_or_else(|broken| panic!("{broken}"));
        assert_eq!(done, 100);
    }
    application::main();
}

#[test]
fn the_gossip_example_reaches_most_hosts_and_is_deterministic() {
    let (heard, last) = rumour::spread(1);
    assert!(heard > 200, "{heard} heard it");
    assert_eq!((heard, last), rumour::spread(1), "the seed decides everything");
    rumour::main();
}
