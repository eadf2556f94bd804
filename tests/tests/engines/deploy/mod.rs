//! Tests `netdbctl compose up`, `place --host`, `ps`, `logs` and `exec` through real `sshd`.

mod application;
pub(crate) mod lab;
mod moving;
mod silence;

use netdb_tests::engines::{COMPOSE_2_40, COMPOSE_5, Machine};

use self::lab::{HOME, refused, run, starts};
use crate::guides::{save, wait_output};

/// `db` and `backup` run on `a`, the job and `app` on `b`. Only `app` mounts `site` and the secret.
const FILE: &str = r#"include: [parts/db.yml]
services:
  backup: { image: bb, stop_signal: KILL, volumes: ["./data:/data:ro"] }
  migrate:
    image: bb
    command: sh -c 'wget -qO- http://db && exit ${MIGRATION:-0}'
    depends_on: { db: { condition: service_healthy } }
  app:
    image: bb
    stop_signal: KILL
    env_file: app's $$.env
    command: httpd -f -h /site
    volumes: ["./site:/site:ro"]
    secrets: [key]
    depends_on: { migrate: { condition: service_completed_successfully }, db: { condition: service_started } }
secrets: { key: { file: secrets/key } }
"#;
const INCLUDED: &str = r#"services:
  db:
    image: bb
    stop_signal: KILL
    command: sh -c 'sleep 1; echo rows > /data/index.html; exec httpd -f -h /data'
    healthcheck: { test: "wget -q --spider http://127.0.0.1", interval: 500ms, retries: 200 }
    volumes: ["../data:/data"]
"#;
const FILES: &str = r#"mkdir data site secrets; echo row >data/old; echo one >site/index.html; echo old >site/old
echo COLOUR=red >"app's \$.env"; echo MIGRATION=0 >.env; echo hunter2 >secrets/key
chown 70:70 secrets/key; chmod 400 secrets/key; chmod 700 secrets"#;
const RESTARTS: &str = r#"x-after-job: &after { job: { condition: service_completed_successfully } }
services:
  vpn: { image: bb, stop_signal: KILL, volumes: ["./conf:/conf:ro"] }
  job: { image: bb, command: "sh -c 'exit $CODE'" }
  side: { image: bb, stop_signal: KILL, network_mode: "service:vpn", depends_on: *after }
  client: { image: bb, stop_signal: KILL, configs: [text], depends_on: *after }
configs: { text: { content: $TEXT } }
"#;
const UP: &str = "netdbctl compose up";

#[tokio::test]
async fn one_command_deploys_a_stack_on_two_hosts() {
    let Some(engines) = lab::start("one_command_deploys_a_stack_on_two_hosts").await else {
        return;
    };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    deploy(a, b).await;
    check_edits(a, b).await;
    check_conflicts(a, b).await;
    check_leftovers(a).await;
    check_logins(a, b).await;
}

#[tokio::test]
async fn a_repeated_deployment_makes_up_for_restarts() {
    let Some(engines) = lab::start("a_repeated_deployment_makes_up_for_restarts").await else {
        return;
    };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    a.shell("mkdir shop").await.unwrap();
    check_restarts(a, b).await;
}

#[tokio::test]
async fn a_deployment_works_with_compose_2_40() {
    with_compose("a_deployment_works_with_compose_2_40", COMPOSE_2_40).await;
}

#[tokio::test]
async fn a_deployment_works_with_compose_5() {
    with_compose("a_deployment_works_with_compose_5", COMPOSE_5).await;
}

async fn with_compose(test: &str, variable: &str) {
    let Some(engines) = lab::start_with_compose(test, variable).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    deploy(a, b).await;
    check_edits(a, b).await;
    check_restarts(a, b).await;
}

