//! Deploys the feed reader Miniflux with PostgreSQL and its migration job.

use std::env;

use netdb_tests::{
    engines::{Machine, SERVERS},
    node::LAN_PROFILE,
    skips,
};

use super::{
    UP,
    lab::{self, HOME, refused, run, starts},
};
use crate::{
    getting_started::{switch_off, switch_on},
    guides::{save, wait_output},
    vendor_guide::{PACK, POSTGRES_IMAGE},
};

const FILE: &str = r#"x-miniflux: &miniflux { image: miniflux, env_file: miniflux.env }
services:
  db:
    image: postgres:17
    environment: { POSTGRES_PASSWORD: secret }
    healthcheck: { test: "nc 127.0.0.1 5432 </dev/null", interval: 1s, retries: 120 }
    volumes: ["data:/var/lib/postgresql/data"]
    restart: unless-stopped
  migrate:
    <<: *miniflux
    command: miniflux -migrate
    depends_on: { db: { condition: service_healthy } }
  app:
    <<: *miniflux
    restart: unless-stopped
    depends_on: { migrate: { condition: service_completed_successfully } }
volumes: { data: {} }
"#;
const SETTINGS: &str = "DATABASE_URL=postgres://postgres:secret@db/postgres?sslmode=disable
LISTEN_ADDR=:80
CREATE_ADMIN=1
ADMIN_USERNAME=admin
ADMIN_PASSWORD=password
";
const APPLICATION_IMAGE: &str = "\npack miniflux 'exec miniflux' usr/bin/miniflux ''";
/// Asks the application for a user, from the database's container.
const USER: &str = "netdbctl compose exec db wget -qO- http://admin:password@app/v1/me | grep -o '\"username\":\"[a-z]*\"'";

#[tokio::test]
async fn a_real_application_survives_an_edit_a_failed_migration_and_a_host_that_is_off() {
    let test = "a_real_application_survives_an_edit_a_failed_migration_and_a_host_that_is_off";
    let Ok(servers) = env::var(SERVERS) else {
        let why = format!("${SERVERS} is not set: `cargo xtask test --lane engines` sets it");
        return skips::left_out(test, &why);
    };
    let Some(mut engines) = lab::start(test).await else { return };
    for node in &mut engines.cluster.nodes {
        node.add_flags(LAN_PROFILE);
        node.terminate().await.unwrap();
        node.start().await.unwrap();
    }
    engines.cluster.wait_whole().await.unwrap();
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    for (host, image) in [(a, POSTGRES_IMAGE), (a, APPLICATION_IMAGE), (b, APPLICATION_IMAGE)] {
        host.shell(&format!("servers='{servers}'\n{PACK}{image}")).await.unwrap();
    }
    save([a, a], "shop/compose.yml", FILE);
    save([a, a], "shop/miniflux.env", SETTINGS);
    run(a, "netdbctl compose place --ordered db migrate && netdbctl compose place --host b app")
        .await;
    run(a, UP).await;
    answers(a).await;
    assert_eq!(run(b, "docker inspect -f '{{.RestartCount}}' shop-app-1").await, "0");

    let database = starts(a).await;
    assert!(
        run(b, &format!("echo LOG_DATE_TIME=1 >>miniflux.env; {UP}"))
            .await
            .contains("b: app was recreated")
    );
    answers(a).await;

    let application = starts(b).await;
    let reasons = ["service migrate failed on host a", "migrate isn't ready: app on b"];
    refused(a, &format!("sed -i s/:secret@/:wrong@/ miniflux.env; {UP}"), &reasons).await;
    assert!(
        run(b, "netdbctl compose logs migrate").await.contains("password authentication failed")
    );
    assert_eq!(starts(b).await, application);
    answers(a).await;

    switch_off(&mut engines, "shop-app-1").await.unwrap();
    let (a, project) = (&engines.machines[0], format!("{HOME}/shop"));
    wait_output(a, &project, "netdbctl compose ps 2>&- | grep ^app | cut -f3", "host down").await;
    let edit = "sed -i s/:wrong@/:secret@/ miniflux.env; echo LOG_FORMAT=json >>miniflux.env";
    refused(
        a,
        &format!("{edit}; {UP}"),
        &["a: migrate has finished", "host b is down", "app on b"],
    )
    .await;
    switch_on(&mut engines).await.unwrap();
    engines.cluster.wait_whole().await.unwrap();
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    wait_output(b, &project, "netdbctl compose ps 2>&- | grep ^app | cut -f4", "behind").await;
    refused(b, UP, &["host a has a newer version of miniflux.env"]).await;
    assert!(run(a, UP).await.contains("b: app was recreated"));
    answers(a).await;
    assert_eq!(starts(a).await, database);
}

async fn answers(host: &Machine) {
    wait_output(host, &format!("{HOME}/shop"), USER, "\"username\":\"admin\"").await;
}
