//! A service `db` that writes to every kind of mount, and the checks that hold during and after its moves.

use std::collections::BTreeSet;

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    wait::{until, until_in},
};
use tokio::time::{Duration, sleep};

use super::{
    command::{HOSTS, MOVE_TIMEOUT, MoveCommand, check_name},
    ledger::{self, Ledger},
    shims::{Point, Shims},
};
use crate::{
    deploy::lab::{self, HOME, refused, run},
    guides::save,
};

/// `/image` is a volume of the image, and `/own` is outside all mounts. The service reports a row to the ledger after it
/// has written it to all mounts.
const FILE: &str = r#"services:
  app: { image: bb, stop_signal: KILL, restart: always }
  db:
    image: writer
    restart: always
    volumes: ["named:/named", "/anonymous", "./bound:/bound"]
    command:
      - sh
      - -c
      - |
        trap exit TERM; echo >/own; read run </proc/sys/kernel/random/uuid
        while :; do
          row="$$run $$((number += 1))"
          for it in named anonymous image bound; do echo $$row >>/$$it/rows; done
          echo $$row | nc -w 1 LEDGER; sleep 0.2
        done
volumes: { named: {} }
"#;
pub(super) const MOUNT_COUNT: usize = 4;
/// Prints the destination and the source of each mount.
const MOUNTS: &str = r"docker inspect -f '{{range .Mounts}}{{println .Destination .Source}}{{end}}' shop-db-1 | grep . | sort";
/// Adds files with every kind of metadata to a mount. The hosts have no `setfattr` or `setfacl`, but `tar` can do both.
const SEED: &str = r"mkdir -p seed/empty; head -c 600000 /dev/urandom >seed/random; truncate -s 8M seed/sparse
ln seed/random seed/hard; ln -s /nowhere seed/soft; mkfifo seed/pipe; echo $mount >seed/marked
tar --format=posix --pax-option='SCHILY.xattr.trusted.colour:=red' --pax-option='SCHILY.acl.access:=user::rw-
user:71:r--
group::r--
mask::r--
other::---' -cf marked.tar seed/marked; tar --xattrs --xattrs-include='*' --acls -xf marked.tar; rm marked.tar
chown -hR 70:71 seed .; chmod 4750 seed/random; chmod 750 .; touch -d '2001-02-03 04:05:06.789' seed/random";
/// Describes the files of [`SEED`] in a mount.
const DESCRIBE: &str = r"echo $mount; stat -c '%a %u %g' .; du -k seed/sparse; sha256sum seed/random seed/marked
metadata='--xattrs --xattrs-include=* --acls --numeric-owner'
tar $metadata --format=posix --sort=name -cS seed | tar $metadata --full-time -tvv";
/// Lists all copies of the service's data on a host.
const COPIES: &str = "find docker/volumes /srv/shop -path '*/seed/random' 2>&- || :";
const REMOVE_OLD_DATA: &str = r"docker volume ls -q | grep -E '\.(moved|cancelled)-' | xargs -r docker volume rm
docker images --format '{{.Repository}}:{{.Tag}}' netnode-moved | xargs -r docker rmi
rm -rf /srv/shop/*.moved-* /srv/shop/*.cancelled-*";
const WRITERS: &str = "docker ps -q -f label=com.docker.compose.service=db";
/// The pause between two checks that start processes.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Lab {
    pub(super) engines: Engines,
    pub(super) shims: Shims,
    ledger: Ledger,
    /// The host on which the last finished move has left the service.
    source: usize,
    /// The output of [`DESCRIBE`] before the first move.
    seeds: String,
    /// The number of the service's runs when the last move had finished.
    runs: usize,
}

impl Lab {
    pub(super) async fn start(test: &str) -> Option<Self> {
        Some(Self::deploy(lab::start(test).await?).await)
    }

    /// Starts the project on `a`. Host `b` has neither its files nor the image of `db`.
    pub(super) async fn deploy(mut engines: Engines) -> Self {
        let ledger = Ledger::start(&mut engines.hosts);
        let a = &engines.machines[0];
        a.import("writer", &["VOLUME /image"]).await.unwrap();
        let file = FILE.replace("LEDGER", &format!("{} {}", ledger.address, ledger::PORT));
        save([a, a], "compose.yml", &file);
        a.shell(&format!("mkdir -p {HOME}/shop/bound; mv compose.yml {HOME}/shop")).await.unwrap();
        run(a, "netdbctl compose place app db && netdbctl compose up").await;
        let shims = Shims::new(a);
        for (host, machine) in engines.machines.iter().enumerate() {
            shims.install(machine, host).await;
        }
        let mut lab = Self { engines, shims, ledger, source: 0, seeds: String::new(), runs: 1 };
        lab.in_each_mount(SEED).await;
        lab.seeds = lab.in_each_mount(DESCRIBE).await;
        for metadata in ["trusted.colour", "user:71:r--", "0\tseed/sparse"] {
            assert_eq!(lab.seeds.matches(metadata).count(), MOUNT_COUNT, "{}", lab.seeds);
        }
        lab.ledger.next_run_id().await;
        lab
    }

    pub(super) fn source(&self) -> usize {
        self.source
    }

    pub(super) fn target(&self) -> usize {
        1 - self.source
    }

    pub(super) fn machine(&self, host: usize) -> &Machine {
        &self.engines.machines[host]
    }

    /// Starts a move to the other host, and returns when it has paused at `point`.
    pub(super) async fn move_until(&self, point: &Point) -> MoveCommand {
        self.shims.pause_at(point, self.source);
        let command = MoveCommand::start(self.machine(0), "db", self.target()).await;
        self.shims.wait_for_pause(&command).await;
        command
    }

    /// Runs a move that must succeed.
    pub(super) async fn move_to(&self, host: usize) {
        self.shims.reset();
        let command = MoveCommand::start(self.machine(0), "db", host).await;
        assert!(command.wait().await, "the move failed after these calls:\n{}", self.shims.log());
        check_name(&[(self.machine(0), "app")], "db", self.machine(host)).await;
    }

    /// Moves the service to the other host, or finishes that move, and checks the result.
    pub(super) async fn resume(&mut self) {
        self.move_to(self.target()).await;
        self.source = self.target();
        let old = self.machine(self.target()).shell(COPIES).await.unwrap();
        assert_eq!(old.lines().count(), MOUNT_COUNT, "the old data is incomplete: {old}");
        self.check_finished().await;
    }

    /// Like [`Self::resume`], if the source has lost some of its data.
    pub(super) async fn resume_without_old_data(&mut self) {
        self.move_to(self.target()).await;
        self.source = self.target();
        self.check_finished().await;
    }

    /// Cancels the unfinished move, and checks the result.
    pub(super) async fn cancel(&mut self) {
        self.move_to(self.source).await;
        self.check_finished().await;
    }

    /// Also removes the old data, and the image from the host that the next move goes to.
    async fn check_finished(&mut self) {
        self.check_service().await;
        self.runs = self.ledger.count_runs();
        for (host, machine) in self.engines.machines.iter().enumerate() {
            machine.shell(REMOVE_OLD_DATA).await.unwrap();
            let copies = machine.shell(COPIES).await.unwrap();
            let expected = if host == self.source { MOUNT_COUNT } else { 0 };
            assert_eq!(copies.lines().count(), expected, "on {}: {copies}", HOSTS[host]);
            assert_eq!(self.is_placed(host).await, host == self.source);
            self.wait_for_doctor(host, false).await;
        }
        // Docker refuses this while any container of the service remains.
        let remove = "docker images -q writer | xargs -r docker rmi";
        self.machine(self.target()).shell(remove).await.unwrap();
    }

    /// Checks that exactly one container writes, and that it has all data. Returns the ID of its run.
    pub(super) async fn check_service(&self) -> String {
        assert_eq!(self.writers().await, [self.source]);
        let policy = ["inspect", "-f", "{{.HostConfig.RestartPolicy.Name}}", "shop-db-1"];
        assert_eq!(self.machine(self.source).docker(&policy).await.unwrap(), "always");
        let run_id = self.ledger.next_run_id().await;
        self.ledger.count_runs();
        let reported = self.ledger.rows();
        let stored = self.in_each_mount(r#"sed "s,^,$mount ," rows"#).await;
        let stored: BTreeSet<_> = stored.lines().collect();
        for mount in ["/anonymous", "/bound", "/image", "/named"] {
            let is_lost = |row: &&String| !stored.contains(&*format!("{mount} {row}"));
            let lost: Vec<_> = reported.iter().filter(is_lost).collect();
            assert!(lost.is_empty(), "{mount} lacks {} of {} rows", lost.len(), reported.len());
        }
        assert_eq!(self.in_each_mount(DESCRIBE).await, self.seeds);
        run_id
    }

    /// Checks the hosts after an interruption. Returns the host on which the service is placed, if there is one.
    pub(super) async fn check_interrupted(&self) -> Option<usize> {
        self.wait_for_agents().await;
        self.shims.reset();
        let before = self.writers().await;
        self.plain_up().await;
        let placed = match tokio::join!(self.is_placed(0), self.is_placed(1)) {
            (true, true) => panic!("the service is placed on both hosts"),
            (false, false) => None,
            (is_on_a, _) => Some(usize::from(!is_on_a)),
        };
        if placed.is_none() {
            for host in [0, 1] {
                self.wait_for_doctor(host, true).await;
            }
            let [source, target] = [self.source, self.target()].map(|it| self.machine(it));
            refused(source, "netdbctl compose up", &["is unfinished"]).await;
            refused(source, "netdbctl compose place db", &["is unfinished"]).await;
            refused(target, "netdbctl compose place db", &["is unfinished"]).await;
        }
        let writers = self.writers().await;
        assert!(writers.len() <= 1, "writers on the hosts {writers:?}");
        if let Some(host) = placed {
            assert!(writers.iter().all(|it| *it == host), "a writer runs where it isn't placed");
        } else {
            assert!(writers.is_empty() || writers == before && writers == [self.source]);
            assert_eq!(
                self.ledger.count_runs(),
                self.runs,
                "the service started before the commit"
            );
        }
        placed
    }

    /// Runs `docker compose up` on both hosts. It may fail, for example because a host has no services.
    pub(super) async fn plain_up(&self) {
        tokio::join!(self.plain_up_on(0), self.plain_up_on(1));
    }

    pub(super) async fn plain_up_on(&self, host: usize) {
        let up = format!("cd {HOME}/shop 2>&1 && docker compose up -d --remove-orphans 2>&1 || :");
        println!("up on {}: {}", HOSTS[host], self.machine(host).shell(&up).await.unwrap());
    }

    /// Waits until the agents and their children have finished their steps.
    pub(super) async fn wait_for_agents(&self) {
        for machine in &self.engines.machines {
            let ended = until_in(MOVE_TIMEOUT, "the agents end", async || {
                sleep(CHECK_INTERVAL).await;
                machine.shell("! pgrep -ax 'netdbctl|docker|docker-compose|tar'").await
            });
            ended.await.unwrap();
        }
    }

    async fn wait_for_doctor(&self, host: usize, is_unfinished: bool) {
        let reported = until("doctor knows the state of the move", async || {
            let report = self.machine(host).shell("bin/netdbctl doctor 2>&1 || :").await?;
            ensure!(report.contains("unfinished") == is_unfinished, "{}: {report}", HOSTS[host]);
            Ok(())
        });
        reported.await.unwrap();
    }

    /// Whether a plain `docker compose up` on this host includes the service.
    async fn is_placed(&self, host: usize) -> bool {
        let list = format!("cd {HOME}/shop && docker compose config --services || :");
        self.machine(host).shell(&list).await.unwrap().lines().any(|it| it == "db")
    }

    /// The host of each running container of the service.
    async fn writers(&self) -> Vec<usize> {
        let (a, b) = tokio::join!(self.machine(0).shell(WRITERS), self.machine(1).shell(WRITERS));
        [vec![0; a.unwrap().lines().count()], vec![1; b.unwrap().lines().count()]].concat()
    }

    /// Runs a script in the directory of each mount, with its destination in `$mount`.
    async fn in_each_mount(&self, script: &str) -> String {
        let all = format!("set -ef; {MOUNTS} | while read mount path; do cd $path\n{script}\ndone");
        self.machine(self.source).shell(&all).await.unwrap()
    }
}