async fn deploy(a: &Machine, b: &Machine) {
    save([a, a], "shop/compose.yml", FILE);
    save([a, a], "shop/parts/db.yml", INCLUDED);
    run(a, &format!("{FILES}; netdbctl compose place db backup")).await;
    // A refused placement leaves no copy in which every service would start.
    refused(a, "netdbctl compose place --host b app", &["host b: ", "--ordered"]).await;
    assert!(!b.folder().join("shop").exists());
    run(a, "netdbctl compose place --host b app migrate").await;
    let sent = run(b, "find . -type f ! -path './.netnode/*' | sort | tr '\\n' ' '").await;
    assert_eq!(
        sent,
        "./.env ./app's $.env ./compose.override.yml ./compose.yml ./parts/db.yml ./secrets/key ./site/index.html \
         ./site/old"
    );
    assert_eq!(run(b, "stat -c '%a %u' secrets secrets/key | xargs").await, "700 0 400 70");

    run(b, "cp compose.override.yml ..; echo '# edit' >>compose.override.yml").await;
    refused(a, &format!("{UP} --dry-run"), &["host b: ", "was edited"]).await;
    run(b, "mv ../compose.override.yml .").await;
    let steps = run(a, &format!("{UP} --dry-run")).await;
    assert!(steps.ends_with("Step 1 on a: backup, db\nStep 2 on b: migrate\nStep 3 on b: app"));
    assert_eq!(starts(a).await, "");
    assert!(run(a, UP).await.ends_with("Project shop is up on a, b."));
    assert_eq!(run(a, "netdbctl compose exec app cat /run/secrets/key").await, "hunter2");
    assert_eq!(run(b, "echo '$HOME; x' | netdbctl compose exec db cat").await, "$HOME; x");
    assert_eq!(run(b, "netdbctl compose exec db sh -c 'exit 7'; echo $?").await, "7");
    assert!(run(a, "netdbctl compose logs").await.contains("b migrate-1  | rows"));
    let listed = "SERVICE HOST STATE FILES app b running current backup a running current db a running (healthy) \
                  current migrate b finished current";
    wait_output(a, &format!("{HOME}/shop"), "netdbctl compose ps | xargs", listed).await;

    let json = "netdbctl compose logs --json --tail 1 migrate && netdbctl compose ps --json";
    let printed = run(a, json).await;
    assert!(printed.starts_with(r#"{"host":"b","line":"migrate-1  | rows"}"#));
    assert!(printed.contains(r#""state":"healthy""#));

    let before = [starts(a).await, starts(b).await];
    for host in [a, b] {
        run(host, "docker compose up -d").await;
    }
    run(b, &format!("{UP} --remove-orphans")).await;
    assert_eq!([starts(a).await, starts(b).await], before);
}

async fn check_edits(a: &Machine, b: &Machine) {
    let (database, first) = (starts(a).await, starts(b).await);
    let edit =
        "echo COLOUR=blue >\"app's \\$.env\"; echo MIGRATION=3 >.env; echo next >site/index.html";
    let reasons = [
        "service migrate failed on host b: it exited with code 3",
        "migrate isn't ready: app on b",
        "b: kept the old version of site",
    ];
    refused(a, &format!("{edit}; {UP}"), &reasons).await;
    assert_eq!(starts(b).await, first);
    assert_eq!(run(b, "docker compose exec app cat /site/index.html").await, "one");
    refused(b, UP, &["host a has a newer version of site/index.html"]).await;
    wait_output(a, &format!("{HOME}/shop"), "netdbctl compose ps 2>&- | grep -c behind", "2").await;
    assert!(
        run(a, &format!("echo MIGRATION=0 >.env; {UP}")).await.contains("b: app was recreated")
    );
    assert_eq!(
        run(a, "netdbctl compose exec app sh -c 'echo $COLOUR; cat /site/index.html'").await,
        "blue\nnext"
    );

    let edit = "echo two >site/index.html; rm site/old";
    assert!(run(a, &format!("{edit}; {UP}")).await.contains("b: app was restarted"));
    assert_eq!(
        run(b, "ls site; cat site/* .netnode/removed-*/site/old").await,
        "index.html\ntwo\nold"
    );
    assert_eq!(starts(a).await, database);
}

/// Checks the changes that Compose ignores or forgets.
async fn check_restarts(a: &Machine, b: &Machine) {
    save([a, a], "side/compose.yml", RESTARTS);
    let (up, read) = (format!("cd ../side && {UP}"), "netdbctl compose -p side exec");
    let files =
        "mkdir conf new; echo old >conf/it; echo new >new/it; echo 'TEXT=old\nCODE=0' >.env";
    run(a, &format!("cd ../side; {files}; netdbctl compose place --ordered vpn side job")).await;
    run(a, "cd ../side; netdbctl compose place --host b client").await;
    run(a, &up).await;
    let client = starts(b).await;
    let edit = "cd ../side; mv conf old; mv new conf; echo 'TEXT=new\nCODE=1' >.env";
    refused(a, &format!("{edit}; {up}"), &["a: vpn was restarted", "side on a", "client on b"])
        .await;
    assert_eq!(starts(b).await, client);
    // No host has started this version, but both have received it.
    wait_output(a, ".", "netdbctl compose -p side ps 2>&- | grep -c behind", "4").await;
    let output = run(a, &format!("echo 'TEXT=new\nCODE=0' >../side/.env; {up}")).await;
    assert!(output.contains("a: side was restarted") && output.contains("b: client was recreated"));
    assert_eq!(
        run(a, &format!("{read} vpn cat /conf/it; {read} client cat /text")).await,
        "new\nnew"
    );
    run(a, &format!("{read} side ip address show eth0")).await;

    let output = run(a, &format!("chown -R 70 ../side/conf; {up} vpn")).await;
    assert!(output.contains("a: vpn is up to date"));
    let output =
        run(a, &format!("cd ../side; cp -a conf new; rm -r conf; mv new conf; {up} vpn")).await;
    assert!(output.contains("a: vpn was restarted") && output.contains("a: side was restarted"));
}

/// A renamed service doesn't start beside its former container.
async fn check_leftovers(a: &Machine) {
    run(a, "sed -i 's/  backup:/  copy:/; s/data:ro/data/' compose.yml; netdbctl compose place db copy").await;
    run(a, &format!("{UP} copy --remove-orphans")).await;
    run(a, "sed -i 's/  copy:/  archive:/' compose.yml; netdbctl compose place db archive").await;
    refused(a, &format!("{UP} archive"), &["former service copy still writes"]).await;
    run(a, &format!("{UP} archive --remove-orphans")).await;
    assert!(!starts(a).await.contains("copy"));
}

async fn check_conflicts(a: &Machine, b: &Machine) {
    run(b, "echo theirs >site/index.html").await;
    refused(a, &format!("echo '# edit' >>compose.yml; {UP}"), &["own version of site/index.html"])
        .await;
    run(b, "! grep edit compose.yml").await;
    refused(b, UP, &["own version of compose.yml"]).await;
    // The edit on b reaches a's copy, although no service there mounts it.
    run(a, "sed -i '/# edit/d' compose.yml").await;
    run(b, &format!("{UP} backup")).await;
    assert_eq!(run(a, "cat site/index.html").await, "theirs");
    // The first file arrives, and the second doesn't fit.
    run(b, "mkdir site/small; mount -t tmpfs -o size=4k tmpfs site/small").await;
    let edit =
        "echo ours >site/index.html; mkdir site/small; head -c 9000 /dev/zero >site/small/it";
    refused(a, &format!("{edit}; {UP} backup"), &["No space left on device"]).await;
    run(a, &format!("rm site/small/it; echo again >site/index.html; {UP} backup")).await;
    assert_eq!(run(b, "cat site/index.html").await, "again");
    refused(a, &format!("MIGRATION=1 {UP}"), &["gets MIGRATION from this shell"]).await;
}

async fn check_logins(a: &Machine, b: &Machine) {
    let (config, exec) = (format!("{HOME}/.ssh/config"), "netdbctl compose exec app id -u");
    let configure = |lines: &str| format!("printf 'Host b\\n{lines}\\n' >{config}; {exec}");
    refused(a, &configure("HostName 192.0.2.1"), &["SSH reached host a"]).await;
    refused(a, &configure("Port 1"), &["Connection refused", "ProxyJump"]).await;
    refused(a, &configure("GlobalKnownHostsFile /dev/null"), &["Host key verification failed"])
        .await;
    assert_eq!(run(a, &configure("User me\\nHostName 192.0.2.2\\nProxyJump 192.0.2.1")).await, "0");
    b.shell("rm /etc/sudoers.d/me").await.unwrap();
    refused(a, exec, &["`sudo -n netdbctl` fails"]).await;

    // Only the agent of the user who runs `sudo` has a key.
    let script = format!(
        "rm {config}; mv {HOME}/.ssh/id_ed25519 {HOME}/me/key; chown me {HOME}/me/key
        printf 'User root\\n' >{HOME}/me/.ssh/config
        setpriv --reuid 1000 --regid 1000 --clear-groups env -i PATH=/usr/local/bin:/usr/bin ssh-agent sh -c \
            'ssh-add -q {HOME}/me/key && sudo -n {exec} 2>&- && kill $SSH_AGENT_PID'"
    );
    assert_eq!(run(a, &script).await, "0");
}
