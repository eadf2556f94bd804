//! Follows `docs/guides/compose.md` with the real Caddy and Traefik. The application and its database are stand-ins.

use std::{env, fs};

use anyhow::{Result, ensure};
use netdb_tests::{
    engines::{Debian, Engines, Machine, PROXIES},
    skips,
    wait::until,
};

const GUIDE: &str = include_str!("../../../docs/guides/compose.md");
/// The application needs its database and a second to start. It serves for another second after its stop signal.
const SHOP: &str = "until nc db 5432 </dev/null; do sleep 1; done; sleep 1; echo shop $0 > /www/index.html; httpd -h /www; \
                    trap 'sleep 1; exit' TERM; sleep 3600 & wait";
/// Adds a program and its libraries to the files of the image `bb`, and packs them.
const PACK: &str = r#"rm -rf root; cp -a ../image root; cp --remove-destination "$program" root/bin
for library in $(ldd "$program" /usr/bin/true | grep -v ":$" | grep -o '/[^ ]*'); do cp -L --parents "$library" root; done
printf '#!/bin/sh\nexec nc localhost 5432 </dev/null\n' > root/bin/pg_isready; chmod +x root/bin/pg_isready
tar -C root -c . | docker import --change "$instruction" - "$image"; rm -r root"#;
/// Sends requests until the file `stop` exists, and prints each status.
const LOAD: &str = "rm -f stop; while [ ! -e stop ]; do
curl -sk -m 10 -o /dev/null -w '%{http_code}\\n' --resolve shop.internal:443:127.0.0.1 https://shop.internal/ || :; done";

#[tokio::test]
async fn the_guide_works_with_compose_2() {
    let test = "the_guide_works_with_compose_2";
    let Ok(proxies) = env::var(PROXIES) else {
        return skips::left_out(
            test,
            &format!("${PROXIES} names no folder with caddy and traefik"),
        );
    };
    let systems = [Some(Debian::Forky); 2];
    let Some(engines) = Engines::start_on(test, &systems).await.unwrap() else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    import_images(a, b, &proxies).await.unwrap();
    let mut updates = 0;
    for block in GUIDE.split("```").skip(1).step_by(2) {
        let (language, content) = block.split_once('\n').unwrap();
        if language != "console" {
            let name = content.lines().next().unwrap().strip_prefix("# ").unwrap();
            for machine in [a, b] {
                fs::write(machine.folder().join(name), content).unwrap();
            }
        } else if content.contains("VERSION=") {
            let update = async {
                follow([a, b], content).await;
                fs::write(a.folder().join("stop"), "").unwrap();
            };
            let (statuses, ()) = tokio::join!(a.shell(LOAD), update);
            let statuses = statuses.unwrap();
            let (all, failed) =
                (statuses.lines().count(), statuses.lines().filter(|it| *it != "200"));
            assert_eq!(failed.collect::<Vec<_>>(), [""; 0], "of {all} requests");
            assert!(all > 10, "{all} requests");
            println!("{all} requests during the update, none lost");
            updates += 1;
        } else {
            follow([a, b], content).await;
        }
    }
    assert_eq!(updates, 2);
    let services = engines.cluster.nodes[1].client().services().await.unwrap();
    assert!(services.iter().all(|service| service.notes.is_empty()), "{services:?}");
}

async fn import_images(a: &Machine, b: &Machine, proxies: &str) -> Result<()> {
    for version in ["1", "2", "3"] {
        let command = format!("CMD {}", serde_json::json!(["sh", "-c", SHOP, version]));
        for machine in [a, b] {
            machine.import(&format!("example/shop:{version}"), &[&command]).await?;
        }
    }
    for (image, program, instruction) in [
        (
            "caddy:2",
            format!("{proxies}/caddy"),
            r#"CMD ["caddy", "run", "--config", "/etc/caddy/Caddyfile"]"#,
        ),
        ("traefik:3", format!("{proxies}/traefik"), r#"ENTRYPOINT ["traefik"]"#),
        (
            "postgres:17",
            "/usr/bin/true".to_owned(),
            r#"CMD ["nc", "-ll", "-p", "5432", "-e", "true"]"#,
        ),
    ] {
        a.shell(&format!(
            "set -e; image={image} program='{program}' instruction='{instruction}'\n{PACK}"
        ))
        .await?;
    }
    Ok(())
}

/// Types the commands of a block. A command whose output is shown is repeated until it prints that.
async fn follow([a, b]: [&Machine; 2], block: &str) {
    let mut lines = block.lines().peekable();
    while let Some(line) = lines.next() {
        let (host, command) = line.split_once("# ").unwrap();
        let machine = if host == "a" { a } else { b };
        let Some(shown) = lines.next_if(|next| !next.contains("# ")) else {
            if let Err(error) = machine.shell(command).await {
                panic!("{error:#}\n{:?}", machine.shell("docker compose logs").await);
            }
            continue;
        };
        until(command, async || {
            let output = machine.shell(command).await?;
            ensure!(output == shown, "{output}");
            Ok(())
        })
        .await
        .unwrap();
    }
}
