//! Tests that the introductory examples work as described.

#[path = "../examples/application.rs"]
mod application;
#[path = "../examples/rumour.rs"]
mod rumour;

#[test]
fn an_application_of_one_s_own_does_all_jobs_once() {
    for seed in 1..=3 {
        let (_, done) = application::run(seed).unwrap_or_else(|broken| panic!("{broken}"));
        assert_eq!(done, 100);
    }
    application::main();
}

#[test]
fn a_protocol_of_one_s_own_runs_on_the_simulated_network() {
    let (heard, last) = rumour::spread(1);
    assert!(heard > 200, "{heard} heard it");
    assert_eq!((heard, last), rumour::spread(1), "the seed decides everything");
    rumour::main();
}
