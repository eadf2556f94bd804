//! Traefik builds the same configuration from containers on two hosts as from the same containers on one Docker.

use std::env;

use anyhow::{Result, ensure};
use netdb_tests::{
    engines::{Debian, Engines, Machine, PROXIES},
    skips,
    wait::until,
};
use serde_json::Value;

use crate::{
    discovery::MOUNT,
    docker::{CREATE, wait_network},
};

/// The options of each container, in which `T.` stands for `traefik.http.`. Every second container is on the other host.
const CONTAINERS: [(&str, &str); 14] = [
    (
        "shop-1",
        "-l T.routers.shop.rule=Host(`shop`) -l T.services.shop.loadbalancer.sticky.cookie=true --expose 80",
    ),
    (
        "shop-2",
        "-l T.routers.shop.rule=Host(`shop`) -l T.services.shop.loadbalancer.sticky.cookie=true --expose 80",
    ),
    (
        "blog-1",
        "-l traefik.enable=true -l com.docker.compose.project=p -l com.docker.compose.service=blog --expose 81",
    ),
    (
        "blog-2",
        "-l traefik.enable=true -l com.docker.compose.project=p -l com.docker.compose.service=blog --expose 81",
    ),
    ("plain", "--expose 80"),
    ("ports", "-l traefik.enable=true --expose 9000 --expose 82 -p 8088:83"),
    ("disabled", "-l traefik.enable=false --expose 80"),
    ("private", "-l T.routers.private.rule=Host(`private`) -l zone=private --expose 80"),
    (
        "admin",
        "-l T.routers.admin.rule=Host(`admin`) -l T.routers.admin.middlewares=auth --expose 80",
    ),
    (
        "auth",
        "-l T.middlewares.auth.basicauth.users=ü:$apr1$a$b -l T.services.auth.loadbalancer.server.port=84",
    ),
    (
        "udp",
        "-l traefik.udp.routers.u.entrypoints=udp -l traefik.udp.services.u.loadbalancer.server.port=53",
    ),
    (
        "tcp",
        "-l traefik.tcp.routers.t.rule=HostSNI(`*`) -l traefik.tcp.routers.t.entrypoints=tcp --expose 5432",
    ),
    ("no-port", "-l T.routers.none.rule=Host(`none`)"),
    (
        "starting",
        "-l T.routers.starting.rule=Host(`starting`) --expose 80 --health-cmd false --health-interval 1h",
    ),
];
const TRAEFIK: &str = "traefik --providers.docker --providers.docker.constraints=!Label(`zone`,`private`) --api.insecure \
    --entryPoints.web.address=:80 --entryPoints.tcp.address=:5432 --entryPoints.udp.address=:53/udp --global.checkNewVersion=false";

/// Fetches Traefik's configuration from `/api/rawdata`, and masks every container address so that configurations can be
/// compared.
async fn configuration(on: &Machine) -> Result<Value> {
    let request = "curl -sf -m 5 localhost:8080/api/rawdata";
    // Also remove `serverStatus`, whose keys are container addresses.
    let mut data: Value = serde_json::from_str(&on.shell(request).await?)?;
    let services = data.as_object_mut().into_iter().flat_map(|it| it.values_mut());
    for service in services.filter_map(Value::as_object_mut).flat_map(|it| it.values_mut()) {
        service.as_object_mut().map(|it| it.remove("serverStatus"));
        let servers = service.pointer_mut("/loadBalancer/servers").and_then(Value::as_array_mut);
        for field in servers
            .into_iter()
            .flatten()
            .filter_map(Value::as_object_mut)
            .flat_map(|it| it.values_mut())
        {
            if let Some((_, port)) = field.as_str().and_then(|it| it.rsplit_once(':')) {
                *field = port.into();
            }
        }
    }
    Ok(data)
}

#[tokio::test]
async fn traefik_builds_the_same_config_from_two_hosts_as_from_a_single_docker_28_engine() {
    let test = "traefik_builds_the_same_config_from_two_hosts_as_from_a_single_docker_28_engine";
    let Ok(programs) = env::var(PROXIES) else {
        return skips::left_out(test, &format!("${PROXIES} names no folder with traefik"));
    };
    let Some(engines) = Engines::start_on(test, &[Some(Debian::Forky); 3]).await.unwrap() else {
        return;
    };
    let [a, b, single] = &engines.machines[..] else { panic!("three hosts") };
    a.docker(&[&CREATE[..], &["null", "spread"]].concat()).await.unwrap();
    wait_network(b, "spread", true).await;
    single.docker(&["network", "create", "plain"]).await.unwrap();
    let real = "--volume=/run/docker.sock:/var/run/docker.sock:ro";
    for (hosts, network, mount) in [([a, b], "spread", MOUNT), ([single; 2], "plain", real)] {
        hosts[0]
            .import_with("traefik", &format!("{programs}/traefik"), r#"ENTRYPOINT ["traefik"]"#)
            .await
            .unwrap();
        let run = format!(
            "run -d --name traefik -l traefik.enable=false -p 8080:8080 --network {network} {mount} {TRAEFIK}"
        );
        hosts[0].docker(&run.split_whitespace().collect::<Vec<_>>()).await.unwrap();
        for ((name, options), host) in CONTAINERS.iter().zip(hosts.iter().cycle()) {
            let options = format!("--network {network} {}", options.replace("T.", "traefik.http."));
            host.container(name, &options.split(' ').collect::<Vec<_>>(), &[]).await.unwrap();
        }
        let sidecar = [
            "--network=container:ports",
            "-l=traefik.http.services.last.loadbalancer.server.port=85",
        ];
        hosts[1].container("sidecar", &sidecar, &[]).await.unwrap();
    }
    let same = until("both have the same configuration", async || {
        let (ours, theirs) = (configuration(a).await?, configuration(single).await?);
        ensure!(
            ours == theirs && ours["services"]["last@docker"].is_object(),
            "{ours:#}\n{theirs:#}"
        );
        Ok(ours)
    });
    let same = same.await.unwrap();
    assert_eq!(
        same["services"]["shop@docker"]["loadBalancer"]["servers"].as_array().unwrap().len(),
        2
    );
    assert_eq!(same["routers"]["admin@docker"]["status"], "enabled");
    assert!(
        same["tcpRouters"]["t@docker"].is_object() && same["routers"]["private@docker"].is_null()
    );
}
