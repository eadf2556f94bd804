//! Tests `netdbctl compose move` through real `sshd`: no interruption may lose data or leave two writers.

mod command;
mod databases;
mod kills;
mod lab;
mod ledger;
mod outages;
mod shims;
mod sweep;

use netdb_tests::engines::{COMPOSE_2_40, COMPOSE_5};

use self::lab::Lab;
use crate::deploy::lab::{run, start_with_compose};

#[tokio::test]
async fn anonymous_volumes_move_there_and_back_with_compose_2_40() {
    with_compose("anonymous_volumes_move_there_and_back_with_compose_2_40", COMPOSE_2_40).await;
}

#[tokio::test]
async fn anonymous_volumes_move_there_and_back_with_compose_5() {
    with_compose("anonymous_volumes_move_there_and_back_with_compose_5", COMPOSE_5).await;
}

async fn with_compose(test: &str, variable: &str) {
    let Some(engines) = start_with_compose(test, variable).await else { return };
    let mut lab = Lab::deploy(engines).await;
    for _ in 0..2 {
        lab.resume().await;
        let run_id = lab.check_service().await;
        lab.move_to(lab.source()).await;
        lab.plain_up().await;
        assert_eq!(lab.check_service().await, run_id, "the service was restarted");
        // Compose must regard the anonymous volumes as the container's own, and pass them on to its successor.
        run(lab.machine(lab.source()), "docker compose up -d --force-recreate db").await;
        assert_ne!(lab.check_service().await, run_id);
    }
}
