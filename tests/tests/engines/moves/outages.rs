//! Interrupts the copy of a move with a full disk, a power cut, or a stream that lacks a file.

use super::{
    kills::{Kill, Reach, Recovery, Victim},
    lab::{Lab, MOUNT_COUNT},
    shims::{Moment, Point, Side},
};
use crate::deploy::lab::start;

/// The directories that receive copies. The test gives each a small file system.
const DISKS: &str = "docker/volumes /srv/shop";

#[tokio::test]
async fn a_move_resumes_after_the_targets_disk_was_full() {
    let Some(engines) = start("a_move_resumes_after_the_targets_disk_was_full").await else {
        return;
    };
    for machine in &engines.machines {
        let mount = "mkdir -p $it; mount -t tmpfs -o size=1g,mode=755 tmpfs $it";
        machine.shell(&format!("set -e; for it in {DISKS}; do {mount}; done")).await.unwrap();
    }
    let mut lab = Lab::deploy(engines).await;
    for number in 1..=MOUNT_COUNT {
        let point = Point::new(Moment::Inside, Side::Target, "tar extract", number);
        println!("=== {point}: the disk is full");
        let command = lab.move_until(&point).await;
        let target = lab.machine(lab.target());
        let fill = "mount -o remount,size=16m $it; ! cat /dev/zero >$it/filler";
        target.shell(&format!("set -e; for it in {DISKS}; do {fill}; done")).await.unwrap();
        lab.shims.release("");
        assert!(!command.wait().await);
        let output = command.output();
        assert!(output.contains("No space left on device"), "the error doesn't name its cause");
        assert_eq!(lab.check_interrupted().await, None);
        let free = "rm $it/filler; mount -o remount,size=1g $it";
        target.shell(&format!("set -e; for it in {DISKS}; do {free}; done")).await.unwrap();
        lab.resume().await;
    }
}

/// The command runs on `a`, so each host loses power once as the source and once as the target.
#[tokio::test]
async fn a_move_resumes_after_a_power_cut_of_either_host() {
    let Some(mut lab) = Lab::start("a_move_resumes_after_a_power_cut_of_either_host").await else {
        return;
    };
    for (number, side) in (1..).zip([Side::Source, Side::Source, Side::Target, Side::Target]) {
        let point = Point::new(Moment::Inside, Side::Target, "tar extract", number);
        println!("=== {point}: the {side:?} loses power");
        let host = side.host(lab.source());
        let command = lab.move_until(&point).await;
        lab.engines.power_off(&[host]).unwrap();
        lab.shims.release("");
        if host != 0 {
            assert!(!command.wait().await);
        }
        lab.plain_up_on(1 - host).await;
        lab.engines.power_on(host).await.unwrap();
        lab.shims.install(lab.machine(host), host).await;
        lab.engines.cluster.wait_whole().await.unwrap();
        assert_eq!(lab.check_interrupted().await, None);
        lab.resume().await;
    }
}

/// Both `tar` processes exit with 0, as they do for a stream that is cut between two files.
#[tokio::test]
async fn an_incomplete_copy_is_not_committed() {
    let Some(mut lab) = Lab::start("an_incomplete_copy_is_not_committed").await else { return };
    for (number, file) in [(1, "rows"), (MOUNT_COUNT, "empty")] {
        let point = Point::new(Moment::Before, Side::Source, "tar create", number);
        let command = lab.move_until(&point).await;
        lab.shims.release(&format!("--exclude={file}"));
        assert!(!command.wait().await);
        assert_eq!(lab.check_interrupted().await, None);
    }
    lab.resume().await;
}

async fn kill_agent_at(lab: &Lab, point: Point) {
    let victim = Victim::Agent(point.call.side);
    let kill = Kill { point, victim, reach: Reach::WithChildren, recovery: Recovery::Resume };
    kill.kill(lab).await;
    lab.wait_for_agents().await;
}

#[tokio::test]
async fn a_cancel_takes_back_the_promotion_of_an_earlier_attempt() {
    let test = "a_cancel_takes_back_the_promotion_of_an_earlier_attempt";
    let Some(mut lab) = Lab::start(test).await else { return };
    let placing = Point::new(Moment::Before, Side::Target, "place: docker compose config", 1);
    kill_agent_at(&lab, placing).await;
    kill_agent_at(&lab, Point::new(Moment::Inside, Side::Target, "tar extract", 1)).await;
    lab.cancel().await;
}

#[tokio::test]
async fn a_verified_copy_is_used_if_the_source_loses_data_before_its_container_is_removed() {
    let test = "a_verified_copy_is_used_if_the_source_loses_data_before_its_container_is_removed";
    let Some(mut lab) = Lab::start(test).await else { return };
    kill_agent_at(&lab, Point::new(Moment::Before, Side::Source, "docker commit", 1)).await;
    lab.machine(lab.source()).shell("rm -r /srv/shop/bound").await.unwrap();
    lab.resume_without_old_data().await;
}
