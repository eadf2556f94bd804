//! Tests that the released programs read the Docker state of release 0.5.0 after the current programs have used and
//! changed that state.

use tokio::runtime::Runtime;

use crate::{
    releases,
    site::Releases,
    stored::docker::{APPLIED_RULE, ArchivedCluster, KEPT_RULE, LIVE_RULE, STATE_E7588381},
};

const ADDED_RULE: &str = "blog_default any any:443";

#[test]
fn docker_state_and_rule_changes_survive_a_rollback() {
    let test = "docker_state_and_rule_changes_survive_a_rollback";
    let Some(Releases { released, current }) = releases(test) else { return };
    Runtime::new().unwrap().block_on(async {
        let mut cluster = ArchivedCluster::start(&current, STATE_E7588381).await;
        cluster.check(&[LIVE_RULE, KEPT_RULE]).await;
        cluster.switch_to(&released).await;
        cluster.check(&[LIVE_RULE, KEPT_RULE]).await;

        cluster.switch_to(&current).await;
        cluster.netdbctl(0, "policy allow blog_default any any:443").await;
        cluster.netdbctl(1, "policy rm blog_default blog_web --allow any:80").await;
        cluster.wait_rules(&[ADDED_RULE, KEPT_RULE]).await;
        cluster.switch_to(&released).await;
        cluster.check(&[ADDED_RULE, KEPT_RULE]).await;
        cluster.recreate_wiki().await;
        cluster.wait_rules(&[ADDED_RULE, APPLIED_RULE]).await;
        cluster.check_wiki_rule_covers_an_endpoint().await;

        // The released programs remove a rule that the current programs stored. The next upgrade must not restore it.
        cluster.netdbctl(1, "policy rm blog_default any --allow any:443").await;
        cluster.wait_rules(&[APPLIED_RULE]).await;
        cluster.switch_to(&current).await;
        cluster.wait_rules(&[APPLIED_RULE]).await;
    });
}

#[test]
fn a_kept_rule_that_was_applied_or_removed_stays_so_after_a_rollback() {
    let test = "a_kept_rule_that_was_applied_or_removed_stays_so_after_a_rollback";
    let Some(Releases { released, current }) = releases(test) else { return };
    Runtime::new().unwrap().block_on(async {
        let mut cluster = ArchivedCluster::start(&current, STATE_E7588381).await;
        cluster.recreate_wiki().await;
        cluster.wait_rules(&[LIVE_RULE, APPLIED_RULE]).await;
        cluster.switch_to(&released).await;
        cluster.wait_rules(&[LIVE_RULE, APPLIED_RULE]).await;
        cluster.check_wiki_rule_covers_an_endpoint().await;
        drop(cluster);

        let mut cluster = ArchivedCluster::start(&current, STATE_E7588381).await;
        cluster.netdbctl(1, "policy rm wiki_default any --allow any:5432").await;
        cluster.wait_rules(&[LIVE_RULE]).await;
        cluster.switch_to(&released).await;
        cluster.check(&[LIVE_RULE]).await;
        cluster.recreate_wiki().await;
        cluster.wait_rules(&[LIVE_RULE]).await;
    });
}
