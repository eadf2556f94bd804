//! An agent keeps its lock for as long as its command runs, and no longer.

use std::time::Duration;

use netdb_tests::{engines::Machine, wait::until_in};

use super::{
    UP,
    lab::{self, run},
};
use crate::guides::save;

/// The agent of `app` has nothing to do while the job runs, which takes longer than an agent's timeout.
const FILE: &str = "services:
  job: { image: bb, stop_signal: KILL, command: sleep 35 }
  app: { image: bb, stop_signal: KILL, depends_on: { job: { condition: service_completed_successfully } } }
";

#[tokio::test]
async fn an_idle_agent_waits_for_a_running_command_but_not_for_a_frozen_one() {
    let test = "an_idle_agent_waits_for_a_running_command_but_not_for_a_frozen_one";
    let Some(engines) = lab::start(test).await else { return };
    let [a, b] = &engines.machines[..] else { panic!("two hosts") };
    save([a, a], "shop/compose.yml", FILE);
    run(a, "netdbctl compose place --ordered job && netdbctl compose place --host b app").await;
    let start = format!("rm -f ../log; {UP} >../log 2>&1 </dev/null & echo $!");
    run(a, &start).await;
    wait(a, "grep 'Project shop is up' log").await;

    let command = run(a, &start).await;
    wait(a, "grep 'job started' log").await;
    run(a, &format!("kill -STOP {command}")).await;
    run(b, "! flock --nonblock . true").await;
    wait(b, "flock --nonblock shop true").await;
}

async fn wait(host: &Machine, line: &str) {
    until_in(Duration::from_secs(90), line, async || host.shell(line).await).await.unwrap();
}
